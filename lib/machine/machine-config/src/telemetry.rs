//! The section `cluster.telemetry`: metrics, their history, alerts, and logs that outlive their pods.

use std::ops::RangeInclusive;

use apimachinery::quantity::Quantity;
use telemetry_api::Settings;
use telemetry_api::series::Labels;
use telemetry_api::settings::{Alerts, Endpoint, Retention};

use crate::reader::{Field, Map};
use crate::settings::{distinct, duration, receiver};
use crate::values::Invalid;

const SECONDS: RangeInclusive<u64> = 60..=365 * 24 * 3600;
const BYTES: RangeInclusive<u64> = 16 << 20..=1 << 40;
/// Loki takes 15 labels for a stream, some of which are ours.
const MAX_LABELS: usize = 8;
/// Every series has these, so that an external one would never count.
const OWN_LABELS: [&str; 3] = ["instance", "job", "node"];
const DISABLED: &str = "cluster.telemetry.disabled";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Telemetry {
    /// Whether the API server serves `metrics.k8s.io` and `custom.metrics.k8s.io`.
    pub metrics_apis: bool,
    /// Without the log destinations, which belong to the machine.
    pub settings: Settings,
}

impl Default for Telemetry {
    fn default() -> Self {
        Telemetry { metrics_apis: true, settings: Settings::default() }
    }
}

/// Returns `None` if the whole is switched off.
pub(crate) fn read(map: Map<'_>, has_log_destinations: bool) -> Option<Telemetry> {
    let switch = map.optional("disabled").filter(|field| field.boolean() == Some(true));
    if let Some(field) = switch.as_ref().filter(|_| has_log_destinations) {
        field.reject("cannot be combined with machine.logging.destinations, to which telemetry sends the logs");
    }
    let off = switch.map(|_| DISABLED);
    let section = |name| map.optional(name).map(|field| field.map());
    let is_on = |name| section(name).and_then(|part| only_flag(part, "disabled")).is_none();
    let metrics_apis = is_on("metricsAPIs");
    let settings = Settings {
        external_labels: map.optional("externalLabels").map(|field| labels(&field)).unwrap_or_default(),
        scrape_pods: is_on("scrapePods"),
        history: retention(section("history"), Retention::HISTORY),
        remote_write: receivers(&map, "remoteWrite", receiver::http_url, off),
        victoria_metrics: section("victoriaMetrics")
            .and_then(|part| only_flag(part, "enabled"))
            .inspect(|field| refuse_if_off(field, off))
            .is_some(),
        alerts: section("alerts").map_or_else(|| Some(Alerts::default()), |part| alerts(part, off)),
        logs: retention(section("logs"), Retention::LOGS),
        log_destinations: Vec::new(),
    };
    map.finish();
    off.is_none().then_some(Telemetry { metrics_apis, settings })
}

/// Returns a field if it is true.
fn flag<'a>(map: &Map<'a>, name: &'static str) -> Option<Field<'a>> {
    map.optional(name).filter(|field| field.boolean() == Some(true))
}

fn only_flag<'a>(map: Map<'a>, name: &'static str) -> Option<Field<'a>> {
    let field = flag(&map, name);
    map.finish();
    field
}

/// Somebody who names a server relies on it getting something. `off` is the setting that would prevent that.
fn refuse_if_off(field: &Field<'_>, off: Option<&str>) {
    if let Some(switch) = off {
        field.reject(format!("cannot be combined with {switch}"));
    }
}

fn alerts(map: Map<'_>, off: Option<&str>) -> Option<Alerts> {
    let off = off.or(flag(&map, "disabled").map(|_| "cluster.telemetry.alerts.disabled"));
    let alertmanagers = receivers(&map, "alertmanagers", base_url, off);
    let webhooks = receivers(&map, "webhooks", receiver::http_url, off);
    map.finish();
    off.is_none().then_some(Alerts { alertmanagers, webhooks })
}

fn base_url(url: &str) -> Result<String, Invalid> {
    let base = receiver::http_url(url.trim_end_matches('/'))?;
    if base.contains('?') || base.ends_with("/api/v2/alerts") {
        return Err("must be Alertmanager's own address, without /api/v2/alerts or a query".into());
    }
    Ok(base)
}

fn receivers(
    map: &Map<'_>,
    name: &'static str,
    url: fn(&str) -> Result<String, Invalid>,
    off: Option<&str>,
) -> Vec<Endpoint> {
    distinct(&map.items(name), |field| {
        refuse_if_off(field, off);
        let item = field.map();
        let endpoint = receiver::endpoint(&item, item.required("url").and_then(|f| f.parse_secret(url)));
        item.finish();
        endpoint
    })
}

fn retention(map: Option<Map<'_>>, default: Retention) -> Option<Retention> {
    let Some(map) = map else { return Some(default) };
    let is_on = flag(&map, "disabled").is_none();
    let time = map.optional("retention").and_then(|field| duration(&field, SECONDS));
    let bytes = map.optional("size").and_then(|field| field.parse(size)).unwrap_or(default.bytes);
    map.finish();
    is_on.then_some(Retention { seconds: time.map_or(default.seconds, |time| time.as_secs()), bytes })
}

fn size(text: &str) -> Result<u64, Invalid> {
    let bytes = Quantity::parse(text).ok().and_then(|quantity| u64::try_from(quantity.value()).ok());
    bytes.filter(|bytes| BYTES.contains(bytes)).ok_or("is not a size from 16Mi to 1Ti".into())
}

fn labels(field: &Field<'_>) -> Labels {
    let mut labels = Labels::new();
    for (name, value) in field.map().all() {
        let is_word = name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
        if !is_word || !name.starts_with(|first: char| !first.is_ascii_digit()) || name.starts_with("__") {
            value.reject("is not the name of a label (letters, digits and underscores; no digit or __ at the start)");
        } else if OWN_LABELS.contains(&name) {
            value.reject("is managed by the system and cannot be set");
        }
        labels.extend(value.text().map(|text| (name.to_owned(), text.to_owned())));
    }
    if labels.len() > MAX_LABELS {
        field.reject(format!("can have at most {MAX_LABELS} labels"));
    }
    labels
}

#[cfg(test)]
mod tests;
