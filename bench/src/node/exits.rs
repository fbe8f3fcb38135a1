//! Reports the CPU time of threads that have exited, through the kernel's taskstats interface. Sampling /proc would
//! miss programs such as runc and the CNI plugins, which run for a few milliseconds.
//!
//! The numbers and offsets are those of `linux/netlink.h`, `linux/genetlink.h` and `linux/taskstats.h`.

use std::fs;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, sockopt};

const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST: u16 = 1;
const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
const TASKSTATS_CMD_GET: u8 = 1;
const TASKSTATS_CMD_ATTR_REGISTER_CPUMASK: u16 = 3;
/// The bit of `ac_flag` that marks the last thread of a process.
const AGROUP: u8 = 0x20;
/// The length of the headers of netlink and generic netlink.
const HEADERS: usize = 20;
/// The offset of `struct taskstats` in a message. Three attribute headers and a thread ID precede it.
const STATS: usize = HEADERS + 16;
/// The socket is read only between the phases of the benchmark, so it must hold some hundred thousand records.
const RECEIVE_BUFFER: usize = 512 << 20;

/// A thread that has exited.
pub struct Exit {
    pub name: String,
    pub process: u32,
    pub parent: u32,
    /// Whether the process has ended with this thread.
    pub is_last: bool,
    pub cpu: Duration,
}

/// A subscription to the exits of all threads on this host.
pub struct Listener(OwnedFd);

impl Listener {
    /// Needs root, in the host's first PID and user namespaces.
    pub fn open() -> Result<Self> {
        // The kernel handles a request while it is sent, so no call has to wait for a reply.
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let listener =
            Self(socket::socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkGeneric)?);
        socket::setsockopt(&listener.0, sockopt::RcvBufForce, &RECEIVE_BUFFER)?;
        let reply = listener.request(GENL_ID_CTRL, CTRL_CMD_GETFAMILY, CTRL_ATTR_FAMILY_NAME, "TASKSTATS")?;
        // The family's ID follows its name, which takes 16 bytes as an attribute, and another attribute header.
        let family = field(&reply, HEADERS + 20).map(u16::from_ne_bytes).context("the family has no ID")?;
        let cpus = fs::read_to_string("/sys/devices/system/cpu/possible")?;
        listener.request(family, TASKSTATS_CMD_GET, TASKSTATS_CMD_ATTR_REGISTER_CPUMASK, cpus.trim())?;
        Ok(listener)
    }

    /// Returns the exits since the last call, oldest first.
    pub fn drain(&self) -> Result<Vec<Exit>> {
        let mut exits = Vec::new();
        while let Some(message) = self.receive()? {
            exits.extend(message.get(STATS..).and_then(parse));
        }
        Ok(exits)
    }

    /// Sends a command with one string attribute. Returns the next message, which is empty if there is none.
    fn request(&self, family: u16, command: u8, attribute: u16, value: &str) -> Result<Vec<u8>> {
        // The attribute has a header, and its string ends with a zero byte.
        let attribute_length = 4 + value.len() + 1;
        let length = HEADERS + attribute_length.next_multiple_of(4);
        let mut message = u32::try_from(length)?.to_ne_bytes().to_vec();
        message.extend(family.to_ne_bytes());
        message.extend(NLM_F_REQUEST.to_ne_bytes());
        // The sequence number and the port are zero, and the version is one.
        message.extend([0; 8]);
        message.extend([command, 1, 0, 0]);
        message.extend(u16::try_from(attribute_length)?.to_ne_bytes());
        message.extend(attribute.to_ne_bytes());
        message.extend(value.bytes());
        message.resize(length, 0);
        socket::send(self.0.as_raw_fd(), &message, MsgFlags::empty())?;
        let reply = self.receive()?.unwrap_or_default();
        let error = Errno::from_raw(field(&reply, 16).map_or(0, i32::from_ne_bytes).saturating_neg());
        ensure!(field(&reply, 4).map(u16::from_ne_bytes) != Some(NLMSG_ERROR), "{error}");
        Ok(reply)
    }

    fn receive(&self) -> Result<Option<Vec<u8>>> {
        let mut buffer = [0; 4096];
        loop {
            match socket::recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(length) => return Ok(Some(buffer[..length].to_vec())),
                Err(Errno::EAGAIN) => return Ok(None),
                Err(Errno::ENOBUFS) => eprintln!("warning: exits were lost, so more CPU time is unattributed"),
                Err(error) => return Err(error).context("taskstats"),
            }
        }
    }
}

/// Reads a `struct taskstats`. Versions before 12 do not name the process, and version 15 has other offsets.
fn parse(stats: &[u8]) -> Option<Exit> {
    if matches!(u16::from_ne_bytes(field(stats, 0)?), ..12 | 15) {
        return None;
    }
    let ac_comm: [u8; 32] = field(stats, 80)?;
    let ac_flag = stats.get(8)?;
    let ac_ppid = u32::from_ne_bytes(field(stats, 132)?);
    let ac_tgid = u32::from_ne_bytes(field(stats, 368)?);
    // This is the scheduler's count of nanoseconds. The user and system times are only sampled at each tick.
    let cpu_run_virtual_total = u64::from_ne_bytes(field(stats, 72)?);
    Some(Exit {
        name: String::from_utf8_lossy(ac_comm.split(|byte| *byte == 0).next()?).into_owned(),
        process: ac_tgid,
        parent: ac_ppid,
        is_last: ac_flag & AGROUP != 0,
        cpu: Duration::from_nanos(cpu_run_virtual_total),
    })
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn the_exit_of_a_child_is_reported() {
        let listener = Listener::open().unwrap();
        // The scheduler updates its count when a thread blocks, which the shell does to wait for its own child.
        let mut child = Command::new("sh").args(["-c", "sleep 0.01; exit"]).spawn().unwrap();
        child.wait().unwrap();
        let exit = listener.drain().unwrap().into_iter().find(|exit| exit.process == child.id()).unwrap();
        assert_eq!((exit.name.as_str(), exit.parent, exit.is_last), ("sh", std::process::id(), true));
        assert!(!exit.cpu.is_zero() && exit.cpu < Duration::from_secs(10), "{:?}", exit.cpu);
    }
}
