//! NFS volumes. Nodes have no mount.nfs(8), so the kubelet resolves the server and negotiates the version itself. There
//! is no rpc.statd either, so NFSv3 is rejected without `nolock`. Anything that can hang on an unresponsive server runs
//! off the async worker threads.
//!
//! [`Share`] describes the volume, [`attempts`] lists the options to try (nfs(5)) and only [`mount`] does I/O.

use std::io;
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};

use daemon::task;
use linux::mount::{self as mounts, MsFlags};
use nix::errno::Errno;
use serde_json::Value;
use tokio::sync::oneshot;

use super::error::VolumeError;
use crate::pod::Volume;

const PORT: u16 = 2049;
/// Versions tried if the options specify none. NFSv3 must be requested explicitly because it has no cross-client
/// locking here.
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
    #[error("the server knows no version of the protocol that was tried, or the kernel not an option (nfs(5))")]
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
    /// Extracts the NFS source from a pod volume or its PV, if any.
    pub fn of(volume: &Volume, pv: Option<&Value>) -> Option<Self> {
        let source = pv.map_or_else(|| volume.other.get("nfs"), |pv| pv["spec"].get("nfs"))?;
        let text = |field: &str| source[field].as_str().unwrap_or_default().to_owned();
        let mut flags = MsFlags::empty();
        if source["readOnly"] == true || volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only) {
            flags |= MsFlags::MS_RDONLY;
        }
        let mount_options = pv.and_then(|pv| pv["spec"]["mountOptions"].as_array()).into_iter().flatten();
        let mut options = Vec::new();
        for option in mount_options.filter_map(Value::as_str).flat_map(|option| option.split(',')) {
            match FLAGS.iter().find(|(name, _)| *name == option) {
                Some((_, flag)) => flags |= *flag,
                None => options.push(option.to_owned()),
            }
        }
        Some(Self { server: text("server"), path: text("path"), flags, options })
    }

    /// Formats the source as `server:path`.
    fn name(&self) -> String {
        let Self { server, path, .. } = self;
        if server.contains(':') { format!("[{server}]:{path}") } else { format!("{server}:{path}") }
    }
}

/// Returns the option strings to try, in order. `address` is the server's and `own` the client's.
///
/// # Errors
/// NFSv3 was requested without `nolock`.
fn attempts(options: &[String], address: IpAddr, own: IpAddr) -> Result<Vec<String>, NfsError> {
    let value = |name: &str| options.iter().find_map(|option| option.strip_prefix(name)?.strip_prefix('='));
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
    given.push(format!("clientaddr={own}"));
    let given = given.join(",");
    Ok(match version {
        Some(_) => vec![given],
        None => VERSIONS.iter().map(|version| format!("vers={version},{given}")).collect(),
    })
}

/// Mounts on a dedicated thread, because an unresponsive server blocks for minutes and tokio's threads are few. Fails
/// if `target` is removed meanwhile.
pub async fn mount(share: Share, target: PathBuf) -> Result<(), VolumeError> {
    let (done, result) = oneshot::channel();
    let work = move || done.send(mount_now(&share, &target));
    std::thread::Builder::new().name("nfs-mount".into()).spawn(task::isolated(work))?;
    result.await?
}

fn mount_now(share: &Share, target: &Path) -> Result<(), VolumeError> {
    let name = share.name();
    let failed = |source: NfsError| VolumeError::Nfs { export: name.clone(), source };
    let mut found = (share.server.as_str(), PORT).to_socket_addrs().map_err(|e| failed(e.into()))?;
    let address = found.next().ok_or_else(|| failed(NfsError::NoAddress))?.ip();
    let own = own_address(address).map_err(|e| failed(e.into()))?;
    for options in attempts(&share.options, address, own).map_err(failed)? {
        match mounts::mount(Some(&name), target, Some("nfs"), share.flags, Some(&options)) {
            Ok(()) => return Ok(()),
            // The server does not support this version, or the kernel rejects its options.
            Err(e) if e.is(Errno::EPROTONOSUPPORT) || e.is(Errno::EINVAL) => {}
            Err(e) if e.is(Errno::ENODEV) => return Err(failed(NfsError::NoClient)),
            Err(e) => return Err(failed(e.source.into())),
        }
    }
    Err(failed(NfsError::NegotiationFailed))
}

/// Returns the source address used to reach `server`.
fn own_address(server: IpAddr) -> std::io::Result<IpAddr> {
    let any = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any)?;
    socket.connect((server, PORT))?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn volume(value: Value) -> Volume {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn supports_inline_and_persistent_nfs_volumes() {
        let inline = volume(json!({"name": "v", "nfs": {"server": "files", "path": "/a", "readOnly": true}}));
        let share = Share::of(&inline, None).unwrap();
        assert_eq!((share.name().as_str(), share.flags), ("files:/a", MsFlags::MS_RDONLY));
        assert_eq!(Share::of(&volume(json!({"name": "v", "emptyDir": {}})), None), None);

        let claim = volume(json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}}));
        let pv = json!({"spec": {"nfs": {"server": "fd00::1", "path": "/"}, "mountOptions": ["hard,noatime", "nconnect=4"]}});
        let share = Share::of(&claim, Some(&pv)).unwrap();
        assert_eq!((share.name().as_str(), share.flags), ("[fd00::1]:/", MsFlags::MS_NOATIME));
        assert_eq!(share.options, ["hard", "nconnect=4"]);
        assert_eq!(Share::of(&claim, Some(&json!({"spec": {"csi": {}}}))), None);
        let claim = volume(json!({"name": "v", "persistentVolumeClaim": {"claimName": "c", "readOnly": true}}));
        assert!(Share::of(&claim, Some(&pv)).unwrap().flags.contains(MsFlags::MS_RDONLY));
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
