//! Certificates and keys from openssl and servers in Python get the same verdicts from our API server as from
//! upstream's. `chains.txt` is the table. `keys.txt` and `session.txt` cover keys, requests and the other ports.

mod chains;
mod clients;
mod servers;

use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use image::Tool;

use super::shell;
use crate::support::packages;
use crate::support::stack::{Component, Stack, Store};
use chains::Chain;

const SUITES: &str = "--tls-cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,TLS_RSA_WITH_AES_128_GCM_SHA256,\
                      TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256";

pub async fn run(mut stack: Stack) -> Result<()> {
    image::ensure_tools(&[Tool::new("python3", "python3"), Tool::new("curl", "curl")])?;
    let folder = stack.path("");
    let chains = Chain::make_all(&folder)?;
    let bundle: String = chains.iter().map(|chain| format!("# {}\n{}", chain.name, chain.trusted)).collect();
    shell::run(&stack, include_str!("keys.txt"), None)?;
    stack.stop_api()?;
    trust(&stack, &bundle)?;
    stack.api_arguments().extend([SUITES, "--tls-curve-preferences=23,29"].map(str::to_owned));
    stack.run_api().await?;
    judge(&stack, &folder, &chains, &bundle).await?;
    start_components(&mut stack)?;
    shell::run(&stack, include_str!("session.txt"), None)?;

    let Some(programs) = packages::programs(packages::KUBERNETES)? else { return Ok(()) };
    let upstream = Stack::start_api_on(Store::Etcd, &programs, &[], &[]).await?;
    trust(&upstream, &bundle)?;
    judge(&upstream, &folder, &chains, &bundle).await.context("upstream")
}

/// Adds client CAs. Upstream notices that without a restart.
fn trust(stack: &Stack, bundle: &str) -> Result<()> {
    Ok(std::fs::File::options().append(true).open(stack.path("ca.crt"))?.write_all(bundle.as_bytes())?)
}

async fn judge(stack: &Stack, folder: &Path, chains: &[Chain], bundle: &str) -> Result<()> {
    let mut wrong = clients::judge(stack, chains).await?;
    wrong.extend(servers::judge(stack, folder, chains, bundle).await?);
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    println!("  {} chains as clients and servers of {}", chains.len(), stack.components.display());
    Ok(())
}

/// Starts the other servers, and writes the address of each to a file of its name.
fn start_components(stack: &mut Stack) -> Result<()> {
    stack.write("kube-apiserver", &stack.api_address().to_string())?;
    let signer = "--cluster-signing-cert-file={}company.crt --cluster-signing-key-file={}company.key";
    for (component, own) in [(Component::Scheduler, ""), (Component::ControllerManager, signer)] {
        let port = qemu::ports::free()?;
        stack.write(component.name(), &format!("127.0.0.1:{port}"))?;
        let shared = "--bind-address=127.0.0.1 --client-ca-file={}ca.crt --tls-min-version=VersionTLS13";
        let flags = format!("--secure-port={port} {shared} {own}").replace("{}", &stack.path("").to_string_lossy());
        stack.start_component_with(component, &flags.split_whitespace().collect::<Vec<_>>())?;
    }
    Ok(())
}

/// The end of a wait for something that upstream takes in without a signal.
struct Deadline(Instant);

impl Deadline {
    fn new() -> Self {
        Self(Instant::now() + Duration::from_secs(90))
    }

    async fn pause(&self, subject: &str) -> Result<()> {
        ensure!(Instant::now() < self.0, "{subject} are not in force");
        tokio::time::sleep(Duration::from_millis(20)).await;
        Ok(())
    }
}
