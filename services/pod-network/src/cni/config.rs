//! Parses a CNI request from environment variables and the network configuration on standard input.

use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use netlink::Protocol;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Error, code};

/// The CNI versions that the plugin speaks, oldest first.
pub const SUPPORTED: [&str; 4] = ["0.3.1", "0.4.0", "1.0.0", LATEST];
pub const LATEST: &str = "1.1.0";
/// The name of the network that the node process configures.
pub const NETWORK_NAME: &str = "corten";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    Add,
    Del,
    Check,
    Gc,
    Status,
    Version,
}

impl Command {
    /// Returns the first supported version that has the command.
    fn since(self) -> &'static str {
        match self {
            Command::Add | Command::Del | Command::Version => SUPPORTED[0],
            Command::Check => "0.4.0",
            Command::Gc | Command::Status => "1.1.0",
        }
    }
}

/// The plugin's part of the network configuration that the node process writes.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase", default)]
pub struct Network {
    pub cni_version: String,
    pub name: String,
    /// The node's pod CIDRs, one of each family with the primary one first.
    pub subnets: Vec<IpNet>,
    /// The source addresses for connections from the node to pods.
    pub node_addresses: Vec<IpAddr>,
    /// The service CIDRs. Some of their addresses may be local to this node.
    pub service_ranges: Vec<IpNet>,
    pub mtu: Option<u32>,
    /// Per-pod settings injected by the runtime.
    pub runtime_config: RuntimeConfig,
    /// The result of the plugins before this one in ADD, and of the whole ADD in CHECK.
    pub prev_result: Option<Value>,
    /// The attachments that GC must keep.
    #[serde(rename = "cni.dev/valid-attachments")]
    pub valid_attachments: Option<Vec<Attachment>>,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct Attachment {
    #[serde(rename = "containerID")]
    pub container: String,
    #[serde(rename = "ifname")]
    pub interface: String,
}

/// Arguments for the capabilities that the configuration declares.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase", default)]
pub struct RuntimeConfig {
    pub port_mappings: Vec<PortMapping>,
    pub bandwidth: Bandwidth,
}

/// Limits as the pod sees them (CNI conventions, `bandwidth`): rates in bits per second, bursts in bits, 0 for none.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase", default)]
pub struct Bandwidth {
    #[serde(alias = "IngressRate")]
    pub ingress_rate: u64,
    #[serde(alias = "IngressBurst")]
    pub ingress_burst: u64,
    #[serde(alias = "EgressRate")]
    pub egress_rate: u64,
    #[serde(alias = "EgressBurst")]
    pub egress_burst: u64,
}

/// A host port (CNI conventions, `portMappings`). containerd writes the Go field names, which Go's case-insensitive
/// decoder accepts; hence the aliases.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct PortMapping {
    #[serde(alias = "HostPort")]
    pub host_port: u16,
    #[serde(alias = "ContainerPort")]
    pub container_port: u16,
    #[serde(alias = "Protocol")]
    pub protocol: Protocol,
    /// Empty selects all of the node's addresses, 0.0.0.0 or :: those of one family.
    #[serde(rename = "hostIP", alias = "HostIP", default)]
    pub host_ip: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub command: Command,
    pub container: String,
    /// Empty when a DEL comes after the namespace is gone.
    pub namespace: PathBuf,
    pub interface: String,
    pub network: Network,
}

/// Reads the request from the environment (through `variable`) and standard input.
pub fn parse(variable: impl Fn(&str) -> Option<String>, stdin: &[u8]) -> Result<Request, Error> {
    let invalid =
        |name: &str, value: &str| Error::new(code::INVALID_ENVIRONMENT, format!("{name}={value:?} is not valid"));
    let command = variable("CNI_COMMAND").unwrap_or_default();
    let command = match command.as_str() {
        "ADD" => Command::Add,
        "DEL" => Command::Del,
        "CHECK" => Command::Check,
        "GC" => Command::Gc,
        "STATUS" => Command::Status,
        "VERSION" => Command::Version,
        other => return Err(invalid("CNI_COMMAND", other)),
    };
    let network: Network =
        serde_json::from_slice(stdin).map_err(|e| Error::new(code::DECODE, format!("network configuration: {e}")))?;
    let version = network.cni_version.as_str();
    if command != Command::Version && !(SUPPORTED.contains(&version) && version >= command.since()) {
        let message = format!("cniVersion is {version:?}; this command needs {} to {LATEST}", command.since());
        return Err(Error::new(code::INCOMPATIBLE_VERSION, message));
    }
    let needs_container = !matches!(command, Command::Version | Command::Gc | Command::Status);
    let text = |name: &str, required: bool| {
        let value = variable(name).unwrap_or_default();
        if value.is_empty() && required { Err(invalid(name, "")) } else { Ok(value) }
    };
    Ok(Request {
        command,
        container: text("CNI_CONTAINERID", needs_container)?,
        namespace: text("CNI_NETNS", matches!(command, Command::Add | Command::Check))?.into(),
        interface: text("CNI_IFNAME", needs_container)?,
        network,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(command: &str, namespace: &str) -> impl Fn(&str) -> Option<String> {
        let command = command.to_owned();
        let namespace = namespace.to_owned();
        move |name| match name {
            "CNI_COMMAND" => Some(command.clone()),
            "CNI_CONTAINERID" => Some("abc".to_owned()),
            "CNI_NETNS" if !namespace.is_empty() => Some(namespace.clone()),
            "CNI_IFNAME" => Some("eth0".to_owned()),
            _ => None,
        }
    }

    #[test]
    fn an_add_needs_a_namespace_and_a_del_does_not() {
        let config = br#"{"cniVersion":"1.0.0","name":"corten","subnets":["10.244.1.0/24","fd00:1::/64"]}"#;
        let request = parse(environment("ADD", "/run/netns/x"), config).unwrap();
        assert_eq!(request.network.subnets.len(), 2);
        assert_eq!(parse(environment("ADD", ""), config).unwrap_err().code, code::INVALID_ENVIRONMENT);
        assert_eq!(parse(environment("DEL", ""), config).unwrap().namespace, PathBuf::new());
    }

    #[test]
    fn port_mappings_are_read_in_both_spellings() {
        let config = br#"{"cniVersion": "1.0.0", "runtimeConfig": {"portMappings": [
            {"hostPort": 8080, "containerPort": 80, "protocol": "tcp"},
            {"HostPort": 8080, "ContainerPort": 80, "Protocol": "tcp", "HostIP": ""}]}}"#;
        let mappings = parse(environment("ADD", "/x"), config).unwrap().network.runtime_config.port_mappings;
        assert_eq!((mappings.len(), &mappings[0]), (2, &mappings[1]));
    }

    #[test]
    fn a_command_needs_a_version_that_has_it() {
        for (command, version, is_accepted) in [
            ("ADD", "0.3.1", true),
            ("ADD", "0.2.0", false),
            ("ADD", "2.0.0", false),
            ("CHECK", "0.3.1", false),
            ("CHECK", "0.4.0", true),
            ("GC", "1.0.0", false),
            ("GC", "1.1.0", true),
            ("STATUS", "1.0.0", false),
            ("STATUS", "1.1.0", true),
            ("VERSION", "2.0.0", true),
        ] {
            let config = format!(r#"{{"cniVersion": "{version}"}}"#);
            let refusal = parse(environment(command, "/x"), config.as_bytes()).err().map(|error| error.code);
            assert_eq!(refusal, (!is_accepted).then_some(code::INCOMPATIBLE_VERSION), "{command} {version}");
        }
    }

    #[test]
    fn invalid_input_returns_cni_error_code() {
        assert_eq!(parse(environment("EAT", "/x"), b"{}").unwrap_err().code, code::INVALID_ENVIRONMENT);
        assert_eq!(parse(environment("ADD", "/x"), b"{").unwrap_err().code, code::DECODE);
    }
}
