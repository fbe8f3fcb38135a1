//! A reader of the guide: a shell that keeps its directory and variables, on a host with a network of its own.

use std::fs;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};
use nix::sched::{CloneFlags, unshare};
use qemu::{Node, forward};

use super::page;

/// Seconds that one section may take, since the page's loops wait forever.
const SECTION_TIMEOUT: &str = "1800";

pub struct Reader {
    page: String,
    /// A script that restores the shell.
    state: PathBuf,
}

impl Reader {
    /// Replaces each example in the page, and fails if the page no longer has it.
    pub fn new(folder: &Path, substitutions: &[(&str, &str)]) -> Result<Self> {
        let mut page = super::read_page()?;
        for (example, replacement) in substitutions {
            ensure!(page.contains(example), "{} no longer says {example}", super::PAGE);
            page = page.replace(example, replacement);
        }
        let state = folder.join("shell");
        fs::write(&state, "")?;
        Ok(Reader { page, state })
    }

    /// Returns the commands below a heading.
    pub fn commands(&self, heading: &str) -> Result<String> {
        let found = page::sections(&self.page).into_iter().find(|(found, _)| *found == heading);
        Ok(found.with_context(|| format!("{} has no commands below {heading:?}", super::PAGE))?.1)
    }

    /// Runs a script and stops at its first failure. The first one starts in the root of the repository.
    pub fn shell(&self, script: &str) -> Result<()> {
        let state = self.state.display();
        let save = format!("{{ export -p; printf 'cd %q\\n' \"$PWD\"; }} > '{state}'");
        let script = format!("exec 2>&1; . '{state}'; set -eux -o pipefail\n{script}\nset +x; {save}");
        let mut command = Command::new("timeout");
        for (name, _) in image::cargo().get_envs() {
            command.env_remove(name);
        }
        command
            .args([SECTION_TIMEOUT, "bash", "-c", &script])
            .current_dir(image::workspace_root())
            .stdin(Stdio::null());
        let status = command.env_remove("KUBECONFIG").env_remove("CORTENCONFIG").status().context("timeout")?;
        ensure!(status.success(), "the shell ended with {status}");
        Ok(())
    }
}

/// Runs `trial` in a network namespace that has only a loopback interface. There the page's fixed ports are free, and
/// machines with an unedited configuration cannot reach the internet.
pub fn isolated(trial: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    let inside = || {
        unshare(CloneFlags::CLONE_NEWNET).context("this scenario needs root for a network namespace")?;
        add_to_loopback(None)?;
        trial()
    };
    thread::scope(|scope| scope.spawn(inside).join()).map_err(|_| anyhow!("the scenario panicked"))?
}

/// Makes a node's APIs answer at its own address, as for a host on its network. Only for use in [`isolated`].
pub fn route_to(node: &Node) -> Result<()> {
    add_to_loopback(Some(node.address))?;
    for (forwarded, port) in node.forwarded_ports() {
        let listener = TcpListener::bind((node.address, port))?;
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if let Ok(server) = TcpStream::connect((Ipv4Addr::LOCALHOST, forwarded)) {
                    thread::spawn(move || forward::join(client, server));
                }
            }
        });
    }
    Ok(())
}

/// Sets the loopback interface up, with a further address if one is given.
fn add_to_loopback(address: Option<Ipv4Addr>) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let handle = netlink::Handle::new()?;
        let index = handle.link_by_name("lo").await?.context("no loopback interface")?.index;
        handle.set_up(index).await?;
        if let Some(address) = address {
            handle.add_address(index, std::net::IpAddr::V4(address).into()).await?;
        }
        Ok(())
    })
}
