//! The interactive form of `cortenctl top`. It polls all machines, and redraws their summary on the terminal's
//! alternate screen until the user quits.

use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::time::Duration;

use machine_api::dashboard::{self, Entry, Size};
use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::Source;
use super::input::{Decoder, Input};

/// The time between two polls of a machine. Polling is needed, because no event reports changes of load and memory.
const INTERVAL: Duration = Duration::from_secs(2);
/// Switches to the alternate screen, hides the cursor and clears the screen.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[2J";
/// Shows the cursor and returns to the normal screen.
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
const CLEAR: &str = "\x1b[2J";
/// Asks for the terminal's size, by moving the cursor to the bottom right corner and requesting its position. Unlike an
/// ioctl, this also works over a serial line. The answer arrives on standard input as [`Input::Size`].
const ASK_SIZE: &str = "\x1b[9999;9999H\x1b[6n";
const HELP: &str = "up/down: select a machine   q: quit";

pub(super) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

pub(super) async fn run(sources: Vec<Source>) -> anyhow::Result<()> {
    let mut resized = signal(SignalKind::window_change())?;
    let mut terminated = signal(SignalKind::terminate())?;
    let mut interrupted = signal(SignalKind::interrupt())?;
    let waiting = |source: &Source| Entry {
        address: source.credentials.display_name(&source.address).to_owned(),
        summary: None,
        error: "connecting".into(),
    };
    let mut entries: Vec<Entry> = sources.iter().map(waiting).collect();
    let (_polling, mut answers) = poll(sources);
    let _raw = RawMode::enter()?;
    let mut inputs = read_input();
    let mut size = Size { columns: 80, rows: 24 };
    let mut selected = 0;
    let mut shown = Vec::new();
    write(ASK_SIZE)?;
    loop {
        let lines = frame(&entries, selected, size);
        write(&dashboard::update(&shown, &lines).concat())?;
        shown = lines;
        tokio::select! {
            Some((index, entry)) = answers.recv() => {
                entries[index] = entry;
                // Rendering goes over all machines, so apply the queued answers before the next frame.
                while let Ok((index, entry)) = answers.try_recv() {
                    entries[index] = entry;
                }
            }
            _ = resized.recv() => write(ASK_SIZE)?,
            _ = terminated.recv() => return Ok(()),
            _ = interrupted.recv() => return Ok(()),
            input = inputs.recv() => match input {
                None | Some(Input::Quit) => return Ok(()),
                Some(Input::Up) => selected = selected.saturating_sub(1),
                Some(Input::Down) => selected = (selected + 1).min(entries.len().saturating_sub(1)),
                Some(Input::Size(new)) => {
                    write(CLEAR)?;
                    size = new;
                    shown.clear();
                }
            },
        }
    }
}

/// Renders the screen. The last row is the help text, and the list of machines gets a third of the other rows.
fn frame(entries: &[Entry], selected: usize, size: Size) -> Vec<String> {
    let rows = size.rows.saturating_sub(1);
    let mut lines = dashboard::cluster(entries, selected, (rows / 3).max(1), Size { rows, ..size });
    lines.resize(rows, String::new());
    lines.push(HELP.chars().take(size.columns).collect());
    lines
}

/// Asks each machine in a task of its own, so that an unresponsive machine does not delay the others. Dropping the
/// returned set ends the tasks.
fn poll(sources: Vec<Source>) -> (JoinSet<()>, mpsc::Receiver<(usize, Entry)>) {
    let mut tasks = JoinSet::new();
    let (sender, receiver) = mpsc::channel(sources.len().max(1));
    for (index, mut source) in sources.into_iter().enumerate() {
        let sender = sender.clone();
        tasks.spawn(async move {
            while sender.send((index, source.fetch().await)).await.is_ok() {
                tokio::time::sleep(INTERVAL).await;
            }
        });
    }
    (tasks, receiver)
}

/// Reads standard input on a plain thread. With tokio's `stdin`, a pending read would keep the program from exiting.
fn read_input() -> mpsc::Receiver<Input> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut decoder = Decoder::default();
        for byte in io::stdin().lock().bytes().map_while(Result::ok) {
            if let Some(input) = decoder.push(byte)
                && sender.blocking_send(input).is_err()
            {
                break;
            }
        }
    });
    receiver
}

fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush())
}

/// Restores the terminal's settings and screen when it is dropped, including after an error or a panic.
struct RawMode(Termios);

impl RawMode {
    fn enter() -> io::Result<Self> {
        let saved = Self(tcgetattr(io::stdin())?);
        let mut raw = saved.0.clone();
        cfmakeraw(&mut raw);
        tcsetattr(io::stdin(), SetArg::TCSANOW, &raw)?;
        write(ENTER)?;
        Ok(saved)
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // These fail only if the terminal is gone.
        let _ = write(LEAVE);
        let _ = tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &self.0);
    }
}
