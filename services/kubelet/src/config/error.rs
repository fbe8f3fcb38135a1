//! Errors of the `config` module.

use super::thresholds::ThresholdError;
use crate::cpuset::CpuSetError;
use crate::image_reference::PatternError;

/// An invalid setting. Each message starts with the field's path, which locates its line in the file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValidationError {
    #[error("crashLoopBackOff.maxContainerRestartPeriod: must be between 1s and 300s")]
    RestartPeriodOutOfRange,
    #[error("cpuCFSQuotaPeriod: must be between 1ms and 1s")]
    QuotaPeriodOutOfRange,
    #[error("memoryThrottlingFactor: must be greater than 0 and less than or equal to 1.0")]
    ThrottlingFactorOutOfRange,
    #[error("maxParallelImagePulls: must not be larger than 1 unless serializeImagePulls is false")]
    ParallelPullsWhileSerialized,
    #[error("containerLogMaxFiles: must be at least 2")]
    TooFewLogFiles,
    #[error("containerLogMaxSize: {value:?} is not a size")]
    InvalidLogSize { value: String },
    #[error("shutdownGracePeriodCriticalPods: must not be longer than shutdownGracePeriod")]
    CriticalGracePeriodTooLong,
    #[error("shutdownGracePeriodByPodPriority: cannot be set together with shutdownGracePeriod")]
    ConflictingGracePeriods,
    #[error("{field}: {value:?} is unknown")]
    UnknownName { field: &'static str, value: String },
    #[error("reservedSystemCPUs: {0}")]
    InvalidReservedCpus(#[source] CpuSetError),
    #[error("{field}: unknown option, only {supported}")]
    UnknownCpuOption { field: String, supported: String },
    #[error("{field}: only with cpuManagerPolicy static")]
    RequiresStaticPolicy { field: String },
    #[error(
        "cpuManagerPolicyOptions: prefer-align-cpus-by-uncorecache and distribute-cpus-across-numa exclude each \
         other"
    )]
    ConflictingCpuOptions,
    #[error("cpuManagerPolicyOptions[align-by-socket]: not with topologyManagerPolicy single-numa-node")]
    AlignBySocketOnSingleNode,
    #[error("cpuManagerPolicy: static needs reservedSystemCPUs, or cpu in systemReserved or kubeReserved")]
    NoReservedCpus,
    #[error("{field}: only memory and hugepages-<size> can be reserved")]
    NotMemory { field: String },
    #[error("{field}: {value:?} is not an amount above zero")]
    NotPositive { field: String, value: String },
    #[error("reservedMemory: memoryManagerPolicy Static needs it")]
    NoReservedMemory,
    #[error("{field}: {value:?} is not a number from {min} to 16")]
    NumaLimitOutOfRange { field: String, value: String, min: u32 },
    #[error("{field}: unknown option")]
    UnknownOption { field: String },
    #[error("{field}: {value:?} is not supported, only {supported}")]
    Unsupported { field: String, value: String, supported: String },
    #[error("{field}.{resource}: only cpu, memory, ephemeral-storage and pid can be reserved")]
    NotReservable { field: String, resource: String },
    #[error("{field}.{resource}: {value:?} is not a quantity")]
    InvalidQuantity { field: String, resource: String, value: String },
    #[error("{field}: {value} is not a percentage")]
    InvalidPercentage { field: &'static str, value: i64 },
    #[error("imageGCLowThresholdPercent: must be below imageGCHighThresholdPercent")]
    GcThresholdsInverted,
    #[error(
        "preloadedImagesVerificationAllowlist: only with imagePullCredentialsVerificationPolicy \
         NeverVerifyAllowlistedImages"
    )]
    AllowlistWithoutPolicy,
    #[error("preloadedImagesVerificationAllowlist[{index}]: {pattern:?} {source}")]
    InvalidPattern { index: usize, pattern: String, source: PatternError },
    #[error(transparent)]
    Eviction(#[from] ThresholdError),
}

/// A configuration file whose content is not acceptable.
#[derive(Debug, thiserror::Error)]
pub enum ContentError {
    /// A syntax, type or validation error, as `config_file` reports it with its line number.
    #[error("{report}")]
    Located { report: String },
    #[error("kind must be KubeletConfiguration of kubelet.config.k8s.io/v1beta1")]
    WrongKind,
}
