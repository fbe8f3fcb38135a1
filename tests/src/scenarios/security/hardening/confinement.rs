//! The image's executables, and the limits of the running services, against the tables of `docs/security/hardening.md`.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use qemu::DriverName;
use serde_json::Value;

use super::{SECURITY, rows};
use crate::context::Context;
use crate::support::inspector::run as on_node;

/// Capabilities in the order of their numbers in linux/capability.h.
const CAPABILITIES: &str = "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP \
    LINUX_IMMUTABLE NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO \
    SYS_CHROOT SYS_PTRACE SYS_PACCT SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE \
    AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG";

/// Every file that can run is in the document, with its purpose, and none is set-uid or set-gid.
pub fn executables(context: &Context) -> Result<()> {
    let root = &context.artifacts.image.root_folder;
    let mut found = Vec::new();
    find_executables(root, &mut found)?;
    let found: Vec<String> =
        found.iter().filter_map(|path| Some(format!("/{}", path.strip_prefix(root).ok()?.display()))).collect();
    let listed: Vec<String> = rows(SECURITY, "Executables").map(|row| row[0].replace('`', "")).collect();
    let unlisted: Vec<_> = found.iter().filter(|path| !listed.iter().any(|row| matches(row, path))).collect();
    ensure!(unlisted.is_empty(), "executable, and not in docs/security/hardening.md: {unlisted:?}");
    let missing: Vec<_> = listed.iter().filter(|row| !found.iter().any(|path| matches(row, path))).collect();
    ensure!(missing.is_empty(), "in docs/security/hardening.md, and not in the image: {missing:?}");
    Ok(())
}

fn find_executables(folder: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let path = entry?.path();
        let about = path.symlink_metadata()?;
        if about.is_dir() {
            find_executables(&path, found)?;
        } else if about.is_file() {
            let mode = about.permissions().mode();
            let mut start = Vec::new();
            ensure!(mode & 0o6000 == 0, "{} is set-uid or set-gid", path.display());
            fs::File::open(&path)?.take(4).read_to_end(&mut start)?;
            // The dynamic linker and the firmware run files that lack the permission. Drivers are the board's choice.
            let is_program = [&b"\x7fELF"[..], b"MZ", b"#!"].iter().any(|magic| start.starts_with(magic));
            let is_driver = path.ancestors().any(|up| up.ends_with("lib/modules") || up.ends_with("lib/firmware"));
            found.extend((mode & 0o111 != 0 || (is_program && !is_driver)).then_some(path));
        }
    }
    Ok(())
}

/// Compares a path with a pattern in which `*` stands for any text.
fn matches(pattern: &str, path: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once('*') else { return pattern == path };
    path.strip_prefix(start).is_some_and(|rest| (0..=rest.len()).any(|skipped| matches(pattern, &rest[skipped..])))
}

/// Compares each service with its row. Needs the inspector.
pub fn services(context: &Context) -> Result<()> {
    let cat = |path: &str| on_node(context, &["cat", path]);
    let owns_kernel = context.cluster.driver == DriverName::Qemu;
    let running: Vec<Value> = serde_json::from_str(&context.cortenctl(&["services", "-o", "json"])?)?;
    // The host of a node in namespaces may lack some.
    let available = u64::from_str_radix(field(&cat("/proc/1/status")?, "CapBnd:")?, 16)?;
    let total: u64 = field(&cat("/proc/meminfo")?, "MemTotal:")?.parse()?;
    for service in running {
        let name = service["service"].as_str().context("a service's name")?;
        let pid = service["pid"].as_u64().with_context(|| format!("not running: {service}"))?;
        let row = rows(SECURITY, "Services").find(|row| row[0] == name);
        let row = row.with_context(|| format!("{name} is not in docs/security/hardening.md"))?;
        let status = cat(&format!("/proc/{pid}/status"))?;
        let wanted = if row[1] == "all" { available } else { mask(row[1])? & available };
        let bounding = u64::from_str_radix(field(&status, "CapBnd:")?, 16)?;
        ensure!(bounding == wanted, "{name} has the capabilities {bounding:x}, not {wanted:x}");
        let is_filtered = field(&status, "Seccomp:")? == "2" && field(&status, "NoNewPrivs:")? == "1";
        ensure!(is_filtered || row[1] == "all", "{name} has no seccomp filter: {status}");
        if let (true, Some(percent)) = (owns_kernel, row[2].strip_suffix('%')) {
            let limit = cat(&format!("/proc/1/root/sys/fs/cgroup/system/{name}/memory.max"))?;
            let mib = (total * percent.parse::<u64>()? / 100 / 1024).max(512);
            let is_close = limit.trim().parse().is_ok_and(|bytes: u64| (bytes >> 20).abs_diff(mib) <= 1);
            ensure!(is_close, "{name} has the memory limit {limit}, not {mib} MiB");
        }
    }
    for row in rows(SECURITY, "Kernel parameters").filter(|_| owns_kernel) {
        let value = cat(&format!("/proc/sys/{}", row[0].replace('`', "").replace('.', "/")))?;
        ensure!(value.trim() == row[1], "{} is {value}, not {}", row[0], row[1]);
    }
    Ok(())
}

fn field<'a>(text: &'a str, name: &str) -> Result<&'a str> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
    value.with_context(|| format!("no {name} in {text}"))
}

fn mask(names: &str) -> Result<u64> {
    let bit = |name| CAPABILITIES.split(' ').position(|known| known == name).map(|number| 1_u64 << number);
    names.split(", ").filter(|name| *name != "none").map(|name| bit(name).with_context(|| format!("{name}?"))).sum()
}
