//! Mounts NFS exports without mount.nfs(8), so this module resolves the server's name and negotiates the version.
//!
//! Nodes have no rpc.statd, which NFSv3 needs for locking, so NFSv3 is rejected without the option `nolock`.

use std::io;
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::path::Path;

use nix::errno::Errno;

use crate::mount::{self, MsFlags};

const PORT: u16 = 2049;
/// Versions tried if the options specify none. NFSv3 must be requested explicitly, because its locks would not be
/// visible to other clients.
const VERSIONS: [&str; 3] = ["4.2", "4.1", "4.0"];

/// Generic mount(8) options that map to mount flags.
const FLAGS: &[(&str, MsFlags)] = &[
    ("defaults", MsFlags::empty()),
    ("_netdev", MsFlags::empty()),
    ("ro", MsFlags::MS_RDONLY),
    ("nosuid", MsFlags::MS_NOSUID),
    ("nodev", MsFlags::MS_NODEV),
    ("noexec", MsFlags::MS_NOEXEC),
    ("noatime", MsFlags::MS_NOATIME),
    ("nodiratime", MsFlags::MS_NODIRATIME),
    ("relatime", MsFlags::MS_RELATIME),
    ("strictatime", MsFlags::MS_STRICTATIME),
];

/// The reason that an NFS export could not be mounted.
#[derive(Debug, thiserror::Error)]
pub enum NfsError {
    #[error("versions before 4 need the option nolock: there is no rpc.statd on this node")]
    LockingUnsupported,
    #[error("the server has no address")]
    NoAddress,
    #[error("this node's kernel has no NFS client")]
    NoClient,
    #[error("the server supports none of the NFS versions tried, or the kernel rejects a mount option (see nfs(5))")]
    NegotiationFailed,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// An NFS export with its mount options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    server: String,
    path: String,
    flags: MsFlags,
    /// NFS-specific options, see nfs(5).
    options: Vec<String>,
}

impl Share {
    /// Takes the options of mount(8), each of which may be a list with commas.
    pub fn new<'a>(server: &str, path: &str, mount_options: impl IntoIterator<Item = &'a str>) -> Self {
        let mut flags = MsFlags::empty();
        let mut options = Vec::new();
        for option in mount_options.into_iter().flat_map(|option| option.split(',')) {
            match FLAGS.iter().find(|(name, _)| *name == option) {
                Some((_, flag)) => flags |= *flag,
                None => options.push(option.to_owned()),
            }
        }
        Self { server: server.to_owned(), path: path.to_owned(), flags, options }
    }

    /// Formats the source as `server:path`.
    pub fn name(&self) -> String {
        let Self { server, path, .. } = self;
        if server.contains(':') { format!("[{server}]:{path}") } else { format!("{server}:{path}") }
    }

    /// Mounts the export. This blocks for minutes if the server does not respond.
    ///
    /// # Errors
    /// The server is unknown or refuses, or the options are invalid.
    pub fn mount(&self, target: &Path) -> Result<(), NfsError> {
        let address = (self.server.as_str(), PORT).to_socket_addrs()?.next().ok_or(NfsError::NoAddress)?.ip();
        for options in attempts(&self.options, address, own_address(address)?)? {
            match mount::mount(Some(&self.name()), target, Some("nfs"), self.flags, Some(&options)) {
                Ok(()) => return Ok(()),
                // The server does not support this version, or the kernel rejects its options.
                Err(e) if e.is(Errno::EPROTONOSUPPORT) || e.is(Errno::EINVAL) => {}
                Err(e) if e.is(Errno::ENODEV) => return Err(NfsError::NoClient),
                Err(e) => return Err(e.source.into()),
            }
        }
        Err(NfsError::NegotiationFailed)
    }
}

/// Returns the option strings to try, in order. `address` is the server's and `own` the client's.
///
/// # Errors
/// NFSv3 was requested without `nolock`.
fn attempts(options: &[String], address: IpAddr, own: IpAddr) -> Result<Vec<String>, NfsError> {
    let value = |name: &str| options.iter().find_map(|option| option.strip_prefix(name)?.strip_prefix('='));
    // The version can be written as `nfsvers=4.1`, `vers=4.1` or `v4.1`.
    let version = value("nfsvers").or(value("vers")).or_else(|| {
        options.iter().find_map(|option| option.strip_prefix('v').filter(|rest| rest.starts_with(['2', '3', '4'])))
    });
    let mut given = options.to_vec();
    given.push(format!("addr={address}"));
    if version.is_some_and(|version| !version.starts_with('4')) {
        if !options.iter().any(|option| option == "nolock") {
            return Err(NfsError::LockingUnsupported);
        }
        return Ok(vec![given.join(",")]);
    }
    // An NFSv4 server calls back to this address.
    given.push(format!("clientaddr={own}"));
    let given = given.join(",");
    Ok(match version {
        Some(_) => vec![given],
        None => VERSIONS.iter().map(|version| format!("vers={version},{given}")).collect(),
    })
}

/// Returns the source address used to reach `server`.
fn own_address(server: IpAddr) -> std::io::Result<IpAddr> {
    let any = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any)?;
    // Connecting a UDP socket sends nothing, but makes the kernel choose the source address.
    socket.connect((server, PORT))?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generic_options_become_flags() {
        let share = Share::new("fd00::1", "/", ["hard,noatime", "nconnect=4"]);
        assert_eq!((share.name().as_str(), share.flags), ("[fd00::1]:/", MsFlags::MS_NOATIME));
        assert_eq!(share.options, ["hard", "nconnect=4"]);
    }

    #[test]
    fn nfs_version_falls_back_unless_specified() {
        let try_with = |options: &[&str]| {
            let options: Vec<String> = options.iter().map(|option| (*option).to_owned()).collect();
            attempts(&options, "10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap())
        };
        let tries = try_with(&["hard"]).unwrap();
        assert_eq!(tries.len(), 3);
        assert_eq!(tries[0], "vers=4.2,hard,addr=10.0.0.1,clientaddr=10.0.0.2");
        for named in ["nfsvers=4.1", "vers=4", "v4.0"] {
            assert_eq!(try_with(&[named]).unwrap(), [format!("{named},addr=10.0.0.1,clientaddr=10.0.0.2")]);
        }
        assert_eq!(try_with(&["vers=3", "nolock"]).unwrap(), ["vers=3,nolock,addr=10.0.0.1"]);
        assert!(try_with(&["nfsvers=3"]).unwrap_err().to_string().contains("nolock"));
    }
}
