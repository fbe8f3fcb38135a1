//! Builds the CRI pod sandbox configuration. Pure.

use std::collections::HashMap;

use apimachinery::quantity::Quantity;
use cri_api::v1;

use super::dns::Resolver;
use super::error::SandboxError;
use super::security;
use crate::admission;
use crate::observed::labels;
use crate::pod::Pod;
use crate::resources::{self, CpuQuotaPolicy};

/// Inputs to the sandbox configuration besides the spec.
#[derive(Clone, Debug, Default)]
pub struct SandboxInput {
    pub host_name: String,
    pub resolver: Resolver,
    /// Empty if `cgroupsPerQOS` is off.
    pub cgroup_parent: String,
    pub quota_policy: CpuQuotaPolicy,
    /// The groups that own its PersistentVolumes.
    pub volume_groups: Vec<i64>,
}

/// Returns the pod's labels plus those that identify the pod.
pub fn labels(pod: &Pod) -> HashMap<String, String> {
    let mut all: HashMap<String, String> = pod.metadata.labels.clone().into_iter().collect();
    all.insert(labels::POD_NAME.into(), pod.metadata.name.clone());
    all.insert(labels::POD_NAMESPACE.into(), pod.metadata.namespace.clone());
    all.insert(labels::POD_UID.into(), pod.metadata.uid.clone());
    all
}

/// Finds a bandwidth annotation that containerd refuses. Its own message names neither key nor value.
pub fn invalid_bandwidth(pod: &Pod) -> Option<SandboxError> {
    let is_valid = |text: &str| text.parse::<Quantity>().is_ok_and(|q| (1000..=10_i64.pow(15)).contains(&q.value()));
    ["kubernetes.io/ingress-bandwidth", "kubernetes.io/egress-bandwidth"].into_iter().find_map(|key| {
        let value = pod.metadata.annotations.get(key).filter(|text| !pod.spec.host_network && !is_valid(text))?;
        Some(SandboxError::Bandwidth { key, value: value.clone() })
    })
}

pub fn config(pod: &Pod, attempt: u32, input: &SandboxInput) -> v1::PodSandboxConfig {
    let privileged = pod.all_containers().any(|c| c.security_context.privileged == Some(true));
    let context = &pod.spec.security_context;
    let [resources, overhead] = resources::of_sandbox(pod, input.quota_policy);
    let mut sysctls: HashMap<String, String> = HashMap::new();
    for sysctl in &context.sysctls {
        sysctls.insert(admission::normalize_sysctl(&sysctl.name), sysctl.value.clone());
    }
    v1::PodSandboxConfig {
        metadata: Some(v1::PodSandboxMetadata {
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            namespace: pod.metadata.namespace.clone(),
            attempt,
        }),
        hostname: if pod.spec.host_network { String::new() } else { input.host_name.clone() },
        log_directory: pod.log_directory(),
        dns_config: Some(v1::DnsConfig {
            servers: input.resolver.servers.clone(),
            searches: input.resolver.searches.clone(),
            options: input.resolver.options.clone(),
        }),
        port_mappings: port_mappings(pod),
        labels: labels(pod),
        annotations: pod.metadata.annotations.clone().into_iter().collect(),
        linux: Some(v1::LinuxPodSandboxConfig {
            cgroup_parent: input.cgroup_parent.clone(),
            security_context: Some(v1::LinuxSandboxSecurityContext {
                namespace_options: Some(security::namespaces(pod)),
                // Runtimes reject a group without a user. It would only affect the pause process.
                run_as_user: context.run_as_user.map(|value| v1::Int64Value { value }),
                run_as_group: context.run_as_user.and(context.run_as_group).map(|value| v1::Int64Value { value }),
                supplemental_groups: security::groups(pod, &input.volume_groups),
                supplemental_groups_policy: security::groups_policy(pod).into(),
                selinux_options: security::selinux(context.se_linux_options.as_ref()),
                privileged,
                seccomp: Some(security::profile(v1::security_profile::ProfileType::RuntimeDefault)),
                ..Default::default()
            }),
            sysctls,
            overhead: Some(overhead),
            resources: Some(resources),
        }),
    }
}

fn port_mappings(pod: &Pod) -> Vec<v1::PortMapping> {
    let ports = pod.spec.containers.iter().chain(&pod.spec.init_containers).flat_map(|c| &c.ports);
    ports
        .map(|p| v1::PortMapping {
            protocol: match p.protocol.as_str() {
                "UDP" => v1::Protocol::Udp,
                "SCTP" => v1::Protocol::Sctp,
                _ => v1::Protocol::Tcp,
            }
            .into(),
            container_port: p.container_port,
            host_port: p.host_port,
            host_ip: p.host_ip.clone(),
        })
        .collect()
}
