//! The boot sequence as a list of named steps. Each step prints one timestamped console line and is recorded in the
//! boot report.
//!
//! A failed step is fatal in the initramfs, since there is no root to run from: the kernel panics and reboots. After
//! that, failures are reported and the boot continues, so that the node can still be diagnosed.

use crate::cmdline::Cmdline;
use crate::console::Console;
use crate::disks::Storage;
use crate::step::{Error, Outcome};
use crate::{emulation, host_paths, hostfiles, modules, mounts, now_ms, reserve, root, trial};
use init_api::Stage;
use linux::process::Spawn;

struct Step {
    name: &'static str,
    /// True if the step also runs under the namespace driver, where the host provides kernel, modules and disks.
    in_namespace: bool,
    run: fn(&mut BootState) -> Outcome,
}

const fn everywhere(name: &'static str, run: fn(&mut BootState) -> Outcome) -> Step {
    Step { name, in_namespace: true, run }
}

const fn machine_only(name: &'static str, run: fn(&mut BootState) -> Outcome) -> Step {
    Step { name, in_namespace: false, run }
}

/// Steps up to mounting the root file system.
const INITRAMFS: &[Step] = &[
    machine_only("early modules", |_| modules::load("initramfs")),
    machine_only("root filesystem", |state| root::mount_image(state.cmdline.verity.as_deref())),
];

/// Steps between entering the root file system and starting supervision.
const NODE: &[Step] = &[
    everywhere("/etc", |_| host_paths::open_etc()),
    everywhere("filesystems", |state| mounts::node(state.cmdline.in_namespace)),
    machine_only("hotplug", BootState::start_hotplug),
    machine_only("module loader", BootState::start_module_loader),
    everywhere("kernel parameters", |state| Ok(hostfiles::kernel_parameters(state.cmdline.in_namespace))),
    everywhere("control groups", |state| mounts::cgroups(state.cmdline.in_namespace)),
    machine_only("drivers", BootState::wait_for_drivers),
    machine_only("data disk", |state| state.storage.mount(&state.cmdline)),
    machine_only("reserve", |_| reserve::keep()),
    everywhere("data directories", |_| mounts::data_dirs()),
    everywhere("host files", |_| hostfiles::write()),
];

/// Carries the initramfs's part of the boot report across the exec into the root file system.
const SAVED_STAGES: &str = "/run/init.stages";

/// State that the boot steps build up and hand to the event loop.
pub struct BootState {
    pub console: Console,
    pub cmdline: Cmdline,
    pub stages: Vec<Stage>,
    pub storage: Storage,
    /// The background module loader; `None` once it has finished.
    pub loader: Option<modules::Loader>,
    /// The process that loads device drivers; `None` if it is not running.
    pub hotplug: Option<modules::Monitor>,
}

/// Runs the initramfs steps, then executes init from the root file system.
pub fn from_initramfs() -> ! {
    let interfaces = mounts::kernel_interfaces();
    let cmdline = Cmdline::read();
    let mut state = BootState {
        console: Console::open(&cmdline),
        cmdline,
        stages: Vec::new(),
        storage: Storage::default(),
        loader: None,
        hotplug: None,
    };
    state.record("kernel interfaces", interfaces);
    state.tune_for_emulation("debugfs", emulation::write_debugfs);
    match trial::detect(&state.cmdline) {
        Ok(Some(length)) => state.record("trial", trial::begin(length)),
        Ok(None) => {}
        // A firmware without variables cannot have started a trial.
        Err(error) => state.console.line(&format!("EFI variables: {error}")),
    }
    for step in INITRAMFS {
        state.run_step(step);
    }
    let failed = state.stages.iter().any(|stage| !stage.ok);
    let error =
        if failed { "a step above failed".to_owned() } else { root::enter(|| save_stages(&state.stages)).to_string() };
    state.console.line(&format!("cannot switch to the root filesystem: {error}"));
    // The kernel panics when PID 1 exits, and its `panic=` argument makes it reboot.
    std::process::exit(1);
}

/// Runs the steps that follow the switch to the root file system.
pub fn node() -> BootState {
    let cmdline = Cmdline::read();
    let mut state = BootState {
        console: Console::open(&cmdline),
        cmdline,
        stages: load_saved_stages(),
        storage: Storage::default(),
        loader: None,
        hotplug: None,
    };
    for step in NODE {
        if step.in_namespace || !state.cmdline.in_namespace {
            state.run_step(step);
        }
    }
    state.tune_for_emulation("warm_up", emulation::warm_up);
    state
}

impl BootState {
    fn start_hotplug(&mut self) -> Outcome {
        self.hotplug = Some(modules::Monitor::start()?);
        Ok("started".to_owned())
    }

    fn wait_for_drivers(&mut self) -> Outcome {
        let monitor = self.hotplug.as_mut().ok_or_else(|| Error::Other("hotplug is not running".to_owned()))?;
        let settled = monitor.settle(&mut self.console);
        if let Some(outcome) = trial::arm_hardware() {
            self.record("hardware watchdog", outcome);
        }
        settled
    }

    fn start_module_loader(&mut self) -> Outcome {
        // XFS takes seconds to load on an emulated processor, so it gets a process of its own while the disks are being
        // found. Should that fail, the kernel asks for the module again when DATA is mounted.
        let _ = Spawn { argv: vec!["/usr/sbin/modprobe".into(), "xfs".into()], ..Spawn::default() }.start();
        self.loader = Some(modules::load_in_background()?);
        Ok("started".to_owned())
    }

    /// Repeats the steps that depend on the data disk, which machined has set up or which has appeared late.
    pub fn mount_late(&mut self) {
        let before = self.storage.missing().map(str::to_owned);
        let mounted = self.storage.mount(&self.cmdline);
        let reserved = self.storage.missing().is_none().then(reserve::keep);
        // Even a failed attempt may have replaced the tmpfs.
        let outcome = mounts::data_dirs().and_then(|_| hostfiles::write()).and(mounted);
        if self.storage.missing() != before.as_deref() {
            self.record("data disk", outcome);
        }
        if let Some(outcome) = reserved {
            self.record("reserve", outcome);
        }
    }

    /// Applies a list of the board on an emulated processor. It is not a stage, since a failure only costs time.
    fn tune_for_emulation(&mut self, list: &str, tune: fn(&str) -> Outcome) {
        if self.cmdline.is_emulated
            && let Ok(entries) = std::fs::read_to_string(format!("{}/{list}", emulation::LISTS))
        {
            let outcome = tune(&entries).unwrap_or_else(|error| error.to_string());
            self.console.line(&format!("emulated CPU: {outcome}"));
        }
    }

    fn run_step(&mut self, step: &Step) {
        let outcome = (step.run)(self);
        self.record(step.name, outcome);
    }

    /// Prints the result of a step and adds it to the boot report.
    pub fn record(&mut self, name: &str, outcome: Outcome) {
        let (ok, detail) = match outcome {
            Ok(detail) => (true, detail),
            Err(error) => (false, error.to_string()),
        };
        self.console.line(&format!("{name}: {}{detail}", if ok { "" } else { "FAILED: " }));
        self.stages.push(Stage { name: name.to_owned(), done_ms: now_ms(), detail, ok });
    }
}

fn save_stages(stages: &[Stage]) {
    let line =
        |s: &Stage| format!("{}\t{}\t{}\t{}\n", s.name, s.done_ms, u8::from(s.ok), s.detail.replace(['\t', '\n'], " "));
    // A failure only makes the boot report incomplete.
    let _ = std::fs::write(SAVED_STAGES, stages.iter().map(line).collect::<String>());
}

fn load_saved_stages() -> Vec<Stage> {
    let text = std::fs::read_to_string(SAVED_STAGES).unwrap_or_default();
    let _ = std::fs::remove_file(SAVED_STAGES);
    text.lines().filter_map(stage_from_line).collect()
}

fn stage_from_line(line: &str) -> Option<Stage> {
    let mut fields = line.splitn(4, '\t');
    Some(Stage {
        name: fields.next()?.to_owned(),
        done_ms: fields.next()?.parse().ok()?,
        ok: fields.next()? == "1",
        detail: fields.next()?.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_survives_switch_root() {
        let stage = stage_from_line("drivers\t812\t1\t12 modules").unwrap();
        assert_eq!(stage, Stage { name: "drivers".into(), done_ms: 812, detail: "12 modules".into(), ok: true });
        assert_eq!(stage_from_line("nonsense"), None);
    }
}
