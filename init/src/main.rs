//! PID 1. Boots the node, supervises its services, reaps orphans, and shuts down in order.
//!
//! Owns the boot sequence, supervision, service logs, the control socket and shutdown. Must never exit (the kernel
//! would panic), block on a service, link an async runtime, TLS or a serialization framework, or parse user input.
//! Start reading at [`boot`] and [`supervisor`]; this file is the event loop. The services are listed in
//! [`node_services`].
#![allow(clippy::disallowed_methods, reason = "PID 1 has no async runtime")]

mod boot;
mod bounded;
mod cmdline;
mod cni;
mod console;
mod control;
mod disks;
mod emulation;
mod freeze;
mod host_paths;
mod hostfiles;
mod logs;
mod modules;
mod mounts;
mod reserve;
mod root;
mod serial;
mod shutdown;
mod signals;
mod spawn;
mod step;
mod supervisor;
mod trial;
mod unmount;

use console::Console;
use control::Control;
use init_api::{Reply, Request, SERVICE_EVENTS, Target};
use linux::process::Child;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::Signal;
use node_services::SERVICES;
use shutdown::PowerAction;
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use supervisor::{Action, Event, Supervisor};

const VERSION: &str = concat!("init ", env!("CORTEN_VERSION"));
const MACHINED: &str = "machined";

/// Milliseconds since the kernel started.
fn now_ms() -> u64 {
    u64::try_from(linux::clock::since_boot().as_millis()).unwrap_or(u64::MAX)
}

fn main() -> std::process::ExitCode {
    linux::backtrace::log_on_panic(VERSION);
    if let Some(code) = modules::applet() {
        return code;
    }
    // Anywhere else, the boot would mount over the host's folders and set its kernel parameters.
    if std::process::id() != 1 {
        eprintln!("init: must run as process 1");
        return std::process::ExitCode::FAILURE;
    }
    if root::in_initramfs() {
        boot::from_initramfs();
    }
    // Must precede any thread: threads inherit the signal mask, which leaves the signalfd as the only way of delivery.
    let signals = signals::Signals::open();
    let state = boot::node();
    match Init::new(state, signals) {
        Ok(mut init) => init.run(),
        Err((mut console, error)) => console.line(&format!("cannot start the supervisor: {error}")),
    }
    // Supervision is impossible. Exiting PID 1 panics the kernel, which then reboots.
    std::process::ExitCode::FAILURE
}

/// A failure to set up the event loop.
#[derive(Debug, thiserror::Error)]
enum SetupError {
    #[error("signals: {0}")]
    Signals(nix::errno::Errno),
    #[error("control socket: {0}")]
    Control(std::io::Error),
    #[error(transparent)]
    LogPipe(#[from] linux::Error),
}

struct Init {
    state: boot::BootState,
    supervisor: Supervisor,
    children: BTreeMap<usize, Child>,
    logs: Vec<logs::Log>,
    service_events: logs::RotatingFile,
    control: Control,
    signals: signals::Signals,
    power_action: Option<PowerAction>,
    /// The requested target. It is applied after the reply, because starting services takes a while, and after the
    /// kernel modules that they need are loaded.
    pending: Option<Target>,
}

/// Identifies a descriptor in the poll set.
#[derive(Clone, Copy)]
enum Source {
    Signals,
    Listener,
    Modules,
    Hotplug,
    Client(usize),
    Child(usize),
    Log(usize),
}

impl Init {
    fn new(
        state: boot::BootState,
        signals: Result<signals::Signals, nix::errno::Errno>,
    ) -> Result<Init, (Console, SetupError)> {
        let open = || -> Result<_, SetupError> {
            let signals = signals.map_err(SetupError::Signals)?;
            let control = Control::listen(init_api::SOCKET).map_err(SetupError::Control)?;
            let dir = std::path::Path::new(mounts::SERVICE_LOGS);
            let logs: linux::Result<Vec<_>> = SERVICES.iter().map(|spec| logs::Log::new(dir, spec.name)).collect();
            Ok((signals, control, logs?))
        };
        match open() {
            Ok((signals, control, logs)) => {
                let supervisor = Supervisor::new(SERVICES);
                Ok(Init {
                    state,
                    supervisor,
                    children: BTreeMap::new(),
                    logs,
                    service_events: logs::RotatingFile::new(SERVICE_EVENTS.into()),
                    control,
                    signals,
                    power_action: None,
                    pending: None,
                })
            }
            Err(error) => Err((state.console, error)),
        }
    }

    fn run(&mut self) {
        self.state.console.line(VERSION);
        self.state.console.line("boot done, supervising");
        if !self.state.cmdline.in_namespace {
            // Ctrl-alt-delete becomes SIGINT to us instead of an immediate reset.
            let _ = nix::sys::reboot::set_cad_enabled(false);
        }
        self.handle(Event::Tick);
        let mut freeze_timer = freeze::Timer::default();
        loop {
            for source in self.wait() {
                self.serve(source);
            }
            if freeze_timer.has_expired(freeze::is_frozen(), now_ms()) {
                freeze::thaw(&mut self.state.console);
            }
            if self.state.loader.is_none()
                && let Some(target) = self.pending.take()
            {
                self.handle(Event::Target(target));
            }
            self.handle(Event::Tick);
            if let Some(power_action) = self.power_action
                && self.supervisor.all_stopped()
            {
                // Open log files would keep the data disk busy.
                self.logs.clear();
                shutdown::finish(power_action, &mut self.state);
            }
        }
    }

    /// Polls until a source is ready or the supervisor's next deadline passes.
    fn wait(&self) -> Vec<Source> {
        let mut sources = vec![(Source::Signals, self.signals.as_fd()), (Source::Listener, self.control.as_fd())];
        sources.extend(self.state.loader.iter().map(|loader| (Source::Modules, loader.as_fd())));
        sources.extend(self.state.hotplug.iter().map(|monitor| (Source::Hotplug, monitor.as_fd())));
        sources.extend(self.control.clients().map(|(id, fd)| (Source::Client(id), fd)));
        sources.extend(self.children.iter().map(|(row, child)| (Source::Child(*row), child.as_fd())));
        let mut deadline = self.supervisor.deadline();
        if freeze::is_frozen() {
            deadline = deadline.into_iter().chain([now_ms() + freeze::CHECK_INTERVAL_MS]).min();
        } else {
            sources.extend(self.logs.iter().enumerate().map(|(row, log)| (Source::Log(row), log.as_fd())));
        }
        let mut fds: Vec<PollFd> = sources.iter().map(|(_, fd)| PollFd::new(*fd, PollFlags::POLLIN)).collect();
        let timeout = match deadline {
            Some(at) => {
                PollTimeout::try_from(at.saturating_sub(now_ms()).saturating_add(1)).unwrap_or(PollTimeout::MAX)
            }
            None => PollTimeout::NONE,
        };
        if poll(&mut fds, timeout).is_err() {
            return Vec::new();
        }
        let ready = |fd: &PollFd| fd.revents().is_some_and(|events| !events.is_empty());
        sources.iter().zip(&fds).filter(|(_, fd)| ready(fd)).map(|((source, _), _)| *source).collect()
    }

    fn serve(&mut self, source: Source) {
        match source {
            Source::Signals => self.on_signals(),
            Source::Listener => self.control.accept(),
            Source::Modules => self.on_modules(),
            Source::Hotplug => self.on_hotplug(),
            Source::Client(id) => self.on_client(id),
            Source::Child(row) => self.on_child(row),
            Source::Log(row) => self.on_log(row),
        }
    }

    fn on_signals(&mut self) {
        for signal in self.signals.take() {
            match signal {
                Signal::SIGTERM | Signal::SIGPWR => drop(self.begin_shutdown(PowerAction::PowerOff)),
                // Sent by the kernel on ctrl-alt-delete.
                Signal::SIGINT => drop(self.begin_shutdown(PowerAction::Reboot)),
                _ => {}
            }
        }
        self.reap();
    }

    fn on_modules(&mut self) {
        let Some(loader) = self.state.loader.take() else { return };
        let outcome = loader.finish();
        self.state.record("modules", outcome);
    }

    fn on_hotplug(&mut self) {
        self.state.hotplug = self.state.hotplug.take().and_then(|monitor| monitor.relay(&mut self.state.console));
    }

    fn reap(&self) {
        let supervised: Vec<i32> = self.children.values().map(|child| child.pid).collect();
        linux::process::reap_orphans(|pid| supervised.contains(&pid));
    }

    fn on_child(&mut self, row: usize) {
        let Some(child) = self.children.get(&row) else { return };
        let status = match child.try_wait() {
            Ok(None) => return,
            Ok(Some(exit)) => exit.to_string(),
            // The pidfd is readable, so the process has exited even though its status is lost.
            Err(error) => error.to_string(),
        };
        self.children.remove(&row);
        if SERVICES[row].name == MACHINED {
            freeze::thaw(&mut self.state.console);
        }
        self.on_log(row);
        self.handle(Event::Exited(row, status));
        // This child may have hidden exited orphans from waitid.
        self.reap();
    }

    fn on_log(&mut self, row: usize) {
        if freeze::is_frozen() {
            return;
        }
        let all = self.state.cmdline.echo_all;
        let spec = &SERVICES[row];
        // machined reports on the whole node, so its important lines also go to the console.
        let is_machined = spec.name == MACHINED;
        let lines = self.logs[row].pump(|line| all || (is_machined && logs::is_important(line)));
        for line in lines {
            self.state.console.echo(spec.name, &line);
        }
    }

    fn on_client(&mut self, id: usize) {
        while let Some(request) = self.control.next_request(id) {
            let reply = self.handle_request(request);
            self.control.reply(id, &reply);
        }
    }

    fn handle_request(&mut self, request: Request) -> Reply {
        let event = match request {
            Request::ServiceList => return Reply::Services(self.supervisor.list()),
            Request::BootReport => return Reply::Boot(self.state.stages.clone()),
            Request::MountData => return self.mount_data(),
            Request::Reboot => return self.begin_shutdown(PowerAction::Reboot),
            Request::Shutdown => return self.begin_shutdown(PowerAction::PowerOff),
            Request::Reset => return self.begin_shutdown(PowerAction::Reset),
            Request::SetTarget(target) => match self.state.storage.missing() {
                Some(reason) if target != Target::Maintenance => {
                    return Reply::Rejected(format!(
                        "only maintenance mode is available without a data disk: {reason}"
                    ));
                }
                _ => {
                    self.state.console.line(&format!("target is {target:?}"));
                    self.pending = Some(target);
                    return Reply::Done;
                }
            },
            Request::ServiceStart(name) => row_of(&name).map(Event::Start),
            Request::ServiceStop(name) => row_of(&name).map(Event::Stop),
            Request::ServiceRestart(name) => row_of(&name).map(Event::Restart),
            Request::ServiceGrace(name, ms) => row_of(&name).map(|row| Event::Grace(row, ms)),
        };
        match event {
            Ok(event) => {
                self.handle(event);
                Reply::Done
            }
            Err(rejection) => rejection,
        }
    }

    fn mount_data(&mut self) -> Reply {
        if self.state.storage.missing().is_some() {
            self.state.mount_late();
            self.logs.iter_mut().for_each(logs::Log::follow_mount);
        }
        self.state.storage.missing().map_or(Reply::Done, |reason| Reply::Rejected(reason.to_owned()))
    }

    fn begin_shutdown(&mut self, power_action: PowerAction) -> Reply {
        if self.power_action.is_none() {
            self.state.console.line(&format!("{power_action}: stopping services"));
            self.power_action = Some(power_action);
            if let Err(error) = std::fs::write(init_api::ENDING, format!("{power_action}\n")) {
                self.state.console.line(&format!("{}: {error}", init_api::ENDING));
            }
            self.handle(Event::StopAll);
        }
        Reply::Done
    }

    /// Feeds an event to the supervisor and performs the resulting actions, including those of follow-up events.
    fn handle(&mut self, event: Event) {
        self.supervisor.enable(spawn::is_enabled);
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            for action in self.supervisor.step(event, now_ms()) {
                match action {
                    Action::Spawn(row) => events.push(self.spawn(row)),
                    Action::Terminate(row) => self.signal(row, Signal::SIGTERM),
                    Action::Kill(row) => self.signal(row, Signal::SIGKILL),
                    Action::Log(row, text) => self.report(row, &text),
                }
            }
        }
    }

    fn report(&mut self, row: usize, text: &str) {
        let line = format!("{} {text}", SERVICES[row].name);
        self.state.console.line(&line);
        self.service_events.append(format!("{} {line}\n", now_ms()).as_bytes());
    }

    fn spawn(&mut self, row: usize) -> Event {
        let spec = &SERVICES[row];
        let output = match self.logs[row].writer() {
            Ok(output) => output,
            Err(e) => return Event::NotStarted { row, reason: format!("output pipe: {e}"), permanent: false },
        };
        match spawn::start(spec, &self.state.cmdline, output) {
            Ok(child) => {
                let pid = child.pid;
                self.report(row, &format!("started as process {pid}"));
                self.children.insert(row, child);
                Event::Started(row, pid)
            }
            Err(failure) => Event::NotStarted { row, permanent: failure.is_permanent(), reason: failure.to_string() },
        }
    }

    fn signal(&mut self, row: usize, signal: Signal) {
        let Some(child) = self.children.get(&row) else { return };
        if let Err(e) = child.signal(signal) {
            self.state.console.line(&format!("{}: {e}", SERVICES[row].name));
        }
    }
}

fn row_of(name: &str) -> Result<usize, Reply> {
    node_services::position(SERVICES, name).ok_or_else(|| Reply::Rejected(format!("unknown service {name:?}")))
}
