//! Backtraces of panics in programs without symbols.
//!
//! Symbols would make a program a third larger, and without them the standard library prints only `<unknown>` and
//! addresses that differ in each process. This module prints addresses relative to the ELF file instead, which
//! `addr2line` can resolve.
#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ffi::{c_int, c_void};
use std::io::Write as _;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The beginning of a line such as `backtrace of corten 0.2.0+1a2b3c4d: 0x1f3a 0x2b07`, innermost call first.
pub const PREFIX: &str = "backtrace of ";

const MAX_FRAMES: usize = 100;
/// The minimum time between two backtraces from one source location, since a client can repeat a request that panics.
const INTERVAL: Duration = Duration::from_secs(60);

/// Adds a backtrace to the message of a panic, on standard error. `program` is a name and version, without a colon.
pub fn log_on_panic(program: &'static str) {
    let print_message = std::panic::take_hook();
    let limiter = Mutex::new(RateLimiter::default());
    std::panic::set_hook(Box::new(move |panic| {
        // The lock also keeps the output of two panicking threads from interleaving.
        let mut limiter = limiter.lock().unwrap_or_else(PoisonError::into_inner);
        print_message(panic);
        if limiter.allows(panic.location().map(ToString::to_string).unwrap_or_default(), Instant::now()) {
            let calls: Vec<String> = calls().iter().map(|address| format!("{address:#x}")).collect();
            // `eprintln!` panics if it cannot write, which here would abort the process.
            let _ = std::io::stderr().write_all(format!("{PREFIX}{program}: {}\n", calls.join(" ")).as_bytes());
        }
    }));
}

/// The time of the last backtrace for each source location. The number of locations is fixed, so the map is bounded.
#[derive(Default)]
struct RateLimiter(BTreeMap<String, Instant>);

impl RateLimiter {
    fn allows(&mut self, location: String, now: Instant) -> bool {
        let is_due = self.0.get(&location).is_none_or(|last| now - *last >= INTERVAL);
        if is_due {
            self.0.insert(location, now);
        }
        is_due
    }
}

/// Returns the ELF addresses of the calls on this thread's stack, leaving out calls in shared libraries.
fn calls() -> Vec<usize> {
    let mut frames = [std::ptr::null_mut(); MAX_FRAMES];
    // SAFETY: the array has room for that many addresses.
    let count = unsafe { libc::backtrace(frames.as_mut_ptr(), MAX_FRAMES as c_int) };
    let program = program_range();
    // A return address lies after its call, so it may belong to the next line or even the next function. Subtracting 1
    // gives an address within the call instruction.
    let calls = frames.iter().take(count as usize).map(|frame| frame.addr().wrapping_sub(1));
    calls.filter(|call| program.contains(call)).map(|call| call - program.start).collect()
}

/// Returns the address range at which the program is loaded, from its base address to the end of its last segment.
fn program_range() -> Range<usize> {
    unsafe extern "C" fn first(object: *mut libc::dl_phdr_info, _: usize, range: *mut c_void) -> c_int {
        // SAFETY: the C library passes a valid object with that many segments, and the pointer that it was given below.
        unsafe {
            let segments = std::slice::from_raw_parts((*object).dlpi_phdr, (*object).dlpi_phnum.into());
            let size = segments.iter().map(|segment| segment.p_vaddr + segment.p_memsz).max().unwrap_or(0);
            let base = (*object).dlpi_addr as usize;
            *range.cast::<Range<usize>>() = base..base + size as usize;
        }
        // A nonzero result stops the iteration. The first object is the program itself (dl_iterate_phdr(3)).
        1
    }
    let mut range: Range<usize> = Range::default();
    // SAFETY: `range` outlives the call and has the type that `first` writes.
    unsafe { libc::dl_iterate_phdr(Some(first), (&raw mut range).cast()) };
    range
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[inline(never)]
    fn faulty_function() {
        panic!("a bug");
    }

    /// The panic hook is global, so this test runs itself again in a child process, which an extra argument marks.
    #[test]
    fn addr2line_names_the_function_that_panicked() {
        const CHILD: &str = "as the child";
        if std::env::args().any(|argument| argument == CHILD) {
            log_on_panic("test 1");
            for _ in 0..3 {
                assert!(std::thread::spawn(faulty_function).join().is_err());
            }
            return;
        }
        let program = std::env::current_exe().unwrap();
        let child = Command::new(&program).args(["--nocapture", "addr2line_names", CHILD]).output().unwrap();
        let log = String::from_utf8(child.stderr).unwrap();
        let traces: Vec<&str> = log.lines().filter_map(|line| line.strip_prefix("backtrace of test 1: ")).collect();
        // All three panics print their message, but the rate limit allows only one backtrace.
        assert_eq!((log.matches("a bug").count(), traces.len()), (3, 1), "{log}");
        let names = Command::new("addr2line").arg("-Cfe").arg(program).args(traces[0].split(' ')).output().unwrap();
        let names = String::from_utf8(names.stdout).unwrap();
        assert!(names.contains("tests::faulty_function"), "{names}");
    }

    #[test]
    fn each_location_gets_one_backtrace_a_minute() {
        let mut limiter = RateLimiter::default();
        let start = Instant::now();
        // Each row has the location of a panic, its time in seconds, and whether it gets a backtrace.
        for (location, second, want) in [("a", 0, true), ("b", 1, true), ("a", 59, false), ("a", 60, true)] {
            assert_eq!(limiter.allows(location.to_owned(), start + Duration::from_secs(second)), want, "{second}");
        }
    }
}
