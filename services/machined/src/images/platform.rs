//! Decides which image platforms this machine can run, and which it prefers, as containerd does. A platform is written
//! `OS/ARCHITECTURE[/VARIANT]`.

use serde::Deserialize;

/// The fields that a descriptor's platform and an image's config share.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct Platform {
    os: String,
    architecture: String,
    variant: Option<String>,
}

impl Platform {
    /// Returns the platform's name, normalized as by containerd's `platforms.Normalize`. A missing OS defaults to
    /// Linux, and a missing architecture to this machine's.
    pub(super) fn name(&self) -> String {
        let os = if self.os.is_empty() { "linux" } else { &self.os };
        let architecture = match self.architecture.as_str() {
            "" => arch::NATIVE.oci,
            "x86_64" | "x86-64" => "amd64",
            "aarch64" => "arm64",
            "i386" => "386",
            other => other,
        };
        // An architecture's default variant is left out of the name.
        match (architecture, self.variant.as_deref().unwrap_or_default()) {
            (_, "") | ("amd64", "v1") | ("arm64", "v8" | "8") | ("arm", "v7" | "7") => format!("{os}/{architecture}"),
            (_, variant) => format!("{os}/{architecture}/{variant}"),
        }
    }
}

/// Ranks a platform as containerd's `platforms.Only` does, with 0 for the best; `None` if the machine cannot run it.
pub(super) fn rank(name: &str) -> Option<usize> {
    // The 32-bit architectures that this CPU can also run, in order of preference.
    let compatible: &[&str] = match arch::NATIVE.oci {
        "amd64" => &["386"],
        "arm64" => &["arm/v8", "arm", "arm/v6", "arm/v5"],
        _ => &[],
    };
    let architecture = name.strip_prefix("linux/")?;
    [arch::NATIVE.oci].iter().chain(compatible).position(|own| *own == architecture)
}

/// Like [`rank`], for a manifest that is not in an index. containerd runs such a manifest even if its variant is higher
/// than the machine's (such as `amd64/v3`), so that platform is accepted with the worst rank.
pub(super) fn rank_alone(name: &str) -> Option<usize> {
    rank(name).or_else(|| {
        let (without_variant, _) = name.rsplit_once('/')?;
        rank(without_variant).map(|_| usize::MAX)
    })
}
