//! The /metrics page: request metrics plus those of audit, storage, flow control and the process.

use super::routes::version;
use crate::metrics::{self, family, line};
use crate::state::State;
use crate::{change_queue, flowcontrol};
use daemon::metrics::Page;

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
    let mut out = metrics::text(&state.metrics);
    family(&mut out, "apiserver_audit_event_total", "counter", "Events written to the audit log.");
    line(&mut out, "apiserver_audit_event_total", "", state.audit.as_ref().map_or(0, |audit| audit.events()));
    api_services(&mut out, state);
    objects(&mut out, state);
    state.storage.store().metrics().text(&mut out);
    if let Some(flow) = state.limiter.flow_control() {
        flowcontrol::metrics::text(&mut out, flow);
    }
    let mut page = Page::default();
    controller::metrics::work_queues(&mut page, &change_queue::metrics());
    let version = version();
    let build = BUILD.map(|(label, field)| (label, version[field].as_str().unwrap_or_default()));
    out.push_str(&client::metrics::finish_with_build(page, &build));
    out
}

fn api_services(out: &mut String, state: &State) {
    const OUTAGES: &str = "aggregator_unavailable_apiservice_total";
    let view = state.aggregator.view();
    family(out, "aggregator_unavailable_apiservice", "gauge", "1 if the APIService is unavailable, else 0.");
    for server in &view.servers {
        let labels = format!("name={:?}", server.name);
        line(out, "aggregator_unavailable_apiservice", &labels, u8::from(!server.is_available()));
    }
    family(out, OUTAGES, "counter", "Times that the APIService has become unavailable, by reason.");
    for server in &view.servers {
        for (reason, count) in server.outages.lock().iter() {
            line(out, OUTAGES, &format!("name={:?},reason={reason:?}", server.name), count);
        }
    }
}

fn objects(out: &mut String, state: &State) {
    let sizes = state.storage.sizes();
    family(out, "apiserver_resource_objects", "gauge", "Stored objects, by group and resource.");
    for (res, objects) in &sizes {
        let labels = format!("group=\"{}\",resource=\"{}\"", res.group(), res.plural());
        line(out, "apiserver_resource_objects", &labels, objects);
    }
    family(out, "apiserver_storage_objects", "gauge", "Stored objects, by resource.");
    for (res, objects) in &sizes {
        line(out, "apiserver_storage_objects", &format!("resource=\"{}\"", res.group_resource()), objects);
    }
}
