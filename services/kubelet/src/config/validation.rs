//! Validates the KubeletConfiguration. Pure. Error messages start with the field path.

use std::time::Duration;

use apimachinery::quantity::Quantity;

use super::KubeletConfiguration;
use super::error::ValidationError;
use super::thresholds;
use crate::cpuset::CpuSet;
use crate::image_reference;
use crate::pod::Map;

/// Rejects invalid and unsupported values.
pub fn check(config: &KubeletConfiguration) -> Result<(), ValidationError> {
    one_of("authorization.mode", &config.authorization.mode, &["", "Webhook"])?;
    cpu_manager(config)?;
    memory_manager(config)?;
    let policies = ["", "none", "best-effort", "restricted", "single-numa-node"];
    one_of("topologyManagerPolicy", &config.topology_manager_policy, &policies)?;
    one_of("topologyManagerScope", &config.topology_manager_scope, &["", "container", "pod"])?;
    topology_options(config)?;
    let restart = config.options.crash_loop_back_off.max_container_restart_period.map(|p| p.0);
    if restart.is_some_and(|p| p < Duration::from_secs(1) || p > Duration::from_secs(300)) {
        return Err(ValidationError::RestartPeriodOutOfRange);
    }
    if !(Duration::from_millis(1)..=Duration::from_secs(1)).contains(&config.cpu_cfs_quota_period.0) {
        return Err(ValidationError::QuotaPeriodOutOfRange);
    }
    if config.options.memory_throttling_factor.is_some_and(|factor| factor <= 0.0 || factor > 1.0) {
        return Err(ValidationError::ThrottlingFactorOutOfRange);
    }
    one_of("memoryReservationPolicy", &config.options.memory_reservation_policy, &["", "None", "TieredReservation"])?;
    reservation("systemReserved", &config.system_reserved)?;
    reservation("kubeReserved", &config.kube_reserved)?;
    images(config)?;
    config.tls_options()?;
    thresholds::parse(config).map(drop)?;
    shutdown(config)?;
    if config.max_parallel_image_pulls.is_some_and(|n| n > 1) && config.serialize_image_pulls {
        return Err(ValidationError::ParallelPullsWhileSerialized);
    }
    if config.container_log_max_files < 2 {
        return Err(ValidationError::TooFewLogFiles);
    }
    match Quantity::parse(&config.container_log_max_size) {
        Ok(size) if size.value() > 0 => Ok(()),
        _ => Err(ValidationError::InvalidLogSize { value: config.container_log_max_size.clone() }),
    }
}

fn shutdown(config: &KubeletConfiguration) -> Result<(), ValidationError> {
    let by_priority = &config.options.shutdown_grace_period_by_pod_priority;
    if config.shutdown_grace_period_critical_pods > config.shutdown_grace_period {
        return Err(ValidationError::CriticalGracePeriodTooLong);
    }
    if !by_priority.is_empty() && !config.shutdown_grace_period.is_zero() {
        return Err(ValidationError::ConflictingGracePeriods);
    }
    Ok(())
}

const CPU_OPTIONS: &[&str] = &[
    "full-pcpus-only",
    "distribute-cpus-across-numa",
    "align-by-socket",
    "strict-cpu-reservation",
    "prefer-align-cpus-by-uncorecache",
];

fn cpu_manager(config: &KubeletConfiguration) -> Result<(), ValidationError> {
    CpuSet::parse(&config.reserved_system_cpus).map_err(ValidationError::InvalidReservedCpus)?;
    let options = &config.options.cpu_manager_policy_options;
    let is_static = config.cpu_manager_policy == "static";
    for (name, value) in options {
        let field = format!("cpuManagerPolicyOptions[{name}]");
        if !CPU_OPTIONS.contains(&name.as_str()) {
            return Err(ValidationError::UnknownCpuOption { field, supported: CPU_OPTIONS.join(", ") });
        }
        one_of(&field, value, &["true", "false"])?;
        if !is_static {
            return Err(ValidationError::RequiresStaticPolicy { field });
        }
    }
    let is = |name: &str| options.get(name).is_some_and(|v| v == "true");
    if is("prefer-align-cpus-by-uncorecache") && is("distribute-cpus-across-numa") {
        return Err(ValidationError::ConflictingCpuOptions);
    }
    if is("align-by-socket") && config.topology_manager_policy == "single-numa-node" {
        return Err(ValidationError::AlignBySocketOnSingleNode);
    }
    if is_static && config.reserved_system_cpus.is_empty() && config.reserved("cpu") <= 0 {
        return Err(ValidationError::NoReservedCpus);
    }
    Ok(())
}

/// Checks syntax only; the memory manager checks the amounts against the hardware.
fn memory_manager(config: &KubeletConfiguration) -> Result<(), ValidationError> {
    for (index, entry) in config.options.reserved_memory.iter().enumerate() {
        for (kind, text) in &entry.limits {
            let field = format!("reservedMemory[{index}].limits.{kind}");
            if kind != "memory" && !kind.starts_with("hugepages-") {
                return Err(ValidationError::NotMemory { field });
            }
            if !Quantity::parse(text).is_ok_and(|q| q.value() > 0) {
                return Err(ValidationError::NotPositive { field, value: text.to_owned() });
            }
        }
    }
    if config.memory_manager_policy == "Static" && config.options.reserved_memory.is_empty() {
        return Err(ValidationError::NoReservedMemory);
    }
    Ok(())
}

fn topology_options(config: &KubeletConfiguration) -> Result<(), ValidationError> {
    for (name, value) in &config.options.topology_manager_policy_options {
        let field = format!("topologyManagerPolicyOptions[{name}]");
        match name.as_str() {
            "prefer-closest-numa-nodes" => one_of(&field, value, &["true", "false"])?,
            "max-allowable-numa-nodes" => {
                let least = super::NUMA_NODES_MAX;
                if value.parse::<u32>().map_or(true, |n| n < least || n > 16) {
                    return Err(ValidationError::NumaLimitOutOfRange { field, value: value.to_owned(), min: least });
                }
            }
            _ => return Err(ValidationError::UnknownOption { field }),
        }
    }
    Ok(())
}

fn one_of(field: &str, value: &str, allowed: &[&str]) -> Result<(), ValidationError> {
    if allowed.contains(&value) {
        return Ok(());
    }
    let known: Vec<String> = allowed.iter().filter(|a| !a.is_empty()).map(|a| format!("{a:?}")).collect();
    let known = if known.is_empty() { "no value".to_owned() } else { known.join(", ") };
    Err(ValidationError::Unsupported { field: field.to_owned(), value: value.to_owned(), supported: known })
}

fn reservation(field: &str, amounts: &Map) -> Result<(), ValidationError> {
    for (resource, text) in amounts {
        if !matches!(resource.as_str(), "cpu" | "memory" | "ephemeral-storage" | "pid") {
            return Err(ValidationError::NotReservable { field: field.to_owned(), resource: resource.to_owned() });
        }
        Quantity::parse(text).map_err(|_| ValidationError::InvalidQuantity {
            field: field.to_owned(),
            resource: resource.to_owned(),
            value: text.to_owned(),
        })?;
    }
    Ok(())
}

fn images(config: &KubeletConfiguration) -> Result<(), ValidationError> {
    let percent = [
        ("imageGCHighThresholdPercent", config.image_gc_high_threshold_percent),
        ("imageGCLowThresholdPercent", config.image_gc_low_threshold_percent),
    ];
    for (field, value) in percent {
        if !(0..=100).contains(&value) {
            return Err(ValidationError::InvalidPercentage { field, value });
        }
    }
    if config.image_gc_low_threshold_percent >= config.image_gc_high_threshold_percent {
        return Err(ValidationError::GcThresholdsInverted);
    }
    let policy = &config.options.image_pull_credentials_verification_policy;
    let list = &config.options.preloaded_images_verification_allowlist;
    let policies = ["", "NeverVerify", "NeverVerifyPreloadedImages", "NeverVerifyAllowlistedImages", "AlwaysVerify"];
    one_of("imagePullCredentialsVerificationPolicy", policy, &policies)?;
    if !list.is_empty() && policy != "NeverVerifyAllowlistedImages" {
        return Err(ValidationError::AllowlistWithoutPolicy);
    }
    for (index, pattern) in list.iter().enumerate() {
        image_reference::check_pattern(pattern).map_err(|source| ValidationError::InvalidPattern {
            index,
            pattern: pattern.to_owned(),
            source,
        })?;
    }
    Ok(())
}
