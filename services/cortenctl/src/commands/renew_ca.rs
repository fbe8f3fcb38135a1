//! `cortenctl renew-ca` recovers a cluster whose CA certificates have expired. Such a cluster is not healthy enough for
//! `rotate-ca`.
//!
//! The renewed CAs keep their names and keys, so all certificates that they have issued become valid again, and the
//! machines can be updated in any order. A second run reuses the renewed certificates that it finds on a control plane,
//! instead of making new ones.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use machine_api::v1::{ApplyConfigRequest, ApplyMode, ConfigPatch, GetConfigRequest, VersionRequest};
use machine_config::{Config, Document, Role};
use pki::{Ca, CertInfo, Issued, Roots};
use serde_json::{Value, json};

use crate::connect::{self, Credentials};
use crate::{Global, confirm, context};

/// The same lifetime as that of a new CA.
const LIFETIME_SECONDS: i64 = 3650 * 24 * 3600;

/// A machine that was named with `-n`.
struct Member<'a> {
    address: &'a str,
    /// Identifies the machine in the confirmation prompt.
    description: String,
    config: Config,
}

pub(crate) async fn run(global: &Global) -> anyhow::Result<()> {
    ensure!(!global.insecure, "a renewal reads keys, so it cannot be used with --insecure");
    ensure!(!global.nodes.is_empty(), "an expired cluster cannot list its machines: give their addresses with -n");
    let context = context::load(global)?;
    let mut credentials = connect::credentials(&context)?;
    let roots = Roots::from_pem(context.ca.as_bytes())?.even_if_expired();
    credentials.tls.dangerous().set_certificate_verifier(Arc::new(roots));
    let mut members = Vec::new();
    for address in &global.nodes {
        members.push(read(address, &credentials).await.with_context(|| address.clone())?);
    }
    // Put the control planes first (`false` sorts before `true`), so that `members[0]` is a worker only if all members
    // are workers.
    members.sort_by_key(|member| member.config.role == Role::Worker);
    ensure!(members[0].config.role != Role::Worker, "only a control plane has the keys: add one to -n");
    let valid = valid_certificates(&members)?;
    let mut patches = Vec::new();
    for member in &members {
        if let Some(patch) = patch(&member.config, &valid) {
            patches.push((member, patch));
        }
    }
    // The context, which is cortenctl's own configuration, has a copy of the machine CA that may need renewal too.
    let renewed_context_ca = valid.iter().find(|new| pki::is_renewal(&context.ca, new));
    ensure!(!patches.is_empty() || renewed_context_ca.is_some(), "no CA of these machines has expired: see rotate-ca");
    if !patches.is_empty() {
        let names: Vec<&str> = patches.iter().map(|(member, _)| member.description.as_str()).collect();
        confirm::ask_in_cluster(global, &format!("renew the expired CAs of {}", names.join(", ")))?;
    }
    for (member, patch) in patches {
        apply(member, &credentials, &patch).await.with_context(|| member.address.to_owned())?;
        println!("{}: renewed", credentials.display_name(member.address));
    }
    if renewed_context_ca.is_some() {
        let bundle = read(members[0].address, &credentials).await?.config.machine.trusted_cas();
        let (path, text) = context::renewed(global, &bundle, &Issued { cert_pem: context.crt, key_pem: context.key })?;
        super::replace_secret(&path, &text).with_context(|| path.display().to_string())?;
        println!("updated {}", path.display());
    }
    if members[0].config.cluster.machines_enabled {
        println!("Powered-off machines still have the expired CAs: see `cortenctl machines`.");
    }
    println!("Next: download kubeconfigs again, and replace the old keys with rotate-ca.");
    Ok(())
}

async fn read<'a>(address: &'a str, credentials: &Credentials) -> anyhow::Result<Member<'a>> {
    let mut client = credentials.open(address).await?;
    let text = client.get_config(GetConfigRequest {}).await?.into_inner().running;
    let config = Document::read("config", &text)?.check()?;
    Ok(Member { address, description: confirm::identify(address, &mut client).await?, config })
}

/// A CA in a machine's configuration.
struct ConfiguredCa<'a> {
    /// The JSON pointer of the certificate.
    path: &'static str,
    certificate: &'a String,
    /// Only control planes have the keys.
    key: Option<&'a String>,
}

fn authorities(config: &Config) -> Vec<ConfiguredCa<'_>> {
    let keys = if let Role::ControlPlane(keys) = &config.role { Some(keys) } else { None };
    let mut all = vec![
        ConfiguredCa {
            path: "/machine/ca/crt",
            certificate: &config.machine.ca_cert,
            key: keys.map(|keys| &keys.machine_ca_key),
        },
        ConfiguredCa {
            path: "/cluster/ca/crt",
            certificate: &config.cluster.ca_cert,
            key: keys.map(|keys| &keys.cluster_ca_key),
        },
    ];
    if let Some(keys) = keys {
        all.push(ConfiguredCa {
            path: "/cluster/etcd/ca/crt",
            certificate: &keys.etcd_ca.cert,
            key: Some(&keys.etcd_ca.key),
        });
    }
    all
}

/// Returns a valid certificate for each CA: an unexpired certificate from any control plane, or else a renewal.
fn valid_certificates(members: &[Member<'_>]) -> Result<Vec<String>, pki::Error> {
    let mut signers = Vec::new();
    for ca in members.iter().flat_map(|member| authorities(&member.config)) {
        if let Some(key) = ca.key {
            signers.push((ca.certificate, key));
        }
    }
    let is_valid = |pem: &String| CertInfo::from_pem(pem).is_ok_and(|info| info.not_after > pki::now());
    let mut valid: Vec<String> = signers.iter().map(|&(certificate, _)| certificate.clone()).filter(is_valid).collect();
    for (certificate, key) in signers {
        if !valid.iter().any(|new| new == certificate || pki::is_renewal(certificate, new)) {
            valid.push(Ca::from_pem(certificate, key)?.renewed(pki::now() + LIFETIME_SECONDS)?);
        }
    }
    Ok(valid)
}

/// Returns the JSON patch that replaces a machine's expired CAs by their renewals in `valid`, or `None` if there is
/// nothing to replace.
fn patch(config: &Config, valid: &[String]) -> Option<Value> {
    let mut operations = Vec::new();
    for ca in authorities(config) {
        if let Some(renewed) = valid.iter().find(|new| pki::is_renewal(ca.certificate, new)) {
            operations.push(json!({"op": "replace", "path": ca.path, "value": STANDARD.encode(renewed)}));
        }
    }
    if operations.is_empty() { None } else { Some(Value::Array(operations)) }
}

async fn apply(member: &Member<'_>, credentials: &Credentials, patch: &Value) -> anyhow::Result<()> {
    let patches = vec![ConfigPatch { name: "renew-ca".to_owned(), text: patch.to_string() }];
    let request = ApplyConfigRequest { patches, mode: ApplyMode::NoReboot.into(), ..ApplyConfigRequest::default() };
    credentials.open(member.address).await?.apply_config(request).await?;
    // Check with a new connection that the machine still accepts the administrator's certificate.
    credentials.open(member.address).await?.version(VersionRequest {}).await?;
    Ok(())
}
