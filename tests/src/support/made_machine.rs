//! Hardware for a node in namespaces: a made sysfs that device-manager reads instead of this host's.

use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType};
use qemu::Node;
use qemu::drivers::namespace::node_namespace;
use serde_json::json;

use crate::context::Context;

/// The tree's folder below the node's /var, where it outlasts a power cut.
const FOLDER: &str = "made-machine";
/// Its content does not matter: device-manager scans again after any event.
const UEVENT: &[u8] = b"change@/devices/pci0000:00\0ACTION=change\0DEVPATH=/devices/pci0000:00\0SUBSYSTEM=pci\0";
/// The size of `struct nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// `NLMSG_MIN_TYPE`. The kernel ignores lower types.
const MESSAGE_TYPE: u16 = 16;
/// The flags `NLM_F_REQUEST` and `NLM_F_ACK`.
const MESSAGE_FLAGS: u16 = 1 | 4;

/// The devices of one node.
pub struct MadeMachine {
    /// The folder that holds `sys` and `proc`, as this host sees it. Edits of it go unnoticed until the next event.
    pub root: PathBuf,
    network: PathBuf,
}

impl MadeMachine {
    /// Gives every node of a cluster that is configured but off an empty tree, and returns them in the nodes' order.
    pub fn for_cluster(context: &Context) -> Result<Vec<MadeMachine>> {
        let devices = json!({"extraArgs": {"host-root": format!("/var/{FOLDER}")}});
        context.patch_configs(&json!({"machine": {"devices": devices}}))?;
        let make = |node: &Node| {
            let root = context.cluster.folder.join(format!("{}.var", node.name)).join(FOLDER);
            std::fs::create_dir_all(&root).with_context(|| root.display().to_string())?;
            Ok(MadeMachine { root, network: node_namespace(&context.cluster, node) })
        };
        context.cluster.nodes.iter().map(make).collect()
    }

    /// Edits the tree of a running node, and announces that as the kernel would.
    pub fn change(&self, edit: impl FnOnce(&Path) -> io::Result<()>) -> Result<()> {
        edit(&self.root).with_context(|| self.root.display().to_string())?;
        self.send_uevent()
    }

    /// Has the kernel broadcast an event in the node's network namespace, and in no other.
    pub fn send_uevent(&self) -> Result<()> {
        let protocol = SockProtocol::NetlinkKObjectUEvent;
        let open = || socket::socket(AddressFamily::Netlink, SockType::Datagram, SockFlag::SOCK_CLOEXEC, protocol);
        let kernel = linux::netns::run_in(&self.network, open)?.context("a socket for uevents")?;
        let length = u32::try_from(HEADER_BYTES + UEVENT.len())?.to_ne_bytes();
        let message = [&length[..], &MESSAGE_TYPE.to_ne_bytes(), &MESSAGE_FLAGS.to_ne_bytes(), &[0; 8], UEVENT];
        socket::send(kernel.as_raw_fd(), &message.concat(), MsgFlags::empty()).context("sending a uevent")?;
        let mut answer = [0; HEADER_BYTES + 4];
        socket::recv(kernel.as_raw_fd(), &mut answer, MsgFlags::empty()).context("the answer to a uevent")?;
        let [.., a, b, c, d] = answer;
        let errno = -i32::from_ne_bytes([a, b, c, d]);
        ensure!(errno == 0, "the kernel refused a uevent: {}", io::Error::from_raw_os_error(errno));
        Ok(())
    }
}
