//! The /metrics page: request metrics plus those of audit, storage, flow control and the process.

use super::routes::version;
use crate::admission::budget_usage;
use crate::flowcontrol;
use crate::metrics;
use crate::state::State;
use daemon::metrics::{Family, Page};

/// The labels of `kubernetes_build_info` that only this server has, with their fields in /version.
const BUILD: [(&str, &str); 6] = [
    ("build_date", "buildDate"),
    ("compiler", "compiler"),
    ("git_commit", "gitCommit"),
    ("git_tree_state", "gitTreeState"),
    ("go_version", "goVersion"),
    ("platform", "platform"),
];

pub fn text(state: &State) -> String {
    let mut page = Page::default();
    metrics::write(&mut page, &state.metrics);
    let audit_events = state.audit.as_ref().map_or(0, |audit| audit.events());
    page.single(Family::counter("apiserver_audit_event_total", "Events written to the audit log."), audit_events);
    api_services(&mut page, state);
    objects(&mut page, state);
    budget_usage::write_metrics(&mut page, state);
    state.storage.store().metrics().write(&mut page);
    if let Some(flow) = state.limiter.flow_control() {
        flowcontrol::metrics::write(&mut page, flow);
    }
    controller::metrics::write(&mut page);
    let version = version();
    let build = BUILD.map(|(label, field)| (label, version[field].as_str().unwrap_or_default()));
    client::metrics::finish_with_build(page, &build)
}

/// Renders `/metrics?collect=budgets`, which has only the usage of budgets. `telemetry` needs that for an alert, and
/// the whole page has thousands of series.
pub fn budgets(state: &State) -> String {
    let mut page = Page::default();
    budget_usage::write_metrics(&mut page, state);
    page.into_text()
}

fn api_services(page: &mut Page, state: &State) {
    let view = state.aggregator.view();
    let name = page
        .family(Family::gauge("aggregator_unavailable_apiservice", "1 if the APIService is unavailable, otherwise 0."));
    for server in &view.servers {
        page.sample(name, &[("name", &server.name)], u8::from(!server.is_available()));
    }
    let name = page.family(Family::counter(
        "aggregator_unavailable_apiservice_total",
        "Times that the APIService has become unavailable, by reason.",
    ));
    for server in &view.servers {
        for (reason, count) in server.outages.lock().iter() {
            page.sample(name, &[("name", &server.name), ("reason", reason)], count);
        }
    }
}

fn objects(page: &mut Page, state: &State) {
    let sizes = state.storage.sizes();
    let name = page.family(Family::gauge("apiserver_resource_objects", "Stored objects, by group and resource."));
    for (resource, objects) in &sizes {
        page.sample(name, &[("group", resource.group()), ("resource", resource.plural())], objects);
    }
    let name = page.family(Family::gauge("apiserver_storage_objects", "Stored objects, by resource."));
    for (resource, objects) in &sizes {
        page.sample(name, &[("resource", &resource.group_resource())], objects);
    }
}
