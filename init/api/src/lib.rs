//! The control API of PID 1: request and reply types, their codec, and a blocking Unix socket client.
//!
//! Owns the wire format. Must never use a serialization framework or an async runtime (PID 1 links neither), or gain a
//! request that needs a parser. Start reading at [`Request`]; [`call`] is the client.

// cortenctl needs the types, also on Windows.
#[cfg(unix)]
mod client;
mod codec;
pub mod trial;

#[cfg(unix)]
pub use client::{Error, call, call_at};
pub use codec::{MAX_FRAME, Malformed, decode_reply, decode_request, encode_reply, encode_request};

/// Path of PID 1's control socket.
pub const SOCKET: &str = "/run/init.sock";

/// Log with one line per start and exit of a service: the milliseconds since boot, then the text.
pub const SERVICE_EVENTS: &str = "/run/service-events.log";

/// Marker file that exists once the machine is shutting down. Lets a service tell a shutdown from its own restart.
pub const ENDING: &str = "/run/corten/ending";

/// Exists while machined keeps the file systems frozen for a hypervisor. It lists their mount points in the order in
/// which they are frozen, each followed by a NUL byte.
pub const FROZEN: &str = "/run/corten/frozen";

/// Marker file that PID 1 leaves if it has thawed the file systems because machined has exited or the freeze timed out.
pub const THAWED_BY_INIT: &str = "/run/corten/thawed-by-init";

/// Holds the random ID that machined gives this boot. The kernel's boot ID would not change on a machine that shares
/// its host's kernel.
pub const BOOT_ID: &str = "/run/corten/boot";

/// Holds the [`BOOT_ID`] of the last boot whose shutdown has given up on a volume or a process. It is on the data disk,
/// since STATE is unmounted by then.
pub const INCOMPLETE_SHUTDOWN: &str = "/var/.incomplete-shutdown";

/// Marker file that asks the namespace driver to empty the node's data directory before the next boot.
pub const RESET: &str = "/var/.reset";

/// A run level, which selects the services to run. Each target includes the previous ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// Only the machine API.
    Maintenance,
    /// The services that run pods.
    Worker,
    /// The worker's services plus the control plane.
    ControlPlane,
}

/// A request to PID 1, which gets exactly one [`Reply`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// Run the services of this target and stop the others.
    SetTarget(Target),
    /// List all services with their states.
    ServiceList,
    /// Start a stopped or failed service.
    ServiceStart(String),
    /// Stop a service until it is started again.
    ServiceStop(String),
    /// Stop a service if it is running, then start it.
    ServiceRestart(String),
    /// Override a service's termination grace period, in milliseconds.
    ServiceGrace(String, u64),
    /// Stop everything in order and restart the machine.
    Reboot,
    /// Stop everything in order and power off.
    Shutdown,
    /// Stop everything in order and reboot with an empty data disk.
    Reset,
    /// List the stages of this boot with their completion times.
    BootReport,
    /// Mount STATE and DATA unless they are mounted. Rejected, with the reason, if that is impossible.
    MountData,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Done, or accepted: a service that was asked to stop may still be stopping.
    Done,
    /// Rejected, with a message for the administrator.
    Rejected(String),
    /// The reply to [`Request::ServiceList`].
    Services(Vec<Service>),
    /// The reply to [`Request::BootReport`].
    Boot(Vec<Stage>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    pub name: String,
    pub state: State,
    /// Number of automatic restarts.
    pub restarts: u32,
    /// The last exit status, such as `exit code 1` or `SIGKILL`. Empty if it has never exited.
    pub last_exit: String,
}

/// The lifecycle state of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    /// Not part of the current target, or waiting for a dependency.
    Waiting,
    Starting,
    Running {
        pid: u32,
        /// Start time in milliseconds since boot.
        since_ms: u64,
    },
    /// Signalled to stop, but still running.
    Stopping {
        pid: u32,
    },
    /// Exited unexpectedly and waiting to be restarted.
    Backoff {
        /// Restart time in milliseconds since boot.
        until_ms: u64,
    },
    /// Stopped by an administrator.
    Stopped,
    /// Failed permanently for the given reason. Only an explicit request starts it again.
    Failed(String),
}

impl State {
    /// Returns the name of the variant, for display.
    pub fn name(&self) -> &'static str {
        match self {
            State::Waiting => "Waiting",
            State::Starting => "Starting",
            State::Running { .. } => "Running",
            State::Stopping { .. } => "Stopping",
            State::Backoff { .. } => "Backoff",
            State::Stopped => "Stopped",
            State::Failed(_) => "Failed",
        }
    }
}

/// One step of the boot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    pub name: String,
    /// Completion time in milliseconds since boot.
    pub done_ms: u64,
    /// A summary of the result, or the error message.
    pub detail: String,
    /// False when the step failed.
    pub ok: bool,
}
