//! Tests which outcomes of a task end the process.
//!
//! A `lasting` task must run until shutdown. A `finite` task may return, but must not panic. An `isolated` task may
//! also panic. The name of a case is usually the kind of task, followed by what happens to the task.

#![expect(clippy::disallowed_methods, reason = "a test may block")]

use std::future::pending;
use std::process::{Command, ExitCode, Stdio};

use nix::sys::signal::Signal;

use super::*;
use crate::{Outcome, Shutdown};

/// The name of each case, and the error that its process must log before it fails. `None` means a successful exit.
const CASES: [(&str, Option<&str>); 10] = [
    ("lasting panics", Some(r#"task "a" panicked"#)),
    ("lasting returns", Some(r#"task "a" ended unexpectedly"#)),
    ("lasting fails", Some(r#"task "a" failed: no socket"#)),
    ("finite panics", Some(r#"task "a" panicked"#)),
    ("thread panics", Some(r#"task "a" panicked"#)),
    ("panic closes a channel", Some(r#"task "cause" panicked"#)),
    ("finite returns", None),
    ("isolated panics", None),
    ("lasting is aborted", None),
    ("lasting returns at shutdown", None),
];

async fn bug() {
    panic!("a bug");
}

async fn service(case: &str, shutdown: Shutdown) -> Outcome {
    match case {
        "lasting panics" => drop(tokio::spawn(lasting("a", bug())).await),
        "lasting returns" => tokio::spawn(lasting("a", async {})).await?,
        "lasting fails" => drop(tokio::spawn(lasting("a", async { Outcome::Err("no socket".into()) })).await),
        "finite panics" => drop(tokio::spawn(finite("a", bug())).await),
        "thread panics" => drop(std::thread::spawn(thread("a", |_| bug().now_or_never())).join()),
        "panic closes a channel" => {
            // The task "effect" returns because the task "cause" drops `open`. The log must still blame "cause".
            let (open, closed) = Shutdown::pair();
            tokio::spawn(lasting("cause", async move {
                drop(open);
                tokio::task::yield_now().await;
                bug().await;
            }));
            lasting("effect", closed.wait()).await;
        }
        "finite returns" => tokio::spawn(finite("a", async {})).await?,
        "isolated panics" => assert!(tokio::spawn(isolated(bug())).await.is_err()),
        "lasting is aborted" => {
            let task = tokio::spawn(lasting("a", pending::<()>()));
            task.abort();
            assert!(task.await.is_err());
        }
        "lasting returns at shutdown" => {
            nix::sys::signal::raise(Signal::SIGTERM)?;
            lasting("a", shutdown.wait()).await;
        }
        _ => panic!("unknown case"),
    }
    Ok(())
}

/// This test runs itself again in a child process for each case. The case's name is passed as an extra argument, which
/// the test harness takes for a filter that matches nothing.
#[test]
fn only_failures_end_the_process() {
    if let Some(case) = std::env::args().find(|argument| CASES.iter().any(|(case, _)| case == argument)) {
        // This is the child process.
        let threads = 1;
        assert_eq!(crate::main("test", threads, |shutdown| service(&case, shutdown)), ExitCode::SUCCESS);
        return;
    }
    for (case, error) in CASES {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["only_failures_end_the_process", case]).env_remove("RUST_LOG").env_remove("RUST_BACKTRACE");
        let output = command.stdin(Stdio::null()).output().unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        let expected_code = if error.is_some() { EXIT_CODE } else { 0 };
        assert_eq!(output.status.code(), Some(expected_code), "{case}: {log}");
        assert!(log.contains(error.unwrap_or_default()), "{case}: {log}");
    }
}
