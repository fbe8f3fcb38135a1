//! Legitimate machines can join, and a compromised worker cannot obtain another machine's credentials by joining.

use std::collections::HashMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use machine_api::v1::{JoinRequest, LeaveRequest, ServiceListRequest};
use pki::KeyPair;
use qemu::Node;
use serde_json::Value;

use crate::context::Context;

/// The bridge's address, used to call from outside the cluster.
const BESIDE: &str = "10.5.0.1";
const NEW: &str = "newcomer";

/// A compromised worker and the credentials on its disk.
struct Compromised<'a> {
    pair: &'a Context,
    worker: &'a Node,
    /// The directory with its certificates and keys.
    pki: PathBuf,
}

/// Variations on the join request of a new machine.
#[derive(Clone, Copy, Default)]
struct Call<'a> {
    name: &'a str,
    /// An address claimed in addition to the source address.
    further_address: &'a str,
    token: &'a str,
    /// From the worker's own address.
    from_worker: bool,
    /// With the worker's machine certificate.
    certificate: bool,
    /// With the worker's key in the request.
    own_key: bool,
}

/// Steps of scenario `pair`, which leave the cluster without a token.
pub fn run(pair: &Context) -> Result<()> {
    let worker = pair.cluster.nodes.last().context("a second machine")?;
    let var = pair.cluster.folder.join(format!("{}.var", worker.name));
    let taken = Compromised { pair, worker, pki: var.join("lib/corten/pki") };
    let first = first_token(pair, worker)?;
    let good = create(pair, &["--description", "for a test"])?;
    taken.gets_nothing(&good)?;
    taken.ended_tokens(&first)?;
    taken.renews()?;
    taken.newcomer(&good)?;
    pair.cortenctl(&["token", "delete", &good]).map(drop)
}

/// Asks for certificates as the worker would, without a token.
pub fn renew(pair: &Context, worker: &Node) -> Result<()> {
    let pki = pair.cluster.folder.join(format!("{}.var/lib/corten/pki", worker.name));
    Compromised { pair, worker, pki }.renews()
}

/// Creates a join token as an administrator would.
pub fn create(pair: &Context, options: &[&str]) -> Result<String> {
    let words: Vec<&str> = ["token", "create"].iter().chain(options).copied().collect();
    Ok(pair.cortenctl(&words)?.trim().to_owned())
}

/// Returns the initial join token from a node's configuration.
pub fn first_token(context: &Context, node: &Node) -> Result<String> {
    let config: Value = serde_json::from_slice(&fs::read(context.cluster.machine_config(node))?)?;
    let token = config["machine"]["token"].as_str().context("machine.token")?.to_owned();
    let listed: Value = serde_json::from_str(&context.cortenctl(&["token", "list", "-o", "json"])?)?;
    let entry = listed.as_array().into_iter().flatten().find(|entry| entry["token"] == *token);
    let expires = entry.and_then(|entry| apimachinery::time::parse_rfc3339(entry["expires"].as_str()?).ok());
    let hours = expires.map(|expires| (expires.as_second() - pki::now()) / 3600);
    ensure!(matches!(hours, Some(23 | 24)), "the configuration's token does not expire in a day: {listed}");
    Ok(token)
}

impl Compromised<'_> {
    fn gets_nothing(&self, token: &str) -> Result<()> {
        let new = Call { name: NEW, token, ..Call::default() };
        let control_plane = self.pair.node();
        let its_address = control_plane.address.to_string();
        let own_address = self.worker.address.to_string();
        for (call, refusal) in [
            (Call { name: &self.worker.name, from_worker: true, ..new }, "kubectl delete node"),
            (Call { name: &control_plane.name, ..new }, "reserved for the control plane"),
            (Call { name: "kubernetes", ..new }, "reserved for the control plane"),
            (Call { name: "localhost", ..new }, "reserved for the control plane"),
            (Call { further_address: &its_address, ..new }, "an address of the control plane"),
            (Call { further_address: &own_address, ..new }, "belongs to node"),
            (Call { further_address: "10.96.0.1", ..new }, "an address of the control plane"),
            (Call { further_address: "10.244.0.7", ..new }, "inside 10.244.0.0/16"),
            (Call { further_address: "127.0.0.1", ..new }, "is not a valid machine address"),
            (Call { certificate: true, own_key: true, token: "", ..new }, "token is required"),
            (
                Call { certificate: true, token: "", name: &self.worker.name, from_worker: true, ..new },
                "token is required",
            ),
        ] {
            self.refused(call, refusal)?;
            // Without a valid token, the answer tells nothing about the cluster.
            self.refused(Call { token: "", ..call }, "token is required")?;
            self.refused(Call { token: "abcdef.0123456789abcdef", ..call }, "expired or deleted")?;
        }
        Ok(())
    }

    /// Requests a name in use, so that nothing is issued while the token is still valid.
    fn ended_tokens(&self, first: &str) -> Result<()> {
        let call = |token| Call { name: &self.worker.name, token, from_worker: true, ..Call::default() };
        self.pair.cortenctl(&["token", "delete", first])?;
        let short = create(self.pair, &["--ttl", "1s"])?;
        for (token, what) in [(first, "deleted"), (short.as_str(), "ended")] {
            let refused = || self.refused(call(token), "expired or deleted");
            self.pair.eventually(&format!("a token that is {what}"), refused)?;
        }
        Ok(())
    }

    /// A machine can renew with its existing key and no token.
    fn renews(&self) -> Result<()> {
        let own =
            Call { name: &self.worker.name, from_worker: true, certificate: true, own_key: true, ..Call::default() };
        let renewed = self.call(own)?;
        ensure!(renewed.contains_key("kubelet"), "renewed are only {:?}", renewed.keys());
        Ok(())
    }

    fn newcomer(&self, token: &str) -> Result<()> {
        let new = Call { name: NEW, token, ..Call::default() };
        self.call(new)?;
        self.refused(new, "assigned to another machine")?;
        // Do what the error message suggests.
        self.pair.kubectl(&format!("delete lease -n kube-system machine-{NEW}"))?;
        self.call(new)?;
        self.pair.kubectl(&format!("delete lease -n kube-system machine-{NEW}")).map(drop)
    }

    fn refused(&self, call: Call<'_>, refusal: &str) -> Result<()> {
        match self.call(call) {
            Ok(_) => bail!("{} got certificates instead of: {refusal}", call.name),
            Err(error) => ensure!(format!("{error:#}").contains(refusal), "instead of {refusal:?}: {error:#}"),
        }
        Ok(())
    }

    /// Asks the control plane for certificates.
    fn call(&self, call: Call<'_>) -> Result<HashMap<String, String>> {
        let own_address = if call.from_worker { self.worker.address.to_string() } else { BESIDE.to_owned() };
        let addresses = [own_address.as_str(), call.further_address].into_iter().filter(|one| !one.is_empty());
        let request = JoinRequest {
            token: call.token.to_owned(),
            hostname: call.name.to_owned(),
            addresses: addresses.map(str::to_owned).collect(),
            csrs: self.requests(call.own_key)?,
        };
        let network = if call.from_worker { format!("{}.ns", self.worker.name) } else { "segment.ns".to_owned() };
        linux::netns::run_in(&self.pair.cluster.folder.join(network), || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(self.join(call.certificate, request))
        })?
    }

    /// Builds a CSR for each of the worker's certificates.
    fn requests(&self, own_key: bool) -> Result<HashMap<String, String>> {
        let mut requests = HashMap::new();
        for entry in fs::read_dir(&self.pki).with_context(|| self.pki.display().to_string())? {
            let path = entry?.path();
            let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            if path.extension().is_some_and(|kind| kind == "key") {
                let keep = own_key && name == "machine";
                let key = if keep { KeyPair::from_pem(&fs::read_to_string(path)?)? } else { KeyPair::generate()? };
                requests.insert(name, pki::csr(&key, "system:admin")?);
            }
        }
        Ok(requests)
    }

    async fn join(&self, certificate: bool, request: JoinRequest) -> Result<HashMap<String, String>> {
        let own = (self.pki.join("machine.crt"), self.pki.join("machine.key"));
        let own = certificate.then_some((own.0.as_path(), own.1.as_path()));
        let tls = daemon::tls::client_config(&self.pki.join("ca.crt"), own)?;
        let address = self.pair.node().address.to_string();
        let mut client = machine_client::open(&address, (*tls).clone()).await?;
        if certificate {
            let leave = LeaveRequest {
                machine_csr: request.csrs["machine"].clone(),
                hostname: self.worker.name.clone(),
                keep_node: false,
            };
            ensure!(client.leave(leave).await.is_err(), "a worker deleted its own Node");
            let other = client.service_list(ServiceListRequest {}).await;
            ensure!(other.is_err(), "a machine's certificate lists services");
        }
        let answer = client.join(request).await.map_err(|status| anyhow::anyhow!(status.message().to_owned()))?;
        Ok(answer.into_inner().certificates)
    }
}
