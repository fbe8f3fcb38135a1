//! Lists a node's attack surface, one fact per line: process arguments, listening ports and file modes.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::node::ROOT;

/// States of sockets that accept traffic from anyone (include/net/tcp_states.h): listening TCP and unconnected UDP.
const OPEN: [(&str, &str); 4] = [("tcp", "0A"), ("tcp6", "0A"), ("udp", "07"), ("udp6", "07")];

/// `argument PROGRAM ARGUMENT`, `listens PROGRAM PROTOCOL ADDRESS` and `file MODE UID GID PATH` (or
/// `folder`), for everything below `folders`.
pub fn facts(folders: &[&str]) -> Result<Vec<String>, String> {
    let programs = programs()?;
    let mut lines = Vec::new();
    let mut owners = BTreeMap::new();
    for Program { name, arguments, sockets } in &programs {
        lines.extend(arguments.iter().map(|argument| format!("argument {name} {argument}")));
        owners.extend(sockets.iter().map(|inode| (*inode, name.as_str())));
    }
    for (protocol, state) in OPEN {
        let table = fs::read_to_string(format!("/proc/1/net/{protocol}")).unwrap_or_default();
        for (address, inode) in table.lines().skip(1).filter_map(|line| socket(line, state)) {
            let owner = owners.get(&inode).unwrap_or(&"?");
            lines.push(format!("listens {owner} {} {address}", &protocol[..3]));
        }
    }
    for folder in folders {
        files(&Path::new(ROOT).join(folder.trim_start_matches('/')), &mut lines)?;
    }
    Ok(lines)
}

struct Program {
    name: String,
    arguments: Vec<String>,
    /// Inodes of the open sockets.
    sockets: Vec<u64>,
}

fn programs() -> Result<Vec<Program>, String> {
    let entries = fs::read_dir("/proc").map_err(|e| format!("/proc: {e}"))?.flatten();
    let pids = entries.filter(|e| e.file_name().to_string_lossy().bytes().all(|b| b.is_ascii_digit()));
    Ok(pids
        .filter_map(|process| {
            let line = fs::read(process.path().join("cmdline")).ok()?;
            let mut words = line.split(|byte| *byte == 0).map(|word| String::from_utf8_lossy(word).into_owned());
            // Kernel threads have no command line.
            let program = words.next().filter(|word| !word.is_empty())?;
            let name = program.rsplit('/').next().unwrap_or_default().to_owned();
            let open = fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
            let sockets = open.filter_map(|fd| {
                let target = fs::read_link(fd.path()).ok()?;
                target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
            });
            let arguments = words.filter(|word| !word.is_empty()).collect();
            Some(Program { name, arguments, sockets: sockets.collect() })
        })
        .collect())
}

/// Address and inode of a line in /proc/net/tcp and its siblings, if the socket is in this state (proc(5)).
fn socket(line: &str, state: &str) -> Option<(SocketAddr, u64)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    if *fields.get(3)? != state {
        return None;
    }
    let (address, port) = fields[1].split_once(':')?;
    // 32-bit words in host byte order.
    let words: Option<Vec<u8>> = (0..address.len() / 8)
        .map(|n| Some(u32::from_str_radix(address.get(n * 8..n * 8 + 8)?, 16).ok()?.to_ne_bytes()))
        .collect::<Option<Vec<_>>>()
        .map(|words| words.concat());
    let bytes = words?;
    let ip: IpAddr = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(bytes) => Ipv4Addr::from(bytes).into(),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).into(),
    };
    Some((SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?), fields.get(9)?.parse().ok()?))
}

/// Lists a file, or a directory recursively. Missing paths are skipped.
fn files(path: &Path, lines: &mut Vec<String>) -> Result<(), String> {
    let Ok(facts) = fs::symlink_metadata(path) else { return Ok(()) };
    let relative = path.strip_prefix(ROOT).unwrap_or(path).display();
    let kind = if facts.is_dir() { "folder" } else { "file" };
    lines.push(format!("{kind} {:o} {} {} /{relative}", facts.mode() & 0o7777, facts.uid(), facts.gid()));
    if facts.is_dir() {
        for entry in fs::read_dir(path).map_err(|e| format!("{relative}: {e}"))?.flatten() {
            files(&entry.path(), lines)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::socket;

    #[test]
    fn sockets_are_read_as_the_kernel_writes_them() {
        let v4 =
            "   3: 0100007F:1D15 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1 0 100 0";
        let v6 =
            "   0: 00000000000000000000000000000000:C350 00000000000000000000000000000000:0000 0A 0:0 00:0 0 0 0 12 1";
        let render = |line, state| socket(line, state).map(|(address, inode)| format!("{address} {inode}"));
        assert_eq!(render(v4, "0A").as_deref(), Some("127.0.0.1:7445 4711"));
        assert_eq!(render(v6, "0A").as_deref(), Some("[::]:50000 12"));
        assert_eq!(render(v4, "07"), None);
    }
}
