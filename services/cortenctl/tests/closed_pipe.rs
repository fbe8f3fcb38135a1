//! cortenctl finishes its work and keeps its exit code if nobody reads its output, as with `2>&1 | head`.
#![allow(clippy::disallowed_methods, reason = "a test may block")]

use std::process::Command;

#[test]
fn a_closed_pipe_does_not_stop_a_command() {
    let directory = tempfile::tempdir().unwrap();
    // Each command needs the files that the one before it writes.
    for (arguments, code) in [
        ("gen secrets --cluster demo", 0),
        ("gen config demo https://192.0.2.10:6443 --with-secrets secrets.yaml", 0),
        ("validate -f controlplane.yaml", 0),
        ("validate -f worker.yaml", 0),
        ("validate -f missing.yaml", 1),
        ("no-such-command", 2),
        ("--help", 0),
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = Command::new(env!("CARGO_BIN_EXE_cortenctl"));
        command.args(arguments.split(' ')).current_dir(directory.path());
        let status = command.stdout(writer.try_clone().unwrap()).stderr(writer).status().unwrap();
        assert_eq!(status.code(), Some(code), "cortenctl {arguments}");
    }
}
