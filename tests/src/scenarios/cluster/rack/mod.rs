//! The life of a server in a rack, with UEFI firmware and a BMC: it boots from the cluster, is installed, fenced, put
//! to sleep, woken and erased. Both machines drop what their firewall does not name. Follows `--pause`, and needs root.

mod lab;
mod power;
mod provisioning;

use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use qemu::drivers::namespace::segment;
use qemu::up;

use self::lab::Rack;
use crate::context::Context;
use crate::runner::Steps;

type Step = fn(&Rack<'_>) -> Result<()>;

const STEPS: &[(&str, Step)] = &[
    ("the control plane starts", control_plane),
    ("a blank server is discovered", provisioning::discovery),
    ("it is accepted, and joins", provisioning::acceptance),
    ("BGP and the firewall", network),
    ("it runs a pod with an NFS volume", power::database),
    ("it freezes, and the pod moves", power::repair),
    ("it is idle, and sleeps", power::idleness),
    ("load wakes it", power::load),
    ("it is erased and installed again", provisioning::erasure),
    ("it is forgotten, and comes back as a stranger with data", provisioning::rediscovery),
    ("the control plane was never switched, and refuses Off", power::quorum),
];

/// With a signed image, and firmware in setup mode.
const SIGNED_STEPS: &[(&str, Step)] = &[
    ("the control plane starts", control_plane),
    ("a blank server is discovered", provisioning::discovery),
    ("it is accepted, and joins", provisioning::acceptance),
    ("it is installed on a new disk, under Secure Boot", provisioning::new_disk),
    ("its firmware loses the keys", provisioning::setup_mode),
    ("it is forgotten, and comes back as a stranger with data", provisioning::rediscovery),
];

pub fn run(context: &Context) -> Result<()> {
    run_steps(context, false, STEPS)
}

pub fn signed(context: &Context) -> Result<()> {
    run_steps(context, true, SIGNED_STEPS)
}

fn run_steps(context: &Context, secure_boot: bool, steps: &[(&'static str, Step)]) -> Result<()> {
    lab::configure(context, secure_boot)?.run_and_remove(|context| {
        let rack = Rack::start(context)?;
        let explain = || rack.explain();
        let mut progress = Steps::new(rack.start, &explain);
        steps.iter().try_for_each(|(name, step)| progress.run(name, || step(&rack)))?;
        progress.finish()
    })
}

fn control_plane(rack: &Rack<'_>) -> Result<()> {
    let Context { cluster, artifacts } = rack.context;
    let mut alone = cluster.clone();
    alone.nodes.truncate(1);
    up::boot(&alone, artifacts, Instant::now())?;
    let image = artifacts.image.test_web.display().to_string();
    rack.context.cortenctl_on(rack.context.node(), &["image", "import", &image])?;
    rack.context.kubectl("label namespace default pod-security.kubernetes.io/enforce=privileged")?;
    rack.wait_for(&format!("machine/{}", rack.context.node().name), ".status.phase", "Running")?;
    rack.connect(rack.context.node(), &rack.control_plane_bmc)
}

/// The worker has both from its pool's patch.
fn network(rack: &Rack<'_>) -> Result<()> {
    let context = rack.context;
    for node in &context.cluster.nodes {
        rack.wait(&format!("a session of {} with MD5 and BFD, and its route", node.name), || {
            let sessions = context.cortenctl_on(node, &["bgp"])?;
            ensure!(sessions.contains("Established") && sessions.contains(" Up "), "{sessions}");
            let range = context.kubectl(&format!("get node {} -o jsonpath={{.spec.podCIDR}}", node.name))?;
            rack.router.has_route(&range, &[node])
        })?;
        // Without a firewall the kubelet would answer, and the unused port would refuse.
        for port in [10250, 9] {
            let connect = || TcpStream::connect_timeout(&(node.address, port).into(), Duration::from_secs(2));
            let outcome = linux::netns::run_in(&segment(&context.cluster), connect)?.map_err(|error| error.kind());
            ensure!(matches!(outcome, Err(std::io::ErrorKind::TimedOut)), "{}:{port}: {outcome:?}", node.name);
        }
    }
    Ok(())
}
