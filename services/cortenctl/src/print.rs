//! Replaces the standard printing macros in this crate with ones that ignore write errors.
//!
//! The standard macros panic if the reader has closed the pipe, as in `cortenctl patch ... 2>&1 | head`. That would
//! abandon a change between two machines. Use these macros for messages, and [`crate::output`] for a command's result,
//! whose loss on a full disk must be an error.

macro_rules! println {
    ($($argument:tt)+) => {{
        $crate::print::write(std::io::stdout(), format_args!($($argument)+), "\n");
    }};
}

macro_rules! eprintln {
    ($($argument:tt)+) => {{
        $crate::print::write(std::io::stderr(), format_args!($($argument)+), "\n");
    }};
}

macro_rules! eprint {
    ($($argument:tt)+) => {{
        $crate::print::write(std::io::stderr(), format_args!($($argument)+), "");
    }};
}

pub(crate) fn write(mut stream: impl std::io::Write, text: std::fmt::Arguments<'_>, end: &str) {
    let _ = write!(stream, "{text}{end}");
}
