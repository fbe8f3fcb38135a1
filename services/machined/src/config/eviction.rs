//! Finds out from the configuration how much of the data disk must stay free, or else the kubelet evicts pods.

use apimachinery::config_file::without_nulls;
use apimachinery::quantity::Quantity;
use component_flags::{CommandLine, KUBELET};
use machine_config::Kubelet;
use serde::Deserialize;
use serde_json::{Value, json};

/// The kubelet's eviction signals for free space on the data disk, with their default hard thresholds.
const SIGNALS: [(&str, &str); 2] = [("nodefs.available", "10%"), ("imagefs.available", "15%")];

/// The fields of a KubeletConfiguration that decide when pods are evicted.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Eviction {
    eviction_hard: Value,
    eviction_soft: Value,
    merge_default_eviction_settings: bool,
}

/// Returns the highest of the kubelet's disk eviction thresholds that are percentages, and the highest of those that
/// are sizes in bytes. Malformed thresholds are ignored here, since the kubelet itself rejects them.
pub(crate) fn keep_free(kubelet: &Kubelet) -> (u8, u64) {
    let mut fields = without_nulls(json!(kubelet.extra_config));
    // As in the kubelet, flags override the fields of the configuration file.
    let flags = kubelet.extra_args.iter().filter(|(name, _)| name.starts_with("eviction"));
    let flags = flags.flat_map(|(name, values)| values.iter().map(move |value| format!("--{name}={value}")));
    if let Ok(line) = CommandLine::new(KUBELET, std::iter::once("kubelet".to_owned()).chain(flags)) {
        line.override_fields(&mut fields);
    }
    let eviction: Eviction = serde_json::from_value(fields).unwrap_or_default();
    // Setting any hard threshold disables the kubelet's defaults, unless it is told to merge them.
    let has_defaults = eviction.eviction_hard.is_null() || eviction.merge_default_eviction_settings;
    let mut thresholds: Vec<&str> = Vec::new();
    for (signal, default) in SIGNALS {
        match eviction.eviction_hard[signal].as_str() {
            Some(hard) => thresholds.push(hard),
            None if has_defaults => thresholds.push(default),
            None => {}
        }
        thresholds.extend(eviction.eviction_soft[signal].as_str());
    }
    // The kubelet takes 100% to mean no threshold.
    thresholds.retain(|text| *text != "100%");
    let percent = thresholds.iter().copied().filter_map(parse_percent).max();
    let bytes = thresholds.iter().copied().filter_map(parse_bytes).max();
    (percent.unwrap_or_default(), bytes.unwrap_or_default())
}

/// Parses a threshold such as `2.5%`, and rounds it up.
fn parse_percent(threshold: &str) -> Option<u8> {
    let number = threshold.strip_suffix('%')?;
    Quantity::parse(number).ok()?.value().try_into().ok()
}

/// Parses a threshold such as `1Gi`.
fn parse_bytes(threshold: &str) -> Option<u64> {
    Quantity::parse(threshold).ok()?.value().try_into().ok()
}
