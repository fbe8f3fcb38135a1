//! Runs scripted shell sessions against a cluster.
//!
//! In a script, `$ COMMAND` must succeed and `! COMMAND` must fail; lines indented by two spaces continue the command.
//! `> TEXT` must appear in its stdout or stderr and `- TEXT` must not. All other lines are comments.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::support::stack::Stack;

/// A command of the session.
#[derive(Debug, Default, PartialEq, Eq)]
struct Step {
    command: String,
    fails: bool,
    expected: Vec<String>,
    forbidden: Vec<String>,
}

/// Runs a script as the cluster administrator in the stack's directory. `more` is added to PATH. Fails with the output
/// of the first command that does not behave as expected.
pub fn run(stack: &Stack, session: &str, more: Option<&Path>) -> Result<()> {
    // This writes the kubeconfig.
    stack.client()?;
    let own = std::env::var("PATH").unwrap_or_default();
    let programs = more.map_or_else(|| own.clone(), |more| format!("{}:{own}", more.display()));
    let variables = [("PATH", programs.into()), ("KUBECONFIG", stack.path("admin.conf"))];
    tokio::task::block_in_place(|| run_in(&stack.path(""), session, &variables))
}

/// Runs a script in any directory, with these variables in its environment.
pub fn run_in(folder: &Path, session: &str, variables: &[(&str, PathBuf)]) -> Result<()> {
    let steps = parse(session);
    println!("  {} commands", steps.len());
    steps.iter().try_for_each(|step| run_step(step, folder, variables))
}

fn run_step(step: &Step, folder: &Path, variables: &[(&str, PathBuf)]) -> Result<()> {
    let output = Command::new("sh")
        .arg("-c")
        .arg(format!("{{ {}\n}} 2>&1", step.command))
        .current_dir(folder)
        // Clients keep their caches below HOME.
        .env("HOME", folder)
        .envs(qemu::kubectl::LAZY_GC)
        .envs(variables.iter().cloned())
        .output()
        .context("sh")?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let description = || format!("{}\n{}{}", step.command, stdout, String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success() != step.fails, "{}: {}", output.status, description());
    for part in &step.expected {
        ensure!(stdout.contains(part), "output lacks {part:?}: {}", description());
    }
    for part in &step.forbidden {
        ensure!(!stdout.contains(part), "output contains {part:?}: {}", description());
    }
    Ok(())
}

fn parse(text: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for line in text.lines() {
        let (mark, rest) = line.split_at_checked(2).unwrap_or((line, ""));
        let last = steps.last_mut();
        match (mark, last) {
            ("$ " | "! ", _) => {
                steps.push(Step { command: rest.to_owned(), fails: mark == "! ", ..Step::default() });
            }
            ("  ", Some(step)) => step.command.extend(["\n", rest]),
            ("> ", Some(step)) => step.expected.push(rest.to_owned()),
            ("- ", Some(step)) => step.forbidden.push(rest.to_owned()),
            _ => {}
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_script() {
        let text = "About it\n$ one <<E\n  a: b\n  E\n> yes\n- no\n\n! two\n";
        let one = Step {
            command: "one <<E\na: b\nE".into(),
            fails: false,
            expected: vec!["yes".into()],
            forbidden: vec!["no".into()],
        };
        assert_eq!(parse(text), [one, Step { command: "two".into(), fails: true, ..Step::default() }]);
    }
}
