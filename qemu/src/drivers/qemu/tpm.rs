//! A machine's TPM 2.0, which swtpm emulates. Its state is a directory of the cluster, and outlasts power cycles.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::cluster::{Cluster, Node};
use crate::drivers::PidFile;
use crate::kubectl::output;

#[derive(Debug)]
pub(super) struct Tpm {
    state: PathBuf,
    socket: PathBuf,
    pid_file: PathBuf,
}

impl Tpm {
    pub fn of(cluster: &Cluster, node: &Node) -> Option<Tpm> {
        let [state, socket, pid_file] = ["tpm", "swtpm", "swtpm-pid"].map(|name| cluster.node_file(node, name));
        node.hardware.tpm.then_some(Tpm { state, socket, pid_file })
    }

    /// Returns the options that connect QEMU to the TPM through a device of this model.
    pub fn options(&self, model: &str) -> [(&'static str, String); 3] {
        [
            ("-chardev", format!("socket,id=swtpm,path={}", self.socket.display())),
            ("-tpmdev", "emulator,id=tpm,chardev=swtpm".to_owned()),
            ("-device", format!("{model},tpmdev=tpm")),
        ]
    }

    /// Starts swtpm, which runs until QEMU ends.
    pub fn power_on(&self) -> Result<()> {
        self.power_off()?;
        fs::create_dir_all(&self.state).with_context(|| self.state.display().to_string())?;
        let mut swtpm = Command::new("swtpm");
        swtpm.args(["socket", "--tpm2", "--daemon", "--terminate"]);
        swtpm.arg("--tpmstate").arg(format!("dir={}", self.state.display()));
        swtpm.arg("--ctrl").arg(format!("type=unixio,path={}", self.socket.display()));
        output(swtpm.arg("--pid").arg(format!("file={}", self.pid_file.display()))).map(drop)
    }

    pub fn power_off(&self) -> Result<()> {
        PidFile::new(self.pid_file.clone(), self.pid_file.display().to_string()).kill()
    }

    /// Gives the machine a TPM that has never been used.
    pub fn replace(&self) -> Result<()> {
        self.power_off()?;
        fs::remove_dir_all(&self.state).with_context(|| self.state.display().to_string())
    }
}
