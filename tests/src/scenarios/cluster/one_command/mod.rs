//! `cortenctl cluster create` and `cluster add`, on machines that need no installation, and the progress of long work.
//! `session.txt` has the commands, which run on the machines' segment.

use std::fs::{self, File};
use std::path::PathBuf;
use std::thread;
use std::time::Instant;

use anyhow::{Result, anyhow};
use nix::sched::{CloneFlags, setns};
use qemu::drivers::namespace::segment;
use qemu::{Cluster, up};

use crate::api::shell;
use crate::context::Context;
use crate::scenarios::config::apply::contains;

/// The variables with the machines' addresses.
const MACHINES: [&str; 5] = ["A", "B", "C", "D", "E"];

pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2eblank", (MACHINES.len() as u8).into(), |machines| {
        let Context { cluster, artifacts } = machines;
        let start = Instant::now();
        let blank = Cluster { config_argument: Some(String::new()), ..cluster.clone() };
        up::power_on(&blank, artifacts, start)?;
        up::wait_for_maintenance(&blank, artifacts, start)?;
        let home = cluster.folder.join("home");
        fs::create_dir_all(&home)?;
        let programs = format!("{}:{}", artifacts.cortenctl().with_file_name("").display(), std::env::var("PATH")?);
        machines.eventually("the fingerprints on the consoles", || {
            let consoles: Vec<String> = cluster.nodes.iter().map(|node| machines.console_of(node)).collect();
            consoles.iter().try_for_each(|console| contains(console, "--fingerprint"))?;
            Ok(fs::write(home.join("consoles"), consoles.concat())?)
        })?;
        let mut variables: Vec<(&str, PathBuf)> = vec![
            ("PATH", programs.into()),
            ("KUBECONFIG", PathBuf::new()),
            ("CORTENCONFIG", home.join("demo/cortenctl.yaml")),
            ("ARCHIVE", artifacts.image.test_web.clone()),
        ];
        variables.extend(MACHINES.into_iter().zip(cluster.nodes.iter().map(|node| node.address.to_string().into())));
        let on_segment = || {
            setns(File::open(segment(cluster))?, CloneFlags::CLONE_NEWNET)?;
            shell::run_in(&home, include_str!("session.txt"), &variables)
        };
        thread::scope(|scope| scope.spawn(on_segment).join()).map_err(|_| anyhow!("the session panicked"))?
    })
}
