//! `cargo up` as a new user meets it: from this checkout or from a release, and with several commands at once.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, TcpListener};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use image::assets;
use qemu::kubectl::output;
use qemu::{Cluster, DriverName, down};
use serde_json::Value;

use super::upgrade::server;
use crate::context::Context;
use crate::scenarios::config::apply::{contains, refused};

/// With the driver `qemu`, this is the README's command.
pub fn run(context: &Context) -> Result<()> {
    let release = crate::runner::options().from_release.as_deref();
    let flags = release.map_or_else(Vec::new, |source| vec!["--from-release", source]);
    with_cluster(context, "e2eup", &flags, |_| Ok(()))
}

/// Two clusters are built and started at the same time. Then all their machines are switched off and on at once.
/// Lastly, a start that has ended among the configuration files is repeated and interrupted again. Its node loses
/// power, and two commands at once resume it.
pub fn concurrently(context: &Context) -> Result<()> {
    in_parallel(&["e2eupa", "e2eupb"], |name| with_cluster(context, name, &["--nodes", "2"], power_cycle))?;
    let name = "e2eupa";
    let half_configured = Cluster::create(name, context.cluster.driver, 1)?;
    ["unfinished", "controlplane.yaml"].iter().try_for_each(|file| fs::write(half_configured.folder.join(file), ""))?;
    let mut interrupted = up(context, name).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(interrupted.stdout.take().context("no output")?).lines().map_while(Result::ok);
    let has_booted = lines.any(|line| line.contains("waiting for the machine API"));
    interrupted.kill()?;
    interrupted.wait()?;
    let cluster = Cluster::load(name)?.context("cargo up has made no cluster")?;
    Context { cluster, artifacts: context.artifacts.clone() }.run_and_remove(|context| {
        ensure!(has_booted, "cargo up has ended before its node was on");
        context.eventually("the node's first output", || contains(&context.console(), "init"))?;
        context.driver().power_off(&context.cluster, context.node())?;
        in_parallel(&[(); 2], |()| first_commands(&context.cluster, &output(&mut up(context, name))?))
    })
}

/// Publishes this build as a release on a web server, and boots that.
pub fn from_release(context: &Context) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let built = &context.artifacts.image;
    assets::write_board(built, &image::build_media(built)?, folder.path())?;
    fs::copy(context.artifacts.cortenctl(), folder.path().join(assets::cortenctl(arch::NATIVE)))?;
    assets::write_checksums(folder.path())?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let url = format!("http://{}/download", listener.local_addr()?);
    server::directory(listener, folder.path().to_owned());

    with_cluster(context, "e2euprelease", &["--from-release", &url], |context| {
        let cache = context.cluster.release.as_ref().context("the cluster does not remember its release")?;
        let cortenctl = fs::read_link(context.cluster.folder.join("bin/cortenctl"))?;
        ensure!(cortenctl.starts_with(cache), "{} is not the release's cortenctl", cortenctl.display());
        // The flags of a second call must not be ignored.
        let again = |flags: &[&str]| output(up(context, &context.cluster.name).args(flags));
        contains(&again(&["--from-release", &url])?, "is already running")?;
        refused(again(&[]), "differs in --from-release")?;
        refused(again(&["--from-release", &url, "--nodes", "2"]), "differs in --nodes")?;
        // A later boot must not need the web server.
        folder.close()?;
        power_cycle(context)?;
        image::remove(cache.as_ref())
    })
}

/// Runs `cargo up`, tries the cluster in a shell that has only the printed `export` lines, and then runs `trial`.
fn with_cluster(
    context: &Context,
    name: &str,
    flags: &[&str],
    trial: impl FnOnce(&Context) -> Result<()>,
) -> Result<()> {
    down::down(name)?;
    let printed = output(up(context, name).args(flags));
    let cluster = Cluster::load(name)?.with_context(|| format!("cargo up has made no cluster: {printed:?}"))?;
    Context { cluster, artifacts: context.artifacts.clone() }.run_and_remove(|context| {
        let printed = printed?;
        ensure!(printed.starts_with("[1/3] "), "cargo up does not begin with its progress:\n{printed}");
        first_commands(&context.cluster, &printed)?;
        trial(context)
    })
}

fn up(context: &Context, name: &str) -> Command {
    let mut command = Command::new(context.artifacts.helper());
    command.args(["up", "--name", name]);
    if context.cluster.driver == DriverName::Namespace {
        command.args(["--driver", "namespace"]);
    }
    command
}

/// Nothing is retried, since a user would not retry either.
fn first_commands(cluster: &Cluster, printed: &str) -> Result<()> {
    let exports: String = printed.split_inclusive('\n').filter(|line| line.starts_with("  export ")).collect();
    let shell = |line: &str| output(Command::new("sh").args(["-c", &format!("{exports}{line}")]));
    let checks: Vec<Value> = serde_json::from_str(&shell("cortenctl health -o json")?)?;
    let top = shell("kubectl top nodes")?;
    for node in &cluster.nodes {
        ensure!(
            checks.iter().any(|check| check["node"] == node.name),
            "health does not name {}: {checks:?}",
            node.name
        );
        contains(&top, &node.name)?;
    }
    // Nodes in namespaces may warn about their host, such as its full disk.
    if cluster.driver == DriverName::Qemu {
        // An emulated disk is as slow as the host's, on which other tests write too.
        let is_slow_disk = |check: &Value| {
            let reason = check["reason"].as_str().unwrap_or_default();
            ["the data disk is slow", "the disk is too slow for the store"].iter().any(|slow| reason.starts_with(slow))
        };
        let problems: Vec<&Value> =
            checks.iter().filter(|check| check["status"] != "OK" && !is_slow_disk(check)).collect();
        ensure!(problems.is_empty(), "health is not clean: {problems:?}");
    }
    Ok(())
}

fn power_cycle(context: &Context) -> Result<()> {
    for action in ["off", "on"] {
        in_parallel(&context.cluster.nodes, |node| {
            output(Command::new(context.artifacts.helper()).args(["power", &node.name, action])).map(drop)
        })?;
    }
    context.cortenctl(&["health", "--wait", "5m"]).map(drop)
}

fn in_parallel<T: Sync>(items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
