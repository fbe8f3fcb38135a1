//! Console output, stamped with the milliseconds since boot. PID 1's own lines also go to the kernel log, so that
//! `dmesg` shows them.

use linux::kmsg::{Kmsg, Level};
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;

/// The console and the kernel log. Either may be missing; the namespace driver has no kernel log.
pub struct Console {
    screens: Vec<File>,
    kmsg: Option<Kmsg>,
}

impl Console {
    /// Opens both outputs. Under the namespace driver, the console is standard output.
    pub fn open(in_namespace: bool) -> Console {
        if in_namespace {
            // Duplicate the descriptor, because /dev/stdout does not exist yet.
            let screen = std::io::stdout().as_fd().try_clone_to_owned().ok().map(File::from);
            return Console { screens: screen.into_iter().collect(), kmsg: None };
        }
        // /dev/console is only the last of the kernel's consoles, and a server has both a display and a serial line.
        let active = std::fs::read_to_string("/sys/class/tty/console/active").unwrap_or_default();
        let others = active.split_ascii_whitespace().rev().skip(1).map(|name| open(name, libc::O_NONBLOCK));
        Console { screens: others.chain([open("console", 0)]).flatten().collect(), kmsg: Kmsg::open().ok() }
    }

    /// Writes a line to the console and the kernel log.
    pub fn line(&mut self, text: &str) {
        // The kernel does not print this level, so the line appears on the console only once.
        if let Some(kmsg) = &mut self.kmsg {
            kmsg.line(Level::Info, "init", text);
        }
        self.screen("init", text);
    }

    /// Writes a line of service output to the console only; the service's log file already has it.
    pub fn echo(&mut self, service: &str, text: &str) {
        self.screen(service, text);
    }

    fn screen(&mut self, tag: &str, text: &str) {
        for screen in &mut self.screens {
            // There is nowhere to report a console write error.
            let _ = screen.write_all(format!("[{:>7} ms] {tag}: {text}\r\n", crate::now_ms()).as_bytes());
        }
    }
}

fn open(device: &str, flags: i32) -> Option<File> {
    // O_NOCTTY keeps key presses on a serial line from signalling PID 1.
    OpenOptions::new().write(true).custom_flags(libc::O_NOCTTY | flags).open(format!("/dev/{device}")).ok()
}
