//! The order of API versions by their names.

use std::cmp::Ordering;

/// Orders versions from most to least preferred: v10, v2, v1, v3beta2, v1beta1, v2alpha1, then other names.
pub fn compare_versions(a: &str, b: &str) -> Ordering {
    version_rank(b).cmp(&version_rank(a)).then_with(|| a.cmp(b))
}

/// Returns stability, major and minor number of a version that follows the convention.
fn version_rank(version: &str) -> Option<(u8, u64, u64)> {
    let number = |text: &str| text.parse().ok().filter(|_| !text.starts_with('+'));
    let rest = version.strip_prefix('v')?;
    let split = |stability, word| rest.split_once(word).map(|(major, minor)| (stability, major, minor));
    let (stability, major, minor) = split(0, "alpha").or_else(|| split(1, "beta")).unwrap_or((2, rest, "0"));
    Some((stability, number(major)?, number(minor)?))
}
