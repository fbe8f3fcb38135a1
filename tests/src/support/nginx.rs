//! Debian's nginx as one process with a folder of its own.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};
use tempfile::TempDir;

/// A running nginx, which is killed when it is dropped.
pub struct Nginx {
    pub process: Child,
    _folder: TempDir,
}

impl Nginx {
    /// Starts it in a network namespace, with `http` as the content of that block. It does not listen at once.
    pub fn start(namespace: Option<&Path>, http: &str) -> Result<Nginx> {
        let folder = tempfile::tempdir()?;
        let temporary =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {kind};"));
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; error_log stderr crit; events {{ worker_connections 1024; }}
            http {{ access_log off; {}\n{http}\n}}",
            temporary.concat()
        );
        std::fs::write(folder.path().join("nginx.conf"), config)?;
        let mut command = Command::new(super::packages::debian("nginx")?.join("usr/sbin/nginx"));
        command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(folder.path()).stdin(Stdio::null());
        let process = match namespace {
            Some(namespace) => linux::netns::run_in(namespace, || command.spawn())?,
            None => command.spawn(),
        };
        Ok(Nginx { process: process.context("start nginx")?, _folder: folder })
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
