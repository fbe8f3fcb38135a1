//! Starts a service's process with its command line, environment, cgroup and output pipe.

use crate::cmdline::Cmdline;
use linux::cgroup::Cgroup;
use linux::process::{Child, Spawn};
use nix::errno::Errno;
use node_services::Spec;
use std::ffi::OsString;
use std::os::fd::OwnedFd;

/// Soft and hard RLIMIT_NOFILE. Services open thousands of descriptors, and none of them uses select(2).
const OPEN_FILES: (u64, u64) = (65_536, 1_048_576);

/// The default `cpu.weight` of a whole cgroup.
const WEIGHT_PER_THREAD: usize = 100;

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Failure(#[from] linux::Error);

impl Failure {
    /// Returns true if a retry cannot succeed: the root file system is read-only, so a missing program stays missing.
    pub fn is_permanent(&self) -> bool {
        self.0.is(Errno::ENOENT) || self.0.is(Errno::EACCES) || self.0.is(Errno::ENOEXEC)
    }
}

/// Returns false for a service that has a switch, unless machined has written its arguments.
pub fn is_enabled(spec: &Spec) -> bool {
    spec.switch.is_none() || std::path::Path::new(&spec.args_file()).exists()
}

pub fn start(spec: &Spec, cmdline: &Cmdline, output: OwnedFd) -> Result<Child, Failure> {
    let args = std::fs::read_to_string(spec.args_file()).unwrap_or_default();
    let spawn = Spawn {
        argv: argv(spec, &args),
        env: environment(spec, cmdline),
        cgroup_procs: cgroup(spec)?,
        output: Some(output),
        capabilities: spec.privileges.mask(),
        oom_score_adj: spec.oom_score_adj,
        open_files: Some(OPEN_FILES),
    };
    Ok(spawn.start()?)
}

fn argv(spec: &Spec, args: &str) -> Vec<OsString> {
    let args = args.lines().filter(|line| !line.is_empty()).map(OsString::from);
    std::iter::once(spec.program().into()).chain(args).collect()
}

fn environment(spec: &Spec, cmdline: &Cmdline) -> Vec<(OsString, OsString)> {
    let mut env: Vec<(OsString, OsString)> = vec![
        ("PATH".into(), "/usr/bin:/usr/sbin:/bin:/sbin".into()),
        ("HOME".into(), "/run".into()),
        ("TMPDIR".into(), "/tmp".into()),
    ];
    if spec.is_mostly_idle {
        env.push(("MALLOC_CONF".into(), "narenas:1,tcache:false".into()));
    }
    if let Some(log) = &cmdline.log {
        env.push(("RUST_LOG".into(), log.into()));
    }
    // machined needs the namespace driver's settings too.
    for name in ["CORTEN_DRIVER", "CORTEN_CMDLINE"] {
        if let Some(value) = std::env::var_os(name) {
            env.push((name.into(), value));
        }
    }
    env
}

/// Creates the service's cgroup. On failure, as on a host without cgroup v2, the service runs without one.
fn cgroup(spec: &Spec) -> linux::Result<Option<std::path::PathBuf>> {
    let group = Cgroup::new(&format!("system/{}", spec.name));
    let procs = group.create().ok().map(|()| group.procs_file()).filter(|path| path.exists());
    // On a busy machine the store must keep its heartbeat, and everything else waits for the API server. Without the
    // CPU controller the file is missing, and all services get equal shares.
    let _ = std::fs::write(group.path().join("cpu.weight"), (WEIGHT_PER_THREAD * spec.threads).to_string());
    let machine = nix::sys::sysinfo::sysinfo().map_err(|errno| linux::Error::new("sysinfo", "memory", errno))?;
    if let Some(bytes) = spec.memory_limit(machine.ram_total()) {
        group.limit_memory(bytes)?;
    }
    Ok(procs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use node_services::SERVICES;

    #[test]
    fn arguments_follow_the_program() {
        let got = argv(&SERVICES[0], "--flag=a b\n\n--other\n");
        assert_eq!(got, ["/usr/bin/machined", "--flag=a b", "--other"]);
    }
}
