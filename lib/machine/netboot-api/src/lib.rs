//! The interface between `machined` and the network boot server `netboot`, which consists of two files.
//!
//! `machined` writes [`Clients`] to say which machines the server should answer, and the server writes [`Status`] to
//! say which machines have asked. MAC addresses are in lower case, as in `52:54:00:ab:cd:ef`. This crate only defines
//! the formats and ports, and must never do I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// [`Clients`] as JSON. The server reloads the file when it changes. Without the file, the server answers nobody, but
/// keeps listening.
pub const CLIENTS_FILE: &str = "/run/corten/netboot-clients.json";
/// [`Status`] as JSON, replaced as a whole at most once a second. The file survives a restart of the server.
pub const STATUS_FILE: &str = "/run/corten/netboot-status.json";

pub const DHCP_PORT: u16 = 67;
pub const TFTP_PORT: u16 = 69;
/// The port on which PXE firmware contacts the boot server after getting an IP address.
pub const PXE_PORT: u16 = 4011;
pub const HTTP_PORT: u16 = 10269;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clients {
    /// The unified kernel image to serve. The server opens it for each transfer, as root without capabilities.
    pub image: PathBuf,
    /// Images to serve instead of `image`, by MAC address.
    #[serde(default)]
    pub other_images: BTreeMap<String, PathBuf>,
    /// The CPU architecture of the image, as Kubernetes names it: `amd64` or `arm64`.
    pub architecture: String,
    /// If true, the server also answers MAC addresses that are in neither `boot` nor `known`.
    pub discovery: bool,
    /// The MACs to answer.
    pub boot: BTreeSet<String>,
    /// The MACs never to answer, unless they are also in `boot`.
    pub known: BTreeSet<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The clients by MAC address: every machine whose firmware asked for a boot server, and every machine in
    /// [`Clients::boot`] that requested an IP address. Anybody on the network can forge an entry. When the table is
    /// full, the oldest entries of unlisted machines are evicted first.
    pub clients: BTreeMap<String, Client>,
    /// An error that keeps the server from serving any client.
    pub error: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Client {
    /// The SMBIOS UUID, as Linux prints it.
    pub uuid: Option<String>,
    /// The architecture that the client's firmware reports: `amd64`, `arm64`, `bios` or `other`.
    pub architecture: Option<String>,
    pub progress: Progress,
    /// When the client last sent a request, as Unix time in seconds.
    pub time: u64,
    /// Why the client's last boot attempt failed.
    pub error: Option<String>,
    /// The address that the client last requested from the site's DHCP server. The request may have come from the
    /// firmware or from the booted system.
    pub address: Option<Ipv4Addr>,
}

/// How far a client's last boot attempt got: it asked for a boot server, received our offer, or loaded the image.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Progress {
    #[default]
    Asked,
    Offered,
    Loaded,
}
