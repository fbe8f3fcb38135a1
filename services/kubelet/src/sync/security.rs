//! Converts pod and container security contexts to CRI. Pure.

use cri_api::v1;

use super::error::{ContainerConfigError, NonRootError};
use crate::pod::{Capabilities, Container, Pod, SeLinuxOptions, SeccompProfile};

/// The conventional list of /proc and /sys paths hidden from containers.
const MASKED: &[&str] = &[
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
const READ_ONLY: &[&str] = &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

pub fn namespaces(pod: &Pod) -> v1::NamespaceOption {
    let node_or = |node: bool, other: v1::NamespaceMode| if node { v1::NamespaceMode::Node } else { other };
    let pid = if pod.spec.share_process_namespace == Some(true) {
        v1::NamespaceMode::Pod
    } else {
        v1::NamespaceMode::Container
    };
    v1::NamespaceOption {
        network: node_or(pod.spec.host_network, v1::NamespaceMode::Pod).into(),
        pid: node_or(pod.spec.host_pid, pid).into(),
        ipc: node_or(pod.spec.host_ipc, v1::NamespaceMode::Pod).into(),
        userns_options: Some(v1::UserNamespace { mode: v1::NamespaceMode::Node.into(), ..Default::default() }),
        ..Default::default()
    }
}

/// Supplementary groups of every process in the pod.
pub fn groups(pod: &Pod, of_volumes: &[i64]) -> Vec<i64> {
    let context = &pod.spec.security_context;
    let of_volumes = of_volumes.iter().filter(|group| !context.supplemental_groups.contains(group));
    context.fs_group.iter().chain(&context.supplemental_groups).chain(of_volumes).copied().collect()
}

pub fn profile(kind: v1::security_profile::ProfileType) -> v1::SecurityProfile {
    v1::SecurityProfile { profile_type: kind.into(), localhost_ref: String::new() }
}

/// Picks the container's seccomp profile, then the pod's, then the node default, which privileged containers skip.
fn seccomp(pod: &Pod, container: &Container, node: &NodeSecurity) -> v1::SecurityProfile {
    use v1::security_profile::ProfileType;
    let own: Option<&SeccompProfile> =
        container.security_context.seccomp_profile.as_ref().or(pod.spec.security_context.seccomp_profile.as_ref());
    match own.map(|p| p.kind.as_str()) {
        Some("RuntimeDefault") => profile(ProfileType::RuntimeDefault),
        Some("Localhost") => {
            let file = own.and_then(|p| p.localhost_profile.as_deref()).unwrap_or_default();
            let path = node.seccomp_dir.join(file).to_string_lossy().into_owned();
            v1::SecurityProfile { profile_type: ProfileType::Localhost.into(), localhost_ref: path }
        }
        None if node.seccomp_default && container.security_context.privileged != Some(true) => {
            profile(ProfileType::RuntimeDefault)
        }
        _ => profile(ProfileType::Unconfined),
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeSecurity {
    /// Use `RuntimeDefault` for containers without a profile.
    pub seccomp_default: bool,
    /// Base directory of `Localhost` profiles.
    pub seccomp_dir: std::path::PathBuf,
    /// Paths to mask besides the usual ones: these counters tell of the work of other containers.
    pub throttle_counters: Vec<String>,
    /// The groups that own the pod's PersistentVolumes.
    pub volume_groups: Vec<i64>,
}

/// Picks the container's AppArmor profile, then the pod's. `Localhost` refers to a profile name, not a file.
fn apparmor(pod: &Pod, container: &Container) -> Option<v1::SecurityProfile> {
    use v1::security_profile::ProfileType;
    let own = container.security_context.app_armor_profile.as_ref().or(pod
        .spec
        .security_context
        .app_armor_profile
        .as_ref())?;
    Some(match own.kind.as_str() {
        "Localhost" => v1::SecurityProfile {
            profile_type: ProfileType::Localhost.into(),
            localhost_ref: own.localhost_profile.clone().unwrap_or_default(),
        },
        "Unconfined" => profile(ProfileType::Unconfined),
        _ => profile(ProfileType::RuntimeDefault),
    })
}

/// Formats an AppArmor profile for the deprecated field of CRI. Without it, cri-dockerd applies its default profile.
fn legacy_apparmor_name(profile: &v1::SecurityProfile) -> String {
    use v1::security_profile::ProfileType;
    match profile.profile_type() {
        ProfileType::RuntimeDefault => "runtime/default".to_owned(),
        ProfileType::Unconfined => "unconfined".to_owned(),
        ProfileType::Localhost => format!("localhost/{}", profile.localhost_ref),
    }
}

pub fn selinux(options: Option<&SeLinuxOptions>) -> Option<v1::SeLinuxOption> {
    options.map(|o| v1::SeLinuxOption {
        user: o.user.clone(),
        role: o.role.clone(),
        r#type: o.kind.clone(),
        level: o.level.clone(),
    })
}

pub fn groups_policy(pod: &Pod) -> v1::SupplementalGroupsPolicy {
    match pod.spec.security_context.supplemental_groups_policy.as_deref() {
        Some("Strict") => v1::SupplementalGroupsPolicy::Strict,
        _ => v1::SupplementalGroupsPolicy::Merge,
    }
}

/// The image's default user, as either a UID or a name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageUser {
    pub uid: Option<i64>,
    pub name: String,
}

/// Rejects a container that would violate `runAsNonRoot`.
pub fn check_non_root(pod: &Pod, container: &Container, image: &ImageUser) -> Result<(), ContainerConfigError> {
    let own = &container.security_context;
    let shared = &pod.spec.security_context;
    if own.run_as_non_root.or(shared.run_as_non_root) != Some(true) {
        return Ok(());
    }
    let refused = |violation| {
        Err(ContainerConfigError::NonRoot {
            source: violation,
            pod: pod.full_name(),
            container: container.name.clone(),
        })
    };
    match (own.run_as_user.or(shared.run_as_user), image.uid) {
        (Some(0), _) => refused(NonRootError::RootUser),
        (Some(_), _) | (None, Some(1..)) => Ok(()),
        (None, None) if !image.name.is_empty() => refused(NonRootError::NonNumericUser { name: image.name.clone() }),
        (None, _) => refused(NonRootError::RootImage),
    }
}

/// Builds the security context. An ephemeral container joins the PID namespace of the container ID `target`.
pub fn context(
    pod: &Pod,
    container: &Container,
    image: &ImageUser,
    node: &NodeSecurity,
    target: Option<&str>,
) -> v1::LinuxContainerSecurityContext {
    let mut namespace_options = namespaces(pod);
    if let Some(target) = target.filter(|_| !pod.spec.host_pid && pod.spec.share_process_namespace != Some(true)) {
        namespace_options.pid = v1::NamespaceMode::Target.into();
        target.clone_into(&mut namespace_options.target_id);
    }
    let own = &container.security_context;
    let shared = &pod.spec.security_context;
    let privileged = own.privileged == Some(true);
    let list = |paths: &[&str], more: &[String]| -> Vec<String> {
        if privileged || own.proc_mount.as_deref() == Some("Unmasked") {
            Vec::new()
        } else {
            paths.iter().map(|p| (*p).to_owned()).chain(more.iter().cloned()).collect()
        }
    };
    // Fall back to the image's user, then root, because runtimes reject a group without a user.
    let named = own.run_as_user.or(shared.run_as_user);
    let user = named.or(image.uid).or(image.name.is_empty().then_some(0));
    let apparmor = apparmor(pod, container);
    v1::LinuxContainerSecurityContext {
        capabilities: (own.capabilities != Capabilities::default()).then(|| v1::Capability {
            add_capabilities: own.capabilities.add.clone(),
            drop_capabilities: own.capabilities.drop.clone(),
            add_ambient_capabilities: Vec::new(),
        }),
        privileged,
        namespace_options: Some(namespace_options),
        selinux_options: selinux(own.se_linux_options.as_ref().or(shared.se_linux_options.as_ref())),
        run_as_user: user.map(|value| v1::Int64Value { value }),
        run_as_username: if user.is_none() { image.name.clone() } else { String::new() },
        run_as_group: own.run_as_group.or(shared.run_as_group).map(|value| v1::Int64Value { value }),
        readonly_rootfs: own.read_only_root_filesystem == Some(true),
        supplemental_groups: groups(pod, &node.volume_groups),
        no_new_privs: own.allow_privilege_escalation == Some(false),
        masked_paths: list(MASKED, &node.throttle_counters),
        readonly_paths: list(READ_ONLY, &[]),
        seccomp: Some(seccomp(pod, container, node)),
        apparmor_profile: apparmor.as_ref().map(legacy_apparmor_name).unwrap_or_default(),
        apparmor,
        supplemental_groups_policy: groups_policy(pod).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(container: serde_json::Value, shared: serde_json::Value) -> Pod {
        Pod::from_value(
            &json!({"spec": {"containers": [{"name": "c", "securityContext": container}], "securityContext": shared}}),
        )
        .unwrap()
    }

    #[test]
    fn the_container_overrides_the_pod() {
        let pod = pod(
            json!({"runAsUser": 5}),
            json!({"runAsUser": 1, "runAsGroup": 2, "fsGroup": 3, "supplementalGroups": [4]}),
        );
        let node = NodeSecurity { throttle_counters: vec!["/sys/counter".into()], ..NodeSecurity::default() };
        let context = context(&pod, &pod.spec.containers[0], &ImageUser::default(), &node, None);
        assert!(context.masked_paths.contains(&node.throttle_counters[0]));
        assert_eq!(context.run_as_user.map(|v| v.value), Some(5));
        assert_eq!(context.run_as_group.map(|v| v.value), Some(2));
        assert_eq!(context.supplemental_groups, [3, 4]);
        assert!(context.masked_paths.contains(&"/proc/kcore".to_owned()));
    }

    #[test]
    fn groups_of_the_image_are_merged_unless_the_policy_is_strict() {
        use v1::SupplementalGroupsPolicy::{Merge, Strict};
        for (shared, expected) in [(json!({}), Merge), (json!({"supplementalGroupsPolicy": "Strict"}), Strict)] {
            let pod = pod(json!({}), shared);
            let context = context(&pod, &pod.spec.containers[0], &ImageUser::default(), &NodeSecurity::default(), None);
            assert_eq!(context.supplemental_groups_policy(), expected);
        }
    }

    #[test]
    fn run_as_group_combines_with_image_user() {
        let pod = pod(json!({"runAsGroup": 7}), json!({}));
        let who = |uid: Option<i64>, name: &str| {
            let image = ImageUser { uid, name: name.into() };
            let context = context(&pod, &pod.spec.containers[0], &image, &NodeSecurity::default(), None);
            assert_eq!(context.run_as_group.map(|v| v.value), Some(7));
            (context.run_as_user.map(|v| v.value), context.run_as_username)
        };
        assert_eq!(who(Some(5), ""), (Some(5), String::new()));
        assert_eq!(who(None, "www"), (None, "www".to_owned()));
        assert_eq!(who(None, ""), (Some(0), String::new()));
    }

    #[test]
    fn profiles_come_from_the_container_then_the_pod_then_the_node() {
        use v1::security_profile::ProfileType;
        let node = NodeSecurity { seccomp_default: true, seccomp_dir: "/s".into(), ..NodeSecurity::default() };
        let pick = |container, shared| {
            let pod = pod(container, shared);
            let context = context(&pod, &pod.spec.containers[0], &ImageUser::default(), &node, None);
            let seccomp = context.seccomp.unwrap();
            (seccomp.profile_type, seccomp.localhost_ref, context.apparmor.map(|a| a.localhost_ref))
        };
        let default = i32::from(ProfileType::RuntimeDefault);
        assert_eq!(pick(json!({}), json!({})), (default, String::new(), None));
        let local = json!({"seccompProfile": {"type": "Localhost", "localhostProfile": "a/b.json"}});
        let localhost = (ProfileType::Localhost.into(), "/s/a/b.json".to_owned(), None);
        assert_eq!(pick(local.clone(), json!({"seccompProfile": {"type": "Unconfined"}})), localhost);
        assert_eq!(pick(json!({}), local), localhost);
        let privileged = pick(json!({"privileged": true}), json!({}));
        assert_eq!(privileged.0, i32::from(ProfileType::Unconfined));
        let armor = json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": "k8s-x"}});
        assert_eq!(pick(json!({}), armor).2, Some("k8s-x".to_owned()));
    }

    #[test]
    fn the_apparmor_profile_is_also_sent_in_the_deprecated_field() {
        for (profile, expected) in [
            (json!(null), ""),
            (json!({"type": "RuntimeDefault"}), "runtime/default"),
            (json!({"type": "Unconfined"}), "unconfined"),
            (json!({"type": "Localhost", "localhostProfile": "k8s-x"}), "localhost/k8s-x"),
        ] {
            let pod = pod(json!({"appArmorProfile": profile}), json!({}));
            let context = context(&pod, &pod.spec.containers[0], &ImageUser::default(), &NodeSecurity::default(), None);
            assert_eq!(context.apparmor_profile, expected);
        }
    }

    #[test]
    fn ephemeral_container_joins_target_pid_namespace() {
        let pod = pod(json!({}), json!({}));
        let context =
            context(&pod, &pod.spec.containers[0], &ImageUser::default(), &NodeSecurity::default(), Some("id"));
        let options = context.namespace_options.unwrap();
        assert_eq!((options.pid, options.target_id.as_str()), (v1::NamespaceMode::Target.into(), "id"));
    }

    #[test]
    fn privileged_containers_and_those_that_ask_are_unmasked() {
        let rows = [(true, "Default", true), (false, "Unmasked", true), (false, "Default", false)];
        for (privileged, proc_mount, is_unmasked) in rows {
            let pod = pod(json!({"privileged": privileged, "procMount": proc_mount}), json!({}));
            let context = context(&pod, &pod.spec.containers[0], &ImageUser::default(), &NodeSecurity::default(), None);
            assert_eq!(context.privileged, privileged);
            assert_eq!([context.masked_paths.is_empty(), context.readonly_paths.is_empty()], [is_unmasked; 2]);
        }
    }

    #[test]
    fn run_as_non_root_is_enforced() {
        let check = |container, image: ImageUser| {
            let pod = pod(container, json!({"runAsNonRoot": true}));
            check_non_root(&pod, &pod.spec.containers[0], &image).is_ok()
        };
        let root = ImageUser { uid: Some(0), name: String::new() };
        assert!(!check(json!({}), root.clone()));
        assert!(!check(json!({}), ImageUser::default()));
        assert!(!check(json!({}), ImageUser { uid: None, name: "www".into() }));
        assert!(check(json!({"runAsUser": 7}), root.clone()));
        assert!(check(json!({"runAsNonRoot": false}), root));
    }
}
