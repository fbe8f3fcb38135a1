//! The CNI plugin (specification 1.1.0): `corten-cni` attaches pods, and `loopback` brings up `lo` for CNI
//! configurations that name it.
//!
//! [`config`] parses the request, [`ipam`] allocates the addresses, [`attach`] sets up the interfaces, [`host_ports`]
//! maps host ports, [`bandwidth`] limits rates, and [`result`] describes it all. [`maintenance`] has CHECK, STATUS and
//! GC.

mod attach;
mod bandwidth;
mod config;
mod host_ports;
mod ipam;
mod maintenance;
mod result;

use std::io::{Read, Write};
use std::process::ExitCode;

pub(crate) use attach::{is_pod_link, pod_routes};
use config::Command;
pub(crate) use config::NETWORK_NAME;
pub(crate) use host_ports::{TABLE as HOST_PORTS_TABLE, restore as restore_host_ports};
use serde_json::{Value, json};

/// A CNI error result, written to standard output.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct Error {
    code: u32,
    message: String,
}

/// Error codes of the CNI specification. Plugin-specific codes start at 100.
mod code {
    pub const INCOMPATIBLE_VERSION: u32 = 1;
    pub const INVALID_ENVIRONMENT: u32 = 4;
    pub const IO: u32 = 5;
    pub const DECODE: u32 = 6;
    pub const INVALID_CONFIG: u32 = 7;
    pub const TRY_AGAIN: u32 = 11;
    pub const NOT_AVAILABLE: u32 = 50;
    pub const NETWORK: u32 = 100;
}

impl Error {
    fn new(code: u32, message: impl ToString) -> Self {
        Error { code, message: message.to_string() }
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        Error::new(code::IO, error)
    }
}

impl From<netlink::Error> for Error {
    fn from(error: netlink::Error) -> Self {
        Error::new(code::NETWORK, error)
    }
}

/// Handles one invocation of `corten-cni` or `loopback`.
pub fn main(plugin: &str) -> ExitCode {
    let mut stdin = Vec::new();
    let mut version = config::LATEST.to_owned();
    let outcome = std::io::stdin()
        .read_to_end(&mut stdin)
        .map_err(Error::from)
        .and_then(|_| config::parse(|name| std::env::var(name).ok(), &stdin))
        .inspect(|request| version.clone_from(&request.network.cni_version))
        .and_then(|request| execute(plugin, &request));
    let (mut output, exit) = match outcome {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(result)) => (result, ExitCode::SUCCESS),
        Err(error) => (json!({"code": error.code, "msg": error.message}), ExitCode::FAILURE),
    };
    // The result must have the version of the request.
    output["cniVersion"] = version.into();
    match std::io::stdout().write_all(output.to_string().as_bytes()) {
        Ok(()) => exit,
        Err(_) => ExitCode::FAILURE,
    }
}

fn execute(plugin: &str, request: &config::Request) -> Result<Option<Value>, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        match (plugin, &request.command) {
            (_, Command::Version) => Ok(Some(json!({"supportedVersions": config::SUPPORTED}))),
            ("loopback", Command::Add) => attach::loopback(request).await.map(Some),
            ("loopback", _) => Ok(None),
            (_, Command::Add) => attach::add(request).await.map(Some),
            (_, Command::Del) => attach::delete(request).await.map(|()| None),
            (_, Command::Check) => maintenance::check(request).await.map(|()| None),
            (_, Command::Status) => maintenance::status(&request.network).await.map(|()| None),
            (_, Command::Gc) => maintenance::collect_garbage(&request.network).await.map(|()| None),
        }
    })
}
