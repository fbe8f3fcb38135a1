//! The table of admission plugins, upstream's and Corten's own, against which the API server's flags
//! `--enable-admission-plugins` and `--disable-admission-plugins` are checked.

use State::{NoMeaning, Off, On, Refused, Required};

use crate::error::Error;

/// Whether an admission plugin runs, and whether the flags can change that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// The plugin runs unless it is disabled.
    On,
    /// The plugin runs only if it is enabled.
    Off,
    /// The plugin cannot be disabled, because the isolation of nodes or namespaces depends on it.
    Required,
    /// The name is accepted but has no effect: upstream's plugin does nothing, duplicates a required plugin, or guards
    /// an API that Corten does not serve.
    NoMeaning,
    /// Corten lacks the plugin, so enabling it is an error. The string is appended to the plugin's name in the error
    /// message.
    Refused(&'static str),
}

pub const PLUGINS: &[(&str, State)] = &[
    ("AlwaysAdmit", NoMeaning),
    ("AlwaysDeny", Refused("is not supported; use a ValidatingAdmissionPolicy")),
    ("AlwaysPullImages", Off),
    ("CertificateApproval", On),
    ("CertificateSigning", On),
    ("CertificateSubjectRestriction", On),
    ("ClaimStatusAuthorization", Required),
    ("ClusterTrustBundleAttest", On),
    ("DefaultIngressClass", On),
    ("DefaultStorageClass", On),
    ("DefaultTolerationSeconds", On),
    ("DenyServiceExternalIPs", Off),
    ("DeviceAdminAccess", Required),
    ("EscalationCheck", Required),
    ("EventRateLimit", Off),
    ("ExtendedResourceToleration", Off),
    ("GatewayBudget", On),
    ("ImagePolicyWebhook", Refused("is not supported; use a validating webhook or a ValidatingAdmissionPolicy")),
    ("IngressHostClaims", Required),
    ("LimitPodHardAntiAffinityTopology", Off),
    ("LimitRanger", On),
    ("MachinePorts", On),
    ("MutatingAdmissionPolicy", On),
    ("MutatingAdmissionWebhook", On),
    ("NamespaceAutoProvision", Refused("is not supported; create namespaces before their objects")),
    ("NamespaceBudget", On),
    ("NamespaceExists", NoMeaning),
    ("NamespaceLifecycle", Required),
    ("NodeDeclaredFeatureValidator", On),
    ("NodePodAddresses", On),
    ("NodeRestriction", Required),
    ("OwnerReferencesPermissionEnforcement", Off),
    ("PersistentVolumeClaimResize", On),
    ("PersistentVolumeLabel", NoMeaning),
    ("PodGroupProtection", NoMeaning),
    ("PodNetworks", Required),
    ("PodNodeSelector", Off),
    ("PodResizeValidator", On),
    ("PodSecurity", On),
    ("PodSecurityPolicy", Refused("is not supported; use PodSecurity")),
    ("PodTolerationRestriction", Off),
    ("PodTopologyLabels", On),
    ("Priority", On),
    ("ResourceQuota", On),
    ("RuntimeClass", On),
    ("SecurityContextDeny", Refused("is not supported; use PodSecurity")),
    ("ServiceAccount", On),
    ("StorageObjectInUseProtection", On),
    ("TaintNodesByCondition", On),
    ("ValidatingAdmissionPolicy", On),
    ("ValidatingAdmissionWebhook", On),
    ("VersionSkew", On),
];

/// Checks that a plugin of this name can run.
///
/// # Errors
/// The name is unknown, or Corten lacks the plugin.
pub fn check_name(name: &str) -> Result<(), Error> {
    check_enabled(name)
}

/// Checks a name in `--enable-admission-plugins`.
pub(crate) fn check_enabled(name: &str) -> Result<(), Error> {
    match find(name)? {
        (name, Refused(reason)) => Err(Error::Plugin(name, reason)),
        _ => Ok(()),
    }
}

/// Checks a name in `--disable-admission-plugins`.
pub(crate) fn check_disabled(name: &str) -> Result<(), Error> {
    match find(name)? {
        (name, Required) => Err(Error::Plugin(name, "is required and cannot be disabled")),
        _ => Ok(()),
    }
}

fn find(name: &str) -> Result<(&'static str, State), Error> {
    let known_names = PLUGINS.iter().map(|(name, _)| *name);
    let plugin = PLUGINS.iter().copied().find(|(known, _)| *known == name);
    plugin.ok_or_else(|| Error::unknown(format!("admission plugin {name}"), name, known_names))
}
