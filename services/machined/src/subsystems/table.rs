//! The table of subsystems. Each row has the checks that a new configuration must pass, and the tasks that apply it.
//!
//! The checks run from the top down, and the first error rejects the configuration. `--force` overrides a `forcible`
//! check, but not a `strict` one. A task starts when the boot reaches its [`Stage`].

use futures_util::future::BoxFuture;

use super::review::{
    Check, addresses, cluster, encryption, forcible, hardware, identity, links, listeners, pod_subnets,
    service_settings, strict, writable,
};
use super::task::{Stage, Task, finite, graceful, lasting};
use super::{
    api_proxy, firewall, guards, kernel, layers, membership, network, provisioning, runtime_gc, services, snapshots,
    sriov, time, virtual_ip, volumes, watch_proxy, watchdog,
};
use crate::config::apply::fallback;
use crate::config::kernel_args;
use crate::disks::udev;
use crate::identity::{revocations, tenure, tokens};
use crate::images;

pub(super) struct Subsystem {
    pub(super) name: &'static str,
    pub(super) checks: &'static [Check],
    pub(super) tasks: &'static [Task],
}

pub(super) static SUBSYSTEMS: &[Subsystem] = &[
    Subsystem {
        name: "identity",
        checks: &[strict(|_, new| Box::pin(async { identity::unchanged(new) }))],
        tasks: &[
            graceful("revocations", Stage::Listening, |it| {
                run(revocations::follow(it.machine(), it.peers()?, it.shutdown.clone()))
            }),
            lasting("tenure", Stage::Target, |it| {
                let name = it.running()?.borrow().node.hostname.clone();
                run(tenure::run(it.machine(), name))
            })
            .control_plane_only(),
            finite("bootstrap token", Stage::Target, |it| {
                run(tokens::bootstrap(it.machine(), it.publisher.latest().machine.token.clone()))
            })
            .control_plane_only(),
        ],
    },
    Subsystem {
        name: "network",
        checks: &[
            forcible(|machine, new| Box::pin(hardware::cards(machine, new))).prevents_lockout(),
            forcible(|machine, new| Box::pin(addresses::check(machine, new))),
            forcible(|machine, new| Box::pin(async { links::node_ips(&machine.network.borrow().addresses, new) })),
            forcible(|_, new| Box::pin(async { links::gateways(new) })),
        ],
        tasks: &[
            // This starts before the boot waits for anything that the last change may prevent.
            lasting("fallback", Stage::Clock, |it| run(fallback::run(it.machine(), it.publisher.watch()))),
            lasting("network events", Stage::Links, |it| {
                run(network::events::run(it.machine(), it.network_status.clone()?))
            }),
        ],
    },
    Subsystem {
        name: firewall::NAME,
        checks: &[],
        tasks: &[lasting("firewall", Stage::Clock, |it| run(firewall::run(it.machine(), it.subscribe())))],
    },
    Subsystem {
        name: "membership",
        checks: &[
            forcible(|machine, new| Box::pin(cluster::check(machine, new))),
            forcible(|machine, new| Box::pin(async { pod_subnets::check(machine, new) })),
        ],
        tasks: &[lasting("membership", Stage::Target, |it| run(membership::run(it.machine(), it.running()?)))
            .control_plane_only()],
    },
    Subsystem {
        name: kernel::NAME,
        checks: &[strict(|machine, new| Box::pin(hardware::firmware(machine, new)))],
        tasks: &[
            lasting("kernel", Stage::Clock, |it| run(kernel::run(it.machine(), it.subscribe()))),
            // This runs before joining, which a kernel argument of the previous configuration may prevent.
            finite("kernel arguments", Stage::Volumes, |it| {
                run(kernel_args::at_boot(it.machine(), it.publisher.latest()))
            }),
        ],
    },
    Subsystem {
        name: volumes::NAME,
        checks: &[strict(|machine, new| Box::pin(hardware::volumes(machine, new)))],
        tasks: &[lasting("user volumes", Stage::Drivers, |it| run(volumes::run(it.machine(), it.subscribe())))],
    },
    Subsystem {
        name: "block devices",
        checks: &[],
        tasks: &[lasting("block devices", Stage::Volumes, |it| run(udev::run(it.machine())))],
    },
    Subsystem {
        name: sriov::NAME,
        checks: &[strict(|machine, new| Box::pin(hardware::devices(machine, new)))],
        tasks: &[lasting("SR-IOV", Stage::Volumes, |it| run(sriov::run(it.machine(), it.subscribe())))],
    },
    Subsystem {
        name: "services",
        checks: &[
            strict(|machine, new| Box::pin(service_settings::check(&machine.paths, new))),
            forcible(|_, new| Box::pin(async { listeners::check(new) })),
            forcible(|machine, new| Box::pin(writable::check(&machine.paths, new))),
            strict(|_, new| Box::pin(async { encryption::not_on_trial(new) })),
            forcible(|machine, new| Box::pin(encryption::check(machine, new))),
        ],
        tasks: &[
            lasting("node condition", Stage::Credentials, |it| {
                run(services::condition::run(it.machine(), it.running()?))
            }),
            lasting("MAC addresses", Stage::Target, |it| run(services::macs::run(it.machine(), it.running()?))),
            lasting("sleep", Stage::Target, |it| run(services::sleep::run(it.machine(), it.running()?))),
            // This task also reconfigures the network, since certificates and arguments name the machine's addresses.
            lasting("converge", Stage::Credentials, |it| {
                run(services::run(it.machine(), it.network.take()?, it.publisher.watch(), it.running.clone()?))
            }),
            lasting("API proxy", Stage::Listening, |it| {
                run(api_proxy::run(it.proxy_listener.take()?, it.machine(), it.running()?))
            }),
            lasting("watch proxy", Stage::Listening, |it| run(watch_proxy::run(it.machine()))),
        ],
    },
    Subsystem {
        name: "watchdog",
        checks: &[],
        tasks: &[graceful("watchdog", Stage::Config, |it| {
            run(watchdog::run(it.machine(), it.subscribe(), it.shutdown.clone()))
        })],
    },
    Subsystem {
        name: virtual_ip::NAME,
        checks: &[],
        tasks: &[graceful("virtual IP", Stage::Config, |it| {
            run(virtual_ip::run(it.machine(), it.subscribe(), it.shutdown.clone()))
        })],
    },
    Subsystem {
        name: "guards",
        checks: &[],
        tasks: &[lasting("guards", Stage::Links, |it| run(guards::run(it.subscribe())))],
    },
    Subsystem {
        name: "time",
        checks: &[],
        tasks: &[lasting("time", Stage::Address, |it| {
            run(time::run(it.machine(), it.subscribe(), it.network_status.clone()?))
        })],
    },
    Subsystem {
        name: layers::NAME,
        checks: &[],
        tasks: &[lasting("layers", Stage::Time, |it| run(layers::run(it.machine(), it.subscribe())))],
    },
    Subsystem {
        name: "snapshots",
        checks: &[],
        tasks: &[lasting("snapshots", Stage::Credentials, |it| run(snapshots::run(it.machine(), it.running()?)))],
    },
    Subsystem {
        name: provisioning::NAME,
        checks: &[],
        tasks: &[lasting("provisioning", Stage::Target, |it| {
            run(provisioning::run(it.machine(), it.running()?, it.subscribe()))
        })
        .control_plane_only()],
    },
    Subsystem {
        name: "container runtime",
        checks: &[],
        tasks: &[
            lasting("images", Stage::Target, |it| run(images::run(it.machine(), it.peers()?))),
            lasting("runtime GC", Stage::Target, |it| run(runtime_gc::run(it.machine()))),
        ],
    },
];

/// Boxes a task's future. The result is an `Option` so that a row can use `?` on inputs that may be missing.
fn run(work: impl Future<Output = ()> + Send + 'static) -> Option<BoxFuture<'static, ()>> {
    Some(Box::pin(work))
}
