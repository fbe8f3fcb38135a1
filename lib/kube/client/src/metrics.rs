//! The metrics that all Kubernetes components share: those of client-go and of upstream's `component-base`.

use std::collections::BTreeMap;
use std::time::Duration;

use daemon::metrics::{Family, Histogram, Page};
use http::{Method, StatusCode};
use parking_lot::Mutex;

/// The Kubernetes version that the components implement, as `/version` shows it.
pub const GIT_VERSION: &str = concat!("v", apimachinery::level!(), ".0+corten");
/// The histogram buckets of client-go, which existing dashboards depend on.
const REQUEST_BUCKETS: [f64; 12] = [0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0];

/// The statistics of this process's requests, by host and method.
static REQUESTS: Mutex<BTreeMap<(String, String), Requests>> = Mutex::new(BTreeMap::new());

struct Requests {
    /// The number of requests by status code. `None` stands for requests without a response.
    codes: BTreeMap<Option<StatusCode>, u64>,
    durations: Histogram,
}

/// Records a request to `host` (with its port) that ended with `code`, or without a response.
pub fn observe_request(host: &str, method: &Method, code: Option<StatusCode>, duration: Duration) {
    let mut all = REQUESTS.lock();
    let fresh = || Requests { codes: BTreeMap::new(), durations: Histogram::new(REQUEST_BUCKETS) };
    let requests = all.entry((host.to_owned(), method.to_string())).or_insert_with(fresh);
    *requests.codes.entry(code).or_default() += 1;
    requests.durations.observe(duration.as_secs_f64());
}

/// Ends a component's page with `kubernetes_build_info`, `rest_client_*` and `process_*`.
pub fn finish(page: Page) -> String {
    finish_with_build(page, &[])
}

/// Like [`finish`], with more labels for `kubernetes_build_info`. The caller supplies the Git commit, because embedding
/// it in this crate would rebuild every component after each commit.
pub fn finish_with_build(mut page: Page, build: &[(&str, &str)]) -> String {
    let mut numbers = GIT_VERSION.trim_start_matches('v').split('.');
    let (major, minor) = (numbers.next().unwrap_or_default(), numbers.next().unwrap_or_default());
    let name = page.family(Family::gauge(
        "kubernetes_build_info",
        "Always 1. The labels give the component's Kubernetes version.",
    ));
    page.sample(name, &[build, &[("git_version", GIT_VERSION), ("major", major), ("minor", minor)]].concat(), 1);
    requests(&mut page);
    page.process();
    page.into_text()
}

fn requests(page: &mut Page) {
    let all = REQUESTS.lock();
    let name = page.family(Family::counter(
        "rest_client_requests_total",
        "Requests sent to the API server or to webhooks, by status code, host and method.",
    ));
    for ((host, method), requests) in all.iter() {
        for (code, count) in &requests.codes {
            let code = code.as_ref().map_or("<error>", StatusCode::as_str);
            page.sample(name, &[("code", code), ("host", host), ("method", method)], count);
        }
    }
    let name = page.family(Family::histogram(
        "rest_client_request_duration_seconds",
        "Time from sending a request until its response begins, by host and verb.",
    ));
    for ((host, method), requests) in all.iter() {
        page.histogram(name, &[("host", host), ("verb", method)], &requests.durations);
    }
}

/// The results of a component's health checks, for `/metrics/slis`. As upstream, a check appears after its first run.
/// The key is the check's name and the endpoint.
#[derive(Debug, Default)]
pub struct HealthChecks(Mutex<BTreeMap<(String, String), Results>>);

#[derive(Debug, Default)]
struct Results {
    is_healthy: bool,
    errors: u64,
    successes: u64,
}

impl HealthChecks {
    /// Records one run of the check `name` for `endpoint`, which is `healthz`, `livez` or `readyz`.
    pub fn record(&self, name: &str, endpoint: &str, is_healthy: bool) {
        let mut checks = self.0.lock();
        let results = checks.entry((name.to_owned(), endpoint.to_owned())).or_default();
        results.is_healthy = is_healthy;
        if is_healthy {
            results.successes += 1;
        } else {
            results.errors += 1;
        }
    }

    /// Renders `/metrics/slis`.
    pub fn page(&self) -> String {
        let checks = self.0.lock();
        let mut page = Page::default();
        let family = page.family(Family::gauge(
            "kubernetes_healthcheck",
            "1 if the health check passed when it last ran, otherwise 0.",
        ));
        for ((name, endpoint), results) in checks.iter() {
            page.sample(family, &[("name", name), ("type", endpoint)], u8::from(results.is_healthy));
        }
        let family = page
            .family(Family::counter("kubernetes_healthchecks_total", "Runs of each health check, by name and status."));
        for ((name, endpoint), results) in checks.iter() {
            for (status, count) in [("error", results.errors), ("success", results.successes)] {
                if count > 0 {
                    page.sample(family, &[("name", name), ("status", status), ("type", endpoint)], count);
                }
            }
        }
        page.process_start_time();
        page.into_text()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_lines(text: &str, lines: &[&str]) {
        for line in lines {
            assert!(text.lines().any(|found| found.starts_with(line)), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn every_page_ends_with_version_and_requests() {
        observe_request("a:1", &Method::GET, Some(StatusCode::OK), Duration::from_millis(20));
        observe_request("a:1", &Method::GET, None, Duration::from_secs(3));
        let lines = [
            &format!(
                r#"kubernetes_build_info{{git_version="{GIT_VERSION}",major="1",minor="{}"}} 1"#,
                apimachinery::level::MINOR
            ),
            r#"rest_client_requests_total{code="200",host="a:1",method="GET"} 1"#,
            r#"rest_client_requests_total{code="<error>",host="a:1",method="GET"} 1"#,
            // Buckets are cumulative. The first bucket counts the 20 ms request, and the second counts both requests.
            r#"rest_client_request_duration_seconds_bucket{host="a:1",verb="GET",le="0.025"} 1"#,
            r#"rest_client_request_duration_seconds_bucket{host="a:1",verb="GET",le="4"} 2"#,
            "process_resident_memory_bytes ",
        ];
        assert_lines(&finish(Page::default()), &lines);
    }

    #[test]
    fn health_checks_show_the_last_result_and_count_all() {
        let checks = HealthChecks::default();
        for is_healthy in [true, true, false] {
            checks.record("etcd", "readyz", is_healthy);
        }
        let lines = [
            r#"kubernetes_healthcheck{name="etcd",type="readyz"} 0"#,
            r#"kubernetes_healthchecks_total{name="etcd",status="error",type="readyz"} 1"#,
            r#"kubernetes_healthchecks_total{name="etcd",status="success",type="readyz"} 2"#,
            "process_start_time_seconds ",
        ];
        assert_lines(&checks.page(), &lines);
    }
}
