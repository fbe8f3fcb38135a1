//! Renders [`Metrics`] in the Prometheus text format.

use super::{
    ADMISSION_BUCKETS, CERTIFICATE_BUCKETS, EVENT_SIZE_BUCKETS, Histogram, LATENCY_BUCKETS, Labels, Metrics,
    SIZE_BUCKETS, Series, USERS, family, line,
};
use crate::request_info::Operation;
use api_resources::warnings;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Buckets of the SLI histogram: [`LATENCY_BUCKETS`] without the two smallest.
const SLI_BUCKETS: &[f64; 21] = match LATENCY_BUCKETS.last_chunk() {
    Some(bounds) => bounds,
    None => &[0.0; 21],
};

impl Labels {
    fn text(&self) -> String {
        let Self { verb, group, version, resource, subresource, scope, .. } = self;
        format!(
            "component=\"apiserver\",group=\"{group}\",resource=\"{resource}\",scope=\"{scope}\",subresource=\"{subresource}\",verb=\"{verb}\",version=\"{version}\""
        )
    }

    fn text_with_dry_run(&self) -> String {
        self.text().replacen("component=\"apiserver\",", "component=\"apiserver\",dry_run=\"\",", 1)
    }
}

/// Renders the request, admission, watch and authentication metrics.
pub fn text(m: &Metrics) -> String {
    let mut out = String::new();
    let load = |gauge: &AtomicU64| gauge.load(Ordering::Relaxed);
    admission(&mut out, m);
    m.policies.text(&mut out);
    m.webhooks.text(&mut out);
    family(&mut out, "apiserver_current_inflight_requests", "gauge", "Requests that are being served.");
    for (kind, gauge) in [("mutating", &m.writing), ("readOnly", &m.reading)] {
        line(&mut out, "apiserver_current_inflight_requests", &format!("request_kind=\"{kind}\""), load(gauge));
    }
    family(&mut out, "apiserver_longrunning_requests", "gauge", "Open watches, logs and other streams.");
    for (labels, guard) in m.running.lock().iter() {
        line(&mut out, "apiserver_longrunning_requests", &labels.text(), Arc::strong_count(&guard.0) - 1);
    }
    requests(&mut out, &m.requests.lock());
    family(
        &mut out,
        "apiserver_request_terminations_total",
        "counter",
        "Requests that were throttled, timed out or panicked.",
    );
    for (labels, count) in m.terminated.lock().iter() {
        let text = format!("code=\"{}\",{}", labels.code, labels.text());
        line(&mut out, "apiserver_request_terminations_total", &text, count);
    }
    events(&mut out, m);
    authentication(&mut out, m);
    out
}

fn admission(out: &mut String, m: &Metrics) {
    const NAME: &str = "apiserver_admission_controller_admission_duration_seconds";
    family(out, NAME, "histogram", "Time that admission plugins take.");
    for (name, cells) in &m.admission {
        let cells = cells.lock();
        for (index, cell) in cells.iter().enumerate().filter(|(_, cell)| cell.count() > 0) {
            let phase = if index < 8 { "admit" } else { "validate" };
            let operation = Operation::ALL[index / 2 % 4].name();
            let rejected = index % 2 == 1;
            let labels = format!("name=\"{name}\",operation=\"{operation}\",rejected=\"{rejected}\",type=\"{phase}\"");
            cell.text(out, NAME, &labels, &ADMISSION_BUCKETS);
        }
    }
}

fn requests(out: &mut String, series: &BTreeMap<Labels, Series>) {
    family(out, "apiserver_request_total", "counter", "Finished requests.");
    for (labels, one) in series {
        let text = format!("code=\"{}\",{}", labels.code, labels.text_with_dry_run());
        line(out, "apiserver_request_total", &text, one.durations.count());
    }
    // Durations and sizes have no `code` label.
    let mut merged: BTreeMap<Labels, Series> = BTreeMap::new();
    for (labels, one) in series {
        let sum = merged.entry(Labels { code: 0, ..labels.clone() }).or_default();
        sum.durations.add(&one.durations);
        sum.own_durations.add(&one.own_durations);
        sum.sizes.add(&one.sizes);
    }
    let help = "Time that requests take.";
    histograms(out, ("apiserver_request_duration_seconds", help), &LATENCY_BUCKETS, &merged, |labels, one| {
        Some((labels.text_with_dry_run(), one.durations.clone()))
    });
    let help =
        "Time that requests take, without their waits for a seat and for admission webhooks. Streams are left out.";
    histograms(out, ("apiserver_request_sli_duration_seconds", help), SLI_BUCKETS, &merged, |labels, one| {
        (!labels.is_long_running()).then(|| (labels.text(), one.own_durations.coarser()))
    });
    histograms(
        out,
        ("apiserver_response_sizes", "Bytes of the responses to reads."),
        &SIZE_BUCKETS,
        &merged,
        |labels, one| (one.sizes.count() > 0).then(|| (labels.text(), one.sizes.clone())),
    );
    family(out, "apiserver_requested_deprecated_apis", "gauge", "1 for each deprecated API that was requested.");
    let deprecated = merged.keys().filter(|l| warnings::deprecation(&l.group, &l.version, &l.resource).is_some());
    let deprecated: BTreeSet<String> = deprecated
        .map(|Labels { group, version, resource, subresource, .. }| {
            format!("group=\"{group}\",removed_release=\"\",resource=\"{resource}\",subresource=\"{subresource}\",version=\"{version}\"")
        })
        .collect();
    deprecated.iter().for_each(|labels| line(out, "apiserver_requested_deprecated_apis", labels, 1));
}

fn histograms<const N: usize>(
    out: &mut String,
    (name, help): (&str, &str),
    bounds: &[f64; N],
    series: &BTreeMap<Labels, Series>,
    of: impl Fn(&Labels, &Series) -> Option<(String, Histogram<N>)>,
) {
    family(out, name, "histogram", help);
    for (labels, histogram) in series.iter().filter_map(|(labels, one)| of(labels, one)) {
        histogram.text(out, name, &labels, bounds);
    }
}

fn events(out: &mut String, m: &Metrics) {
    let series: Vec<(String, Histogram<8>)> = m
        .events
        .lock()
        .iter()
        .map(|((group, version, resource), sizes)| {
            (format!("group=\"{group}\",resource=\"{resource}\",version=\"{version}\""), sizes.lock().clone())
        })
        .collect();
    family(out, "apiserver_watch_events_sizes", "histogram", "Bytes of the events sent to watches.");
    series
        .iter()
        .for_each(|(labels, sizes)| sizes.text(out, "apiserver_watch_events_sizes", labels, &EVENT_SIZE_BUCKETS));
    family(out, "apiserver_watch_events_total", "counter", "Events sent to watches.");
    series.iter().for_each(|(labels, sizes)| line(out, "apiserver_watch_events_total", labels, sizes.count()));
}

fn authentication(out: &mut String, m: &Metrics) {
    const EXPIRATION: &str = "apiserver_client_certificate_expiration_seconds";
    family(out, EXPIRATION, "histogram", "Remaining life of the client certificate, for each request with one.");
    m.certificates.lock().text(out, EXPIRATION, "", &CERTIFICATE_BUCKETS);
    family(out, "authenticated_user_requests", "counter", "Authenticated requests, by user or kind of user.");
    for (user, count) in USERS.iter().chain(&["email_id", "other"]).zip(&m.users) {
        let count = count.load(Ordering::Relaxed);
        if count > 0 {
            line(out, "authenticated_user_requests", &format!("username=\"{user}\""), count);
        }
    }
    family(out, "authentication_attempts", "counter", "Attempts to authenticate, by result.");
    for (result, count) in ["success", "failure", "error"].iter().zip(&m.attempts) {
        line(out, "authentication_attempts", &format!("result=\"{result}\""), count.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::super::Phase;
    use super::*;
    use crate::admission::PLUGINS;
    use std::time::Duration;

    #[test]
    fn one_request_feeds_all_request_metrics() {
        let metrics = Metrics::default();
        let get = Labels { verb: "GET", ..Labels::default() };
        for (code, millis, waited) in [(200, 1, 0), (200, 9030, 9000), (404, 70_000, 0)] {
            metrics.record(&get, code, Duration::from_millis(millis), Duration::from_millis(waited), Some(5000));
        }
        let watch = Labels { verb: "WATCH", version: "v1".into(), resource: "endpoints".into(), ..Labels::default() };
        metrics.record(&watch, 200, Duration::from_millis(1), Duration::ZERO, None);
        let mut out = String::new();
        requests(&mut out, &metrics.requests.lock());
        let series =
            "component=\"apiserver\",group=\"\",resource=\"\",scope=\"\",subresource=\"\",verb=\"GET\",version=\"\"";
        let with_dry_run = series.replacen(',', ",dry_run=\"\",", 1);
        let expected = [
            "apiserver_request_total{code=\"200\",component=\"apiserver\",dry_run=\"\",group=\"\",resource=\"\",scope=\"\",subresource=\"\",verb=\"GET\",version=\"\"} 2".to_string(),
            format!("apiserver_request_duration_seconds_bucket{{{with_dry_run},le=\"0.005\"}} 1"),
            format!("apiserver_request_sli_duration_seconds_bucket{{{series},le=\"0.05\"}} 2"),
            format!("apiserver_request_sli_duration_seconds_bucket{{{series},le=\"5\"}} 2"),
            format!("apiserver_request_sli_duration_seconds_bucket{{{series},le=\"60\"}} 2"),
            format!("apiserver_request_sli_duration_seconds_count{{{series}}} 3"),
            format!("apiserver_response_sizes_bucket{{{series},le=\"1e+06\"}} 3"),
            "apiserver_requested_deprecated_apis{group=\"\",removed_release=\"\",resource=\"endpoints\",subresource=\"\",version=\"v1\"} 1".to_string(),
        ];
        for part in expected {
            assert!(out.contains(&part), "{part} in {out}");
        }
        assert!(!out.contains("sli_duration_seconds_count{component=\"apiserver\",group=\"\",resource=\"endpoints\""));
        assert!(!out.contains("response_sizes_count{component=\"apiserver\",group=\"\",resource=\"endpoints\""));
    }

    #[test]
    fn admission_is_recorded_per_plugin() {
        let metrics = Metrics::new(PLUGINS.iter().map(|plugin| plugin.name()));
        let elapsed = Duration::from_millis(1);
        metrics.record_admission(0, Phase::Admit, Operation::Create, false, elapsed);
        metrics.record_admission(0, Phase::Validate, Operation::Connect, true, elapsed);
        metrics.record_admission(PLUGINS.len() - 1, Phase::Validate, Operation::Delete, false, elapsed);
        let mut out = String::new();
        admission(&mut out, &metrics);
        let first = PLUGINS[0].name();
        let last = PLUGINS[PLUGINS.len() - 1].name();
        for labels in [
            format!("name=\"{first}\",operation=\"CREATE\",rejected=\"false\",type=\"admit\""),
            format!("name=\"{first}\",operation=\"CONNECT\",rejected=\"true\",type=\"validate\""),
            format!("name=\"{last}\",operation=\"DELETE\",rejected=\"false\",type=\"validate\""),
        ] {
            assert!(out.contains(&format!("_count{{{labels}}} 1")), "{labels} in {out}");
        }
        assert_eq!(out.matches("_count").count(), 3);
    }

    #[test]
    fn users_and_their_certificates_are_counted() {
        let metrics = Metrics::default();
        metrics.record_certificate(700_000);
        let users = ["admin", "a@b", "root", "root"];
        users.iter().for_each(|user| metrics.record_user(user));
        let mut out = String::new();
        authentication(&mut out, &metrics);
        for want in [
            "expiration_seconds_bucket{le=\"604800\"} 0",
            "expiration_seconds_bucket{le=\"2.592e+06\"} 1",
            "username=\"admin\"} 1",
            "username=\"email_id\"} 1",
            "username=\"other\"} 2",
        ] {
            assert!(out.contains(want), "{want} in {out}");
        }
    }
}
