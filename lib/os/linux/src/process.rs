//! Starts processes in their cgroups, supervises them by pidfd, and reaps orphans.
#![allow(unsafe_code)]

use crate::{Error, Result, cap, seccomp};
use nix::sys::signal::Signal;
use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// The exit status of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The process called exit with this code.
    Code(i32),
    /// The number of the signal that killed the process.
    Signal(i32),
}

impl std::fmt::Display for Exit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Exit::Code(code) => write!(f, "exit code {code}"),
            Exit::Signal(number) => match Signal::try_from(*number) {
                Ok(signal) => write!(f, "{}", signal.as_str()),
                Err(_) => write!(f, "signal {number}"),
            },
        }
    }
}

/// A program to start, with its environment and limits.
#[derive(Debug, Default)]
pub struct Spawn {
    /// The absolute path of the program, followed by the arguments.
    pub argv: Vec<OsString>,
    /// The whole environment. Nothing is inherited.
    pub env: Vec<(OsString, OsString)>,
    /// The `cgroup.procs` file of the process's cgroup.
    pub cgroup_procs: Option<PathBuf>,
    /// The destination of standard output and standard error. With `None`, both go to /dev/null.
    pub output: Option<OwnedFd>,
    /// The capabilities to keep, as the kernel's bit mask; `None` keeps all. A mask also enables no_new_privs and
    /// a seccomp filter against tracing, namespaces, BPF and the like.
    pub capabilities: Option<u64>,
    /// The out-of-memory score adjustment. Ignored without CAP_SYS_RESOURCE.
    pub oom_score_adj: i32,
    /// The soft and hard limit of open files. Ignored if the kernel rejects it.
    pub open_files: Option<(u64, u64)>,
}

/// A child process with its pidfd, which becomes readable when the process exits.
#[derive(Debug)]
pub struct Child {
    pub pid: i32,
    pidfd: PidFd,
}

impl AsFd for Child {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }
}

impl Child {
    /// Reaps the child if it has exited, and returns its exit status.
    ///
    /// # Errors
    /// ECHILD from waitid(2) if the child has been reaped already, for example by an earlier call.
    pub fn try_wait(&self) -> Result<Option<Exit>> {
        wait_one(libc::P_PIDFD, self.pidfd.0.as_raw_fd().cast_unsigned(), libc::WNOHANG)
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// EPERM if the child may not be signalled. A child that has already exited is not an error.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.pidfd.signal(signal)
    }
}

impl Spawn {
    /// Starts the process in a new session with default signal handling.
    ///
    /// # Errors
    /// The program cannot be executed (ENOENT, EACCES), the cgroup cannot be joined, or the confinement is refused. If
    /// the error is from opening the pidfd, the process has already started and keeps running.
    pub fn start(mut self) -> Result<Child> {
        let program = self.argv.first().cloned().unwrap_or_default();
        let subject = program.to_string_lossy().into_owned();
        let cgroup = match &self.cgroup_procs {
            Some(path) => Some(File::options().write(true).open(path).map_err(|e| Error::at("open", path, e))?),
            None => None,
        };
        let mut command = Command::new(&program);
        command.args(&self.argv[1..]).env_clear().envs(self.env.drain(..)).current_dir("/").stdin(Stdio::null());
        match self.output.take() {
            Some(fd) => {
                let second = fd.try_clone().map_err(|e| Error::new("dup", &subject, e))?;
                command.stdout(fd).stderr(second);
            }
            None => {
                command.stdout(Stdio::null()).stderr(Stdio::null());
            }
        }
        let files = self.open_files;
        let oom = self.oom_score_adj;
        let confinement = self.capabilities.map(|mask| (mask, seccomp::filter()));
        // SAFETY: between fork and exec, `prepare` only makes system calls with data and descriptors that were
        // prepared before. It takes no locks and does not allocate, except to return an error.
        unsafe {
            command.pre_exec(move || prepare(cgroup.as_ref(), confinement.as_ref(), files, oom));
        }
        let child = command.spawn().map_err(|e| Error::new("start", &subject, e))?;
        let pid = child.id().cast_signed();
        // The caller is the only one that reaps, so the pid cannot have been reused between the two calls.
        let pidfd = PidFd::open(pid)?;
        Ok(Child { pid, pidfd })
    }
}

/// Sets up the child between fork and exec. `confinement` is the capability mask with the seccomp program.
fn prepare(
    cgroup: Option<&File>,
    confinement: Option<&(u64, Vec<libc::sock_filter>)>,
    files: Option<(u64, u64)>,
    oom: i32,
) -> std::io::Result<()> {
    if let Some(mut procs) = cgroup {
        // The PID 0 stands for the process that writes.
        procs.write_all(b"0")?;
    }
    // SAFETY: setsid takes no arguments; sigprocmask and signal get valid pointers and numbers. PID 1 blocks signals
    // for its signalfd, and Rust ignores SIGPIPE; services must not inherit this.
    unsafe {
        libc::setsid();
        let mut empty: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut empty);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const empty, std::ptr::null_mut());
        libc::signal(libc::SIGPIPE, libc::SIG_DFL);
        if let Some((soft, hard)) = files {
            let limit = libc::rlimit { rlim_cur: soft, rlim_max: hard };
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
        }
    }
    if oom != 0 {
        write_oom_score(oom);
    }
    if let Some((mask, filter)) = confinement {
        cap::restrict_to(*mask)?;
        cap::no_new_privileges()?;
        seccomp::install(filter)?;
    }
    Ok(())
}

/// Makes the kernel kill the command's process when the thread that starts it ends (`PR_SET_PDEATHSIG`).
pub fn end_with_thread(command: &mut Command) {
    let parent = nix::unistd::getpid();
    let set_death_signal = move || -> std::io::Result<()> {
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        // If the parent exited before the call above, the signal would never come, so fail instead.
        if nix::unistd::getppid() == parent { Ok(()) } else { Err(nix::errno::Errno::ESRCH.into()) }
    };
    // SAFETY: between fork and exec, the closure only makes two system calls.
    unsafe {
        command.pre_exec(set_death_signal);
    }
}

/// Writes /proc/self/oom_score_adj without allocating.
fn write_oom_score(value: i32) {
    let mut digits = [0u8; 8];
    let mut cursor = std::io::Cursor::new(&mut digits[..]);
    if write!(cursor, "{value}").is_err() {
        return;
    }
    let length = usize::try_from(cursor.position()).unwrap_or(0);
    // SAFETY: the path is a NUL-terminated literal, the buffer holds `length` bytes, and the descriptor is closed here.
    unsafe {
        let fd = libc::open(c"/proc/self/oom_score_adj".as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
        if fd >= 0 {
            libc::write(fd, digits.as_ptr().cast(), length);
            libc::close(fd);
        }
    }
}

/// A pidfd. It refers to the same process even if the pid is reused.
#[derive(Debug)]
pub struct PidFd(OwnedFd);

impl AsFd for PidFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl PidFd {
    /// Opens the pidfd of a process by its pid.
    ///
    /// # Errors
    /// ESRCH from pidfd_open(2) if there is no such process. A process that has exited exists until it is reaped.
    pub fn open(pid: i32) -> Result<PidFd> {
        // SAFETY: pidfd_open takes a number and flags.
        let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
        let Ok(fd @ 0..) = i32::try_from(fd) else {
            return Err(Error::last("pidfd_open", pid.to_string()));
        };
        // SAFETY: the call has just returned this descriptor (close-on-exec by definition) and nobody else owns it.
        Ok(PidFd(unsafe { OwnedFd::from_raw_fd(fd) }))
    }

    /// Sends a signal (pidfd_send_signal(2)).
    ///
    /// # Errors
    /// EPERM if the process may not be signalled. A process that has already exited is not an error.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.signal_number(signal as i32)
    }

    /// Does the same as [`PidFd::signal`] for real-time signals, which have no name (signal(7)).
    ///
    /// # Errors
    /// EINVAL if the number is not a signal, or as for [`PidFd::signal`].
    pub fn signal_number(&self, number: i32) -> Result<()> {
        // SAFETY: the descriptor is open, the siginfo pointer may be null.
        let result = unsafe {
            libc::syscall(
                libc::SYS_pidfd_send_signal,
                self.0.as_raw_fd(),
                number,
                std::ptr::null::<libc::siginfo_t>(),
                0,
            )
        };
        let error = std::io::Error::last_os_error();
        if result == 0 || error.raw_os_error() == Some(libc::ESRCH) {
            return Ok(());
        }
        Err(Error::new("pidfd_send_signal", number.to_string(), error))
    }
}

/// Wraps waitid(2). Returns `None` if `flags` has WNOHANG and no such child has exited.
fn wait_one(kind: libc::idtype_t, id: libc::id_t, flags: i32) -> Result<Option<Exit>> {
    // SAFETY: siginfo_t is plain data for which zeroes are valid; waitid fills it.
    let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
    // SAFETY: `info` outlives the call.
    if unsafe { libc::waitid(kind, id, &raw mut info, libc::WEXITED | flags) } != 0 {
        return Err(Error::last("waitid", id.to_string()));
    }
    // SAFETY: after waitid the fields of a SIGCHLD siginfo are valid; a pid of 0 means that no child has exited.
    let (pid, status) = unsafe { (info.si_pid(), info.si_status()) };
    if pid == 0 {
        return Ok(None);
    }
    Ok(Some(if info.si_code == libc::CLD_EXITED { Exit::Code(status) } else { Exit::Signal(status) }))
}

/// Reaps exited children that nobody supervises, such as the orphans that PID 1 inherits, and returns their number.
/// Children for which `supervised` is true are left to the owners of their pidfds.
pub fn reap_orphans(supervised: impl Fn(i32) -> bool) -> usize {
    let mut count = 0;
    loop {
        // Look at an exited child without reaping it (WNOWAIT), because the child may be supervised.
        // SAFETY: as in `wait_one`.
        let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
        // SAFETY: `info` outlives the call.
        if unsafe { libc::waitid(libc::P_ALL, 0, &raw mut info, libc::WEXITED | libc::WNOHANG | libc::WNOWAIT) } != 0 {
            return count;
        }
        // SAFETY: as in `wait_one`.
        let pid = unsafe { info.si_pid() };
        // The kernel keeps returning the same child until that child is reaped, so a supervised child cannot be
        // skipped. The caller reaps it by pidfd in its next iteration, and then calls this function again.
        if pid == 0 || supervised(pid) {
            return count;
        }
        if wait_one(libc::P_PID, pid.cast_unsigned(), libc::WNOHANG).is_err() {
            return count;
        }
        count += 1;
    }
}

/// Tells whether this process has children, running or exited. All processes descend from PID 1, so in PID 1 this
/// tells whether any other process is left.
pub fn has_children() -> bool {
    // waitid(2) fails with ECHILD if there are no children.
    wait_one(libc::P_ALL, 0, libc::WNOHANG | libc::WNOWAIT).is_ok()
}

/// Creates a pipe for the output of a child: the reading end, which does not block, and the writing end for [`Spawn`].
///
/// # Errors
/// EMFILE or ENFILE if the process or the system is out of descriptors.
pub fn output_pipe() -> Result<(OwnedFd, OwnedFd)> {
    use nix::fcntl::{FcntlArg, OFlag, fcntl};
    let (read, write) = nix::unistd::pipe2(OFlag::O_CLOEXEC).map_err(|e| Error::new("pipe", "output", e))?;
    fcntl(&read, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).map_err(|e| Error::new("fcntl", "output pipe", e))?;
    Ok((read, write))
}

/// Reads the available output. Returns `None` if there is none at the moment, and 0 at the end of the output.
///
/// # Errors
/// Those of read(2), such as EBADF for the writing end. EAGAIN and EINTR give `None` instead.
pub fn read_available(fd: &OwnedFd, buffer: &mut [u8]) -> Result<Option<usize>> {
    match nix::unistd::read(fd, buffer) {
        Ok(n) => Ok(Some(n)),
        Err(nix::errno::Errno::EAGAIN | nix::errno::Errno::EINTR) => Ok(None),
        Err(errno) => Err(Error::new("read", "output pipe", errno)),
    }
}

/// Runs a program and waits for it. Returns its exit status and output. For the few tools that run at boot, such as
/// mkfs and fsck.
///
/// # Errors
/// The program cannot be started or its output read, or another thread has reaped it (ECHILD). An exit code other than
/// 0 or a death by signal is not an error.
pub fn run_tool(argv: &[&str]) -> Result<(Exit, String)> {
    let subject = argv.first().copied().unwrap_or_default();
    let (read, write) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC).map_err(|e| Error::new("pipe", subject, e))?;
    let spawn = Spawn {
        argv: argv.iter().map(OsString::from).collect(),
        env: vec![("PATH".into(), "/usr/sbin:/usr/bin:/sbin:/bin".into())],
        output: Some(write),
        ..Spawn::default()
    };
    let child = spawn.start()?;
    let mut output = Vec::new();
    File::from(read).read_to_end(&mut output).map_err(|e| Error::new("read", subject, e))?;
    // Without WNOHANG the call blocks until there is an exit status, so the fallback code is never used.
    let exit = wait_one(libc::P_PIDFD, child.pidfd.0.as_raw_fd().cast_unsigned(), 0)?.unwrap_or(Exit::Code(-1));
    Ok((exit, String::from_utf8_lossy(&output).into_owned()))
}

/// Ends the process without its exit handlers, which may wait for other threads, as RocksDB's do.
pub fn exit_immediately(code: i32) -> ! {
    // SAFETY: _exit(2) has no preconditions.
    unsafe { libc::_exit(code) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

    fn wait(child: &Child) -> Exit {
        poll(&mut [PollFd::new(child.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE).unwrap();
        child.try_wait().unwrap().unwrap()
    }

    fn start(argv: &[&str]) -> Child {
        Spawn { argv: argv.iter().map(OsString::from).collect(), ..Spawn::default() }.start().unwrap()
    }

    #[test]
    fn pidfd_signals_exit() {
        assert_eq!(wait(&start(&["/bin/sh", "-c", "exit 7"])), Exit::Code(7));
        let sleeper = start(&["/bin/sleep", "1000"]);
        assert_eq!(sleeper.try_wait().unwrap(), None);
        sleeper.signal(Signal::SIGTERM).unwrap();
        assert_eq!(wait(&sleeper), Exit::Signal(15));
        assert_eq!(Exit::Signal(9).to_string(), "SIGKILL");
    }

    #[test]
    fn a_missing_program_is_an_error_that_names_it() {
        let error = Spawn { argv: vec!["/no/such".into()], ..Spawn::default() }.start().unwrap_err();
        assert!(error.is(nix::errno::Errno::ENOENT), "{error}");
        assert!(error.to_string().contains("/no/such"));
    }

    #[test]
    fn command_output_is_captured() {
        let (exit, text) = run_tool(&["/bin/sh", "-c", "echo out; echo err >&2; exit 3"]).unwrap();
        assert_eq!((exit, text.as_str()), (Exit::Code(3), "out\nerr\n"));
    }

    #[test]
    #[ignore = "needs root"]
    fn capabilities_are_dropped_in_the_child() {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root");
        let (read, write) = nix::unistd::pipe().unwrap();
        let child = Spawn {
            argv: ["/bin/grep", "CapEff", "/proc/self/status"].iter().map(OsString::from).collect(),
            output: Some(write),
            capabilities: Some(1 << 10), // CAP_NET_BIND_SERVICE
            ..Spawn::default()
        };
        let child = child.start().unwrap();
        let mut text = String::new();
        File::from(read).read_to_string(&mut text).unwrap();
        assert_eq!(wait(&child), Exit::Code(0));
        assert_eq!(text, "CapEff:\t0000000000000400\n");
    }
}
