//! Files with secrets that are taken for others.

use std::fs::{self, File};
use std::io::Write as _;

use anyhow::{Context as _, Result, ensure};
use nix::pty::openpty;

use super::lab::Lab;
use crate::scenarios::config::apply::contains;

/// The table's rotation has left `new-secrets.yaml` in the folder. Without `--yes`, a fault here harms no cluster.
pub fn of_rotation(lab: &Lab<'_>) -> Result<()> {
    let rotate = "--config $OTHER/cortenctl.yaml rotate-ca --until drop";
    lab.refuses(rotate, "for a rotation of cluster e2emistakes")?;
    lab.refuses(&format!("{rotate} --force"), "belongs to another cluster")?;
    let text = fs::read_to_string(lab.file("new-secrets.yaml"))?;
    fs::write(lab.file("namesake.yaml"), text.replace(&lab.context.cluster.name, &lab.other.cluster.name))?;
    lab.refuses(&format!("{rotate} --secrets namesake.yaml"), "does not start from this cluster's")?;
    fs::write(lab.file("unlabelled.yaml"), text.split_once('\n').context("no label")?.1)?;
    lab.refuses(&format!("{rotate} --secrets unlabelled.yaml"), "was not made for a rotation")?;
    contains(&lab.run(&format!("{rotate} --secrets unlabelled.yaml --force --dry-run"))?, "machine.ca.crt: changed")
}

pub fn generated(lab: &Lab<'_>) -> Result<()> {
    let generate = "gen config demo https://192.0.2.1:6443 -o demo --force";
    lab.refuses(&format!("{generate} --with-secrets new-secrets.yaml"), "keys of cluster e2emistakes")?;
    lab.run(&format!("{generate} --with-secrets unlabelled.yaml"))?;
    // The same keys again need no question.
    lab.run(&format!("{generate} --with-secrets unlabelled.yaml"))?;
    lab.refuses(generate, "overwrite the other keys in demo/controlplane.yaml")?;
    lab.refuses("gen secrets -o new-secrets.yaml --force", "overwrite the other keys")?;
    contains(&lab.run("gen upgrade-key")?, "holds a key that signs upgrades, from ")?;

    let read = || fs::read(lab.file("demo/controlplane.yaml"));
    let before = read()?;
    for (answer, agrees) in [("\n", false), ("no\n", false), ("y\n", true)] {
        let pty = openpty(None, None)?;
        let mut keyboard = File::from(pty.master);
        keyboard.write_all(answer.as_bytes())?;
        let output = lab.command(generate).stdin(pty.slave).output()?;
        contains(&String::from_utf8_lossy(&output.stderr), "Continue?")?;
        ensure!(output.status.success() == agrees && (read()? != before) == agrees, "after {answer:?}: {output:?}");
    }
    Ok(())
}
