//! `cargo up` and `cargo down` while a cluster is running.

use std::process::Command;

use anyhow::{Result, ensure};
use qemu::DriverName;
use qemu::kubectl::output;

use crate::context::Context;

pub fn run(context: &Context) -> Result<()> {
    let before = context.kubectl("get nodes -o name")?;
    let driver = if context.cluster.driver == DriverName::Qemu { "qemu" } else { "namespace" };
    let nodes = context.cluster.nodes.len().to_string();
    let output = run_program(context, &["up", "--name", &context.cluster.name, "--driver", driver, "--nodes", &nodes])?;
    for expected in [&context.node().name, "running", &context.cluster.kubeconfig().display().to_string()] {
        ensure!(output.contains(expected), "a second cargo up does not say {expected:?}: {output}");
    }
    ensure!(context.kubectl("get nodes -o name")? == before, "a second cargo up changed the cluster");
    let output = run_program(context, &["down", "--name", "nosuchcluster"])?;
    ensure!(output.contains("no cluster nosuchcluster"), "unexpected output of cargo down without a cluster: {output}");
    let output = match run_program(context, &["up", "--name", "Not_A_Name"]) {
        Ok(output) => output,
        Err(error) => format!("{error:#}"),
    };
    ensure!(output.contains("--name Not_A_Name"), "unexpected error for an invalid name: {output}");
    Ok(())
}

fn run_program(context: &Context, arguments: &[&str]) -> Result<String> {
    output(Command::new(context.artifacts.helper()).args(arguments))
}
