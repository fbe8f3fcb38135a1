//! Console output, stamped with the milliseconds since boot. PID 1's own lines also go to the kernel log, so that
//! `dmesg` shows them.

use linux::kmsg::{Kmsg, Level};
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::fd::AsFd;

/// The console and the kernel log. Either may be missing; the namespace driver has no kernel log.
pub struct Console {
    screen: Option<File>,
    kmsg: Option<Kmsg>,
}

impl Console {
    /// Opens both outputs. Under the namespace driver, the console is standard output.
    pub fn open(in_namespace: bool) -> Console {
        if in_namespace {
            // Duplicate the descriptor, because /dev/stdout does not exist yet.
            let screen = std::io::stdout().as_fd().try_clone_to_owned().ok().map(File::from);
            return Console { screen, kmsg: None };
        }
        // O_NOCTTY keeps key presses on a serial line from signalling PID 1.
        let screen = {
            use std::os::unix::fs::OpenOptionsExt;
            OpenOptions::new().write(true).custom_flags(libc::O_NOCTTY).open("/dev/console").ok()
        };
        Console { screen, kmsg: Kmsg::open().ok() }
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
        if let Some(screen) = &mut self.screen {
            // There is nowhere to report a console write error.
            let _ = screen.write_all(format!("[{:>7} ms] {tag}: {text}\r\n", crate::now_ms()).as_bytes());
        }
    }
}
