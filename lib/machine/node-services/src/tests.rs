//! Checks the consistency of [`SERVICES`], the table of all services of a machine.
//!
//! A service's *target* is the lowest mode (maintenance, worker, control plane) in which it runs. Its *switch* is a
//! setting that can turn it off.

use super::*;

#[test]
fn dependencies_are_earlier_rows_of_the_same_or_a_lower_target() {
    for (index, spec) in SERVICES.iter().enumerate() {
        assert_eq!(position(SERVICES, spec.name), Some(index), "{} is listed twice", spec.name);
        // `outlives` names the services that stop earlier, and `after` names those that start earlier.
        assert!(spec.outlives.iter().all(|other| position(SERVICES, other).is_some()), "{}", spec.name);
        for after in spec.after {
            let other = position(SERVICES, after).unwrap();
            assert!(other < index, "{} is listed before {after}", spec.name);
            let always_runs = SERVICES[other].target <= spec.target && SERVICES[other].switch.is_none();
            assert!(always_runs, "{} would wait forever for {after}", spec.name);
        }
    }
}

#[test]
fn each_kubeconfig_is_issued_once_and_wherever_its_service_runs() {
    assert!(node_clients().all(|client| client.group.starts_with("system:")));
    for spec in SERVICES {
        // A kubeconfig is issued either on every node (`node_clients`) or only on control planes.
        let per_node = node_clients().filter(|client| client.name() == spec.name).count();
        assert!(per_node + usize::from(spec.control_plane_client) <= 1, "two identities share {}.conf", spec.name);
        let is_issued = per_node == 1 || (spec.control_plane_client && spec.target == Target::ControlPlane);
        let is_used = matches!(spec.args, Args::List(args) if args.iter().any(|arg| matches!(arg, Arg::Kubeconfig)));
        assert!(is_issued || !is_used, "{} has no identity for its kubeconfig", spec.name);
    }
}

/// machined switches a service on by writing its argument file.
#[test]
fn a_service_with_a_switch_has_an_argument_file() {
    assert!(SERVICES.iter().all(|spec| spec.switch.is_none() || !matches!(spec.args, Args::None)));
}

#[test]
fn privileges_become_capability_masks() {
    assert_eq!(Privileges::All.mask(), None);
    assert_eq!(Privileges::Only(&[]).mask(), Some(0));
    // 0x1400 has the bits 10 (CAP_NET_BIND_SERVICE) and 12 (CAP_NET_ADMIN) set.
    assert_eq!(Privileges::Only(&[Capability::NetBindService, Capability::NetAdmin]).mask(), Some(0x1400));
}
