//! The status view: printed by `cortenctl top`, live in a terminal, and on the machine's display.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::time::Instant;

use anyhow::{Result, ensure};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::pty::openpty;
use nix::sys::signal::{Signal, kill};
use nix::sys::termios::tcgetattr;
use nix::unistd::Pid;
use qemu::wait::Deadline;
use qemu::{Hardware, up};

use crate::context::{Context, TIMEOUT};
use crate::support::inspector;

const ASKS_FOR_SIZE: &str = "\x1b[6n";
/// Width of a virtual terminal in text mode, or without a graphics card.
const COLUMNS: usize = 80;

pub fn run(context: &Context) -> Result<()> {
    let frame = context.cortenctl(&["top"])?;
    ensure!(!frame.contains('\x1b') && frame.contains(" INFO "), "a frame with escapes or without a log:\n{frame}");
    shows_machine(context, &frame)?;
    in_terminal(context)
}

fn shows_machine(context: &Context, picture: &str) -> Result<()> {
    let title = format!("{} | control plane | running | Corten v{}+", context.node().name, env!("CARGO_PKG_VERSION"));
    let address = format!("Addresses  {}/", context.node().address);
    for part in [&title, &address, "Gateway    10.", "is disabled", "load ", "GB", "Running    machined "] {
        ensure!(picture.contains(part), "the status view lacks {part:?}:\n{picture}");
    }
    ensure!(!picture.contains("not mounted"), "the status view lacks DATA:\n{picture}");
    Ok(())
}

/// It follows the terminal's size, and restores the terminal when it quits.
fn in_terminal(context: &Context) -> Result<()> {
    let pty = openpty(None, None)?;
    let mut terminal = File::from(pty.master);
    let before = tcgetattr(&pty.slave)?;
    let mut command = qemu::kubectl::cortenctl(&context.cluster, &context.artifacts.cortenctl());
    let mut child = command.arg("top").stdin(pty.slave.try_clone()?).stdout(pty.slave.try_clone()?).spawn()?;
    let pid = Pid::from_raw(child.id().try_into()?);
    let mut session = || {
        expect(&mut terminal, &[ASKS_FOR_SIZE, "\x1b[24;1H\x1b[2Kup/down", "Memory"])?;
        ensure!(tcgetattr(&pty.slave)? != before, "the terminal is not in raw mode");
        kill(pid, Signal::SIGWINCH)?;
        expect(&mut terminal, &[ASKS_FOR_SIZE])?;
        terminal.write_all(b"\x1b[40;120R")?;
        expect(&mut terminal, &[&"-".repeat(120), "\x1b[40;1H\x1b[2Kup/down"])?;
        terminal.write_all(b"q")?;
        expect(&mut terminal, &["\x1b[?1049l"])
    };
    if let Err(error) = session() {
        child.kill()?;
        child.wait()?;
        return Err(error);
    }
    ensure!(child.wait()?.success(), "cortenctl top failed");
    ensure!(tcgetattr(&pty.slave)? == before, "the terminal's settings were not restored");
    Ok(())
}

/// Reads until all of the texts have appeared.
fn expect(terminal: &mut File, texts: &[&str]) -> Result<()> {
    let mut seen = String::new();
    let mut chunk = [0; 4096];
    let deadline = Deadline::after(TIMEOUT);
    while !texts.iter().all(|text| seen.contains(text)) {
        let left = PollTimeout::try_from(TIMEOUT.saturating_sub(deadline.elapsed()))?;
        let ready = poll(&mut [PollFd::new(terminal.as_fd(), PollFlags::POLLIN)], left)?;
        ensure!(ready > 0, "timed out waiting for {texts:?} after {seen:?}");
        let length = terminal.read(&mut chunk)?;
        seen.push_str(&String::from_utf8_lossy(&chunk[..length]));
    }
    Ok(())
}

/// Boots a machine whose kernel prints on the display too, as on a server.
pub fn on_display(context: &Context) -> Result<()> {
    context.on_machine("e2edisplay", &Hardware::default(), |machine| {
        let mut artifacts = machine.artifacts.clone();
        artifacts.image.board.kernel_arguments.insert(0, "console=tty0".to_owned());
        up::boot(&machine.cluster, &artifacts, Instant::now())?;
        machine.prepare()?;
        inspector::with_inspector(machine, || survives_kernel_messages(machine))?;
        ensure!(!machine.console().contains("Resolvers"), "the status view is on the serial console");
        run(machine)?;
        crate::report::report_memory(machine, "machined", "with the dashboard", 12.0)
    })
}

fn survives_kernel_messages(machine: &Context) -> Result<()> {
    machine.eventually("the status view on the display", || shows_machine(machine, &screen(machine)?))?;
    // More rows than the screen has.
    let flood = format!("<2>{}end of the flood\n", "flood\n".repeat(40));
    inspector::run(machine, &["write", "/proc/1/root/dev/kmsg", &flood])?;
    let screen = screen(machine)?;
    println!("{screen}");
    ensure!(screen.contains("end of the flood"), "the kernel's messages are not on the display");
    ensure!(screen.starts_with(&machine.node().name) && !screen.contains(" INFO "), "the picture is wrong");
    shows_machine(machine, &screen)
}

/// Reads the virtual terminal that is in front.
fn screen(machine: &Context) -> Result<String> {
    let cells = inspector::run(machine, &["cat", "/proc/1/root/dev/vcs"])?;
    let rows = cells.as_bytes().chunks(COLUMNS).map(|row| String::from_utf8_lossy(row).trim_end().to_owned());
    Ok(rows.collect::<Vec<_>>().join("\n"))
}
