//! The table of subsystems. Each row has the checks that a new configuration must pass, and the tasks that apply it.
//!
//! The checks run from the top down, and the first error rejects the configuration. `--force` overrides a `forcible`
//! check, but not a `strict` one. Each check gets the machine and the proposed configuration, `new`.
//!
//! The mark `prevents_lockout` means that a check keeps the machine API reachable. When a machine fetches its first
//! configuration by itself, only the checks with this mark run.
//!
//! A task starts when the boot reaches its [`Stage`]. A `lasting` task never returns, a `finite` task returns when its
//! work is done, and a `graceful` task cleans up at shutdown.

use futures_util::future::BoxFuture;

use super::review::{
    Check, addresses, backup_keys, cluster, encryption, forcible, hardware, identity, links, listeners, pod_subnets,
    service_settings, strict, subnets, trusted_roots, worker_addresses, writable,
};
use super::task::{Stage, Task, finite, graceful, lasting};
use super::{
    api_proxy, boots, egress, firewall, guards, kernel, layers, manifests, membership, network, provisioning,
    runtime_gc, services, snapshots, sriov, swap, sysfs, time, trim, virtual_ip, volumes, watch_proxy, watchdog,
};
use crate::config::apply::fallback;
use crate::config::kernel_args;
use crate::disks::{mirror, udev};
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
            graceful("revocations", Stage::Listening, |inputs| {
                run(revocations::follow(inputs.machine(), inputs.peers()?, inputs.shutdown.clone()))
            }),
            // A tenure records which machine holds a node name.
            lasting("tenure", Stage::Target, |inputs| {
                let (machine, running) = (inputs.machine(), inputs.running()?);
                let name = running.borrow().node.hostname.clone();
                let members = move || membership::member_names(machine.clone(), running.borrow().clone());
                run(tenure::run(inputs.machine(), name, members))
            })
            .control_plane_only(),
            finite("bootstrap token", Stage::Target, |inputs| {
                run(tokens::bootstrap(inputs.machine(), inputs.publisher.latest().machine.token.clone()))
            })
            .control_plane_only(),
        ],
    },
    Subsystem {
        name: "network",
        checks: &[
            forcible(|machine, new| Box::pin(hardware::nics(machine, new))).prevents_lockout(),
            forcible(|machine, new| Box::pin(addresses::check(machine, new))),
            forcible(|machine, new| Box::pin(worker_addresses::check(machine, new))),
            forcible(|machine, new| Box::pin(async { links::node_ips(&machine.network.borrow().addresses, new) })),
            forcible(|_, new| Box::pin(async { links::gateways(new) })),
            strict(|machine, new| {
                Box::pin(async { links::key_server(&machine.initial_network.borrow().network, new) })
            }),
            forcible(|machine, new| Box::pin(async { subnets::check(machine, new) })),
        ],
        tasks: &[
            // This task reverts a change that has made the machine unreachable. It starts early, because such a change
            // can also keep the boot from reaching later stages.
            lasting("fallback", Stage::Clock, |inputs| run(fallback::run(inputs.machine(), inputs.publisher.watch()))),
            lasting("NIC names", Stage::Drivers, |inputs| run(network::names::run(inputs.machine()))),
            lasting("network events", Stage::Links, |inputs| {
                run(network::events::run(inputs.machine(), inputs.network_status.clone()?))
            }),
        ],
    },
    Subsystem {
        name: network::ethtool::NAME,
        checks: &[],
        tasks: &[lasting("ethtool", Stage::Links, |inputs| {
            run(network::ethtool::run(inputs.machine(), inputs.subscribe()))
        })],
    },
    Subsystem {
        name: firewall::NAME,
        checks: &[],
        tasks: &[lasting("firewall", Stage::Clock, |inputs| run(firewall::run(inputs.machine(), inputs.subscribe())))],
    },
    Subsystem {
        // The HTTP proxy, the private CAs and the names of Services, for all outgoing connections.
        name: egress::NAME,
        checks: &[strict(|_, new| {
            Box::pin(async { trusted_roots::check(&new.new.config.machine.settings.trusted_roots) })
        })],
        tasks: &[
            lasting("egress", Stage::Clock, |inputs| run(egress::run(inputs.machine(), inputs.subscribe()))),
            lasting("egress probes", Stage::Target, |inputs| {
                run(egress::probes::run(inputs.machine(), inputs.publisher.watch()))
            }),
        ],
    },
    Subsystem {
        // A control-plane machine's membership in the store (Corten's etcd).
        name: "membership",
        checks: &[
            forcible(|machine, new| Box::pin(cluster::check(machine, new))),
            forcible(|_, new| Box::pin(async { pod_subnets::check(new) })),
        ],
        tasks: &[lasting("membership", Stage::Target, |inputs| {
            run(membership::run(inputs.machine(), inputs.running()?))
        })
        .control_plane_only()],
    },
    Subsystem {
        name: kernel::NAME,
        checks: &[strict(|machine, new| Box::pin(hardware::firmware(machine, new)))],
        tasks: &[
            lasting("kernel", Stage::Clock, |inputs| run(kernel::run(inputs.machine(), inputs.subscribe()))),
            // This runs before the machine joins its cluster, since an outdated kernel argument may prevent joining.
            finite("kernel arguments", Stage::Volumes, |inputs| {
                run(kernel_args::at_boot(inputs.machine(), inputs.publisher.latest()))
            }),
        ],
    },
    Subsystem {
        name: volumes::NAME,
        checks: &[strict(|machine, new| Box::pin(hardware::volumes(machine, new)))],
        tasks: &[lasting("user volumes", Stage::Drivers, |inputs| {
            run(volumes::run(inputs.machine(), inputs.subscribe()))
        })],
    },
    Subsystem {
        name: sysfs::NAME,
        checks: &[],
        tasks: &[lasting("sysfs", Stage::Address, |inputs| run(sysfs::run(inputs.machine(), inputs.subscribe())))],
    },
    Subsystem {
        name: swap::NAME,
        checks: &[],
        tasks: &[lasting("swap", Stage::Drivers, |inputs| run(swap::run(inputs.machine(), inputs.subscribe())))],
    },
    Subsystem {
        name: trim::NAME,
        checks: &[],
        tasks: &[lasting("trim", Stage::Target, |inputs| run(trim::run(inputs.machine(), inputs.subscribe())))],
    },
    Subsystem {
        name: "mirror",
        checks: &[],
        tasks: &[lasting("mirror", Stage::Config, |inputs| run(mirror::monitor(inputs.machine())))],
    },
    Subsystem {
        name: "block devices",
        checks: &[],
        tasks: &[lasting("block devices", Stage::Volumes, |inputs| run(udev::run(inputs.machine())))],
    },
    Subsystem {
        name: sriov::NAME,
        checks: &[strict(|machine, new| Box::pin(hardware::devices(machine, new)))],
        tasks: &[lasting("SR-IOV", Stage::Volumes, |inputs| run(sriov::run(inputs.machine(), inputs.subscribe())))],
    },
    Subsystem {
        name: "services",
        checks: &[
            strict(|machine, new| Box::pin(service_settings::check(&machine.paths, new))),
            forcible(|_, new| Box::pin(async { listeners::check(new) })),
            forcible(|machine, new| Box::pin(writable::check(&machine.paths, new))),
            // The encryption keys cannot be changed with `--mode try`, since the revert would leave objects unreadable.
            strict(|_, new| Box::pin(async { encryption::not_on_trial(new) })),
            forcible(|machine, new| Box::pin(encryption::check(machine, new))),
            forcible(|_, new| Box::pin(async { backup_keys::check(new) })),
        ],
        tasks: &[
            lasting("node condition", Stage::Credentials, |inputs| {
                run(services::condition::run(inputs.machine(), inputs.running()?))
            }),
            lasting("MAC addresses", Stage::Target, |inputs| {
                run(services::macs::run(inputs.machine(), inputs.running()?))
            }),
            // This task shuts a worker down when the autoscaler requests that through an annotation on its Node.
            lasting("sleep", Stage::Target, |inputs| run(services::sleep::run(inputs.machine(), inputs.running()?))),
            // This task brings the services' files in line with the configuration, and restarts the affected services.
            // It also reconfigures the network, since certificates and arguments name the machine's addresses.
            lasting("converge", Stage::Credentials, |inputs| {
                run(services::run(
                    inputs.machine(),
                    inputs.network.take()?,
                    inputs.publisher.watch(),
                    inputs.running.clone()?,
                ))
            }),
            lasting("API proxy", Stage::Listening, |inputs| {
                run(api_proxy::run(inputs.proxy_listener.take()?, inputs.machine(), inputs.running()?))
            }),
            lasting("watch proxy", Stage::Listening, |inputs| run(watch_proxy::run(inputs.machine()))),
        ],
    },
    Subsystem {
        name: "boot history",
        checks: &[],
        tasks: &[graceful("boot history", Stage::Config, |inputs| {
            run(boots::run(inputs.machine(), inputs.shutdown.clone()))
        })],
    },
    Subsystem {
        name: "watchdog",
        checks: &[],
        tasks: &[graceful("watchdog", Stage::Config, |inputs| {
            run(watchdog::run(inputs.machine(), inputs.subscribe(), inputs.shutdown.clone()))
        })],
    },
    Subsystem {
        name: virtual_ip::NAME,
        checks: &[],
        tasks: &[graceful("virtual IP", Stage::Config, |inputs| {
            run(virtual_ip::run(inputs.machine(), inputs.subscribe(), inputs.shutdown.clone()))
        })],
    },
    Subsystem {
        // The nftables rules that keep pods from impersonating the machine in BGP, BFD and network boot.
        name: "guards",
        checks: &[],
        tasks: &[lasting("guards", Stage::Links, |inputs| run(guards::run(inputs.subscribe())))],
    },
    Subsystem {
        name: "time",
        checks: &[],
        tasks: &[lasting("time", Stage::Address, |inputs| {
            run(time::run(inputs.machine(), inputs.subscribe(), inputs.network_status.clone()?))
        })],
    },
    Subsystem {
        // Driver layers, which are images with optional drivers, firmware or programs.
        name: layers::NAME,
        checks: &[],
        tasks: &[lasting("layers", Stage::Time, |inputs| run(layers::run(inputs.machine(), inputs.subscribe())))],
    },
    Subsystem {
        // Scheduled snapshots of the store, and the backup of the machines' configurations beside them.
        name: "snapshots",
        checks: &[],
        tasks: &[
            lasting("snapshots", Stage::Credentials, |inputs| run(snapshots::run(inputs.machine(), inputs.running()?))),
            lasting("configuration backups", Stage::Target, |inputs| {
                run(snapshots::configurations::run(inputs.machine(), inputs.running()?))
            })
            .control_plane_only(),
        ],
    },
    Subsystem {
        name: provisioning::NAME,
        checks: &[],
        tasks: &[lasting("provisioning", Stage::Target, |inputs| {
            run(provisioning::run(inputs.machine(), inputs.running()?, inputs.subscribe()))
        })
        .control_plane_only()],
    },
    Subsystem {
        name: manifests::NAME,
        checks: &[],
        tasks: &[lasting("bootstrap manifests", Stage::Target, |inputs| {
            run(manifests::run(inputs.machine(), inputs.running()?))
        })
        .control_plane_only()],
    },
    Subsystem {
        name: "container runtime",
        checks: &[],
        tasks: &[
            lasting("images", Stage::Target, |inputs| run(images::run(inputs.machine(), inputs.peers()?))),
            lasting("local registry", Stage::Target, |inputs| {
                run(images::registry::run(inputs.machine(), inputs.publisher.watch()))
            }),
            finite("images for CRI-O", Stage::Target, |inputs| {
                run(images::crio::run(inputs.machine(), inputs.publisher.watch()))
            }),
            lasting("image peers", Stage::Target, |inputs| {
                run(images::peers::run(inputs.machine(), inputs.running()?))
            }),
            lasting("runtime GC", Stage::Target, |inputs| run(runtime_gc::run(inputs.machine()))),
        ],
    },
];

/// Boxes a task's future. The result is an `Option` so that a row can use `?` on inputs that may be missing.
fn run(work: impl Future<Output = ()> + Send + 'static) -> Option<BoxFuture<'static, ()>> {
    Some(Box::pin(work))
}
