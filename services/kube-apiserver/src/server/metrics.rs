//! The /metrics page: request metrics plus those of audit, storage, flow control and the process.

use super::routes::version;
use crate::flowcontrol;
use crate::metrics::{self, family, line};
use crate::state::State;
use daemon::metrics::Page;

pub fn text(state: &State) -> String {
    let mut out = metrics::text(&state.metrics);
    family(&mut out, "apiserver_audit_event_total", "counter");
    line(&mut out, "apiserver_audit_event_total", "", state.audit.as_ref().map_or(0, |audit| audit.events()));
    family(&mut out, "aggregator_unavailable_apiservice", "gauge");
    for server in &state.aggregator.view().servers {
        let labels = format!("name={:?}", server.name);
        line(&mut out, "aggregator_unavailable_apiservice", &labels, u8::from(!server.is_available()));
    }
    objects(&mut out, state);
    state.storage.store().metrics().text(&mut out);
    family(&mut out, "kubernetes_build_info", "gauge");
    line(&mut out, "kubernetes_build_info", &build(), 1);
    if let Some(flow) = state.limiter.flow_control() {
        flowcontrol::metrics::text(&mut out, flow);
    }
    let mut page = Page::default();
    page.process();
    out.push_str(&page.into_text());
    out
}

/// Formats the fields of /version as labels.
fn build() -> String {
    let version = version();
    let fields = [
        ("build_date", "buildDate"),
        ("compiler", "compiler"),
        ("git_commit", "gitCommit"),
        ("git_tree_state", "gitTreeState"),
        ("git_version", "gitVersion"),
        ("go_version", "goVersion"),
        ("major", "major"),
        ("minor", "minor"),
        ("platform", "platform"),
    ];
    fields.map(|(label, field)| format!("{label}={}", version[field])).join(",")
}

fn objects(out: &mut String, state: &State) {
    let sizes = state.storage.sizes();
    family(out, "apiserver_resource_objects", "gauge");
    for (res, objects) in &sizes {
        let labels = format!("group=\"{}\",resource=\"{}\"", res.group(), res.plural());
        line(out, "apiserver_resource_objects", &labels, objects);
    }
    family(out, "apiserver_storage_objects", "gauge");
    for (res, objects) in &sizes {
        line(out, "apiserver_storage_objects", &format!("resource=\"{}\"", res.group_resource()), objects);
    }
}
