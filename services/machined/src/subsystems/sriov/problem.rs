//! Describes why parts of the SR-IOV configuration, `machine.devices.sriov`, could not be applied.

use std::fmt;

const FIELD: &str = "machine.devices.sriov";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Problem {
    /// The index of the entry in `machine.devices.sriov`.
    pub(super) entry: Option<usize>,
    /// The PCI address of the physical function.
    pub(super) pf: Option<String>,
    pub(super) reason: Reason,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Reason {
    #[error("selector matches no device that can have virtual functions")]
    NoMatchingDevice,
    #[error("selector: {0}")]
    Selector(String),
    #[error("entry {0} selects it too, so it is left as it is")]
    SelectedTwice(usize),
    #[error("it has no driver")]
    NoDriver,
    #[error("its interface is not on the machine")]
    NoInterface,
    #[error("it is not a NIC, so mac, vlan, trust and spoofCheck do not apply")]
    NotANic,
    #[error("count is {count}, but it can have only {limit} functions")]
    TooMany { count: usize, limit: u16 },
    #[error("{field} cannot change while {device} is held by {holder}")]
    InUse { field: &'static str, device: String, holder: String },
    #[error("function {number}: driver {driver} needs an IOMMU; turn it on in the firmware")]
    NoIommu { number: u16, driver: String },
    #[error("{step}: {reason}")]
    Failed { step: String, reason: String },
    #[error("the machine shares its host's kernel")]
    SharedKernel,
}

impl Problem {
    /// Returns a problem that concerns no particular entry or device.
    pub(super) fn general(reason: Reason) -> Self {
        Self { entry: None, pf: None, reason }
    }

    pub(super) fn is_in_use(&self) -> bool {
        matches!(self.reason, Reason::InUse { .. })
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entry = self.entry.map(|index| format!("[{index}]")).unwrap_or_default();
        let pf = self.pf.as_ref().map(|address| format!(" device {address}:")).unwrap_or_default();
        write!(f, "{FIELD}{entry}:{pf} {}", self.reason)
    }
}
