//! `/statusz` (KEP-4827) and `/flagz` (KEP-4828) of every component. The response is text for people, or a
//! config.k8s.io/v1beta1 object if the Accept header names the object's kind.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use apimachinery::{level, time};
use daemon::http::{HttpResponse, response};
use http::{HeaderMap, StatusCode, header};
use jiff::Timestamp;
use serde_json::{Value, json};

/// Reported in the fields where upstream reports its Go version.
pub const COMPILER_VERSION: &str = concat!("rust", env!("CARGO_PKG_RUST_VERSION"));
const TEXT: &str = "text/plain; charset=utf-8";
const WARNING: &str = "Warning: This endpoint is not meant to be machine parseable, has no formatting compatibility \
                       guarantees and is for debugging purposes only.";

static PROCESS: OnceLock<Process> = OnceLock::new();

#[derive(Default)]
struct Process {
    name: &'static str,
    started: Timestamp,
    flags: BTreeMap<&'static str, String>,
}

/// Records the component's name, start time and effective flags. Only the first call has an effect.
pub fn init(name: &'static str, flags: &BTreeMap<&'static str, String>) {
    PROCESS.get_or_init(|| Process::new(name, flags));
}

/// Answers `/statusz`, which lists the component's other pages.
pub fn statusz(request: &HeaderMap, paths: &[&str]) -> HttpResponse {
    let process = PROCESS.get_or_init(Process::default);
    let mut paths = [paths, &["/flagz"]].concat();
    paths.sort_unstable();
    let seconds = Timestamp::now().duration_since(process.started).as_secs().max(0);
    let version = level::VERSION.trim_start_matches('v');
    let lines = [
        ("Started", process.started.strftime("%a %b %e %H:%M:%S UTC %Y").to_string()),
        ("Up", format!("{} hr {:02} min {:02} sec", seconds / 3600, seconds / 60 % 60, seconds % 60)),
        ("Go version", COMPILER_VERSION.to_owned()),
        ("Binary version", version.to_owned()),
        ("Emulation version", level::RELEASE.to_owned()),
        ("Paths", paths.join(" ")),
    ];
    let object = json!({"startTime": time::rfc3339(process.started), "uptimeSeconds": seconds, "paths": paths,
        "goVersion": COMPILER_VERSION, "binaryVersion": version, "emulationVersion": level::RELEASE});
    process.respond(request, "Statusz", object, &lines)
}

/// Answers `/flagz`.
pub fn flagz(request: &HeaderMap) -> HttpResponse {
    let process = PROCESS.get_or_init(Process::default);
    let lines: Vec<_> = process.flags.clone().into_iter().collect();
    process.respond(request, "Flagz", json!({"flags": process.flags}), &lines)
}

impl Process {
    fn new(name: &'static str, flags: &BTreeMap<&'static str, String>) -> Self {
        let shown = |flag, value: &String| if is_secret(flag, value) { "CLASSIFIED".to_owned() } else { value.clone() };
        let flags = flags.iter().map(|(flag, value)| (*flag, shown(flag, value))).collect();
        Self { name, started: Timestamp::now(), flags }
    }

    /// Responds with `lines` as text, or with `object` as JSON or YAML, depending on the Accept header.
    fn respond(&self, request: &HeaderMap, kind: &str, mut object: Value, lines: &[(&str, String)]) -> HttpResponse {
        object["apiVersion"] = "config.k8s.io/v1beta1".into();
        object["kind"] = kind.into();
        object["metadata"] = json!({"name": self.name});
        let accept = request.get(header::ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
        let Some(media_type) = negotiate(accept, kind) else {
            let parameters = format!("g=config.k8s.io;v=v1beta1;as={kind}");
            let text = format!("only text/plain, or application/json or application/yaml with {parameters}\n");
            return response(StatusCode::NOT_ACCEPTABLE, TEXT, text);
        };
        let body = match media_type {
            TEXT => {
                let lines: Vec<_> = lines.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
                format!("\n{} {}\n{WARNING}\n\n{}", self.name, kind.to_lowercase(), lines.concat())
            }
            // If serialization fails, JSON is sent instead, which is also valid YAML.
            "application/yaml" => serde_saphyr::to_string(&object).unwrap_or_else(|_| object.to_string()),
            _ => format!("{object}\n"),
        };
        response(StatusCode::OK, media_type, body)
    }
}

/// Returns whether a flag's value may be a secret: a password, a header, or a URL with credentials. Other flags are
/// safe to show, because they contain at most the path of a file that holds a secret.
fn is_secret(flag: &str, value: &str) -> bool {
    flag.ends_with("-password") || flag.ends_with("-header") || (value.contains("://") && value.contains(['@', '?']))
}

/// Returns the first media type in an Accept header that the page can be served as. JSON and YAML qualify only if their
/// parameters name the group, version and `kind` of the page's object.
fn negotiate(accept: &str, kind: &str) -> Option<&'static str> {
    accept.split(',').find_map(|clause| {
        let parts: Vec<&str> = clause.split(';').map(str::trim).collect();
        let names_kind =
            ["g=config.k8s.io", "v=v1beta1", &format!("as={kind}")].iter().all(|parameter| parts.contains(parameter));
        match parts[0] {
            "" | "*/*" | "text/*" | "text/plain" => Some(TEXT),
            "application/json" if names_kind => Some("application/json"),
            "application/yaml" if names_kind => Some("application/yaml"),
            _ => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_is_sent_only_to_a_client_that_names_its_kind() {
        // Columns: the Accept header of a request for `/flagz`, and the media type of the response (`None` for 406).
        for (accept, want) in [
            ("", Some(TEXT)),
            ("application/json, */*", Some(TEXT)),
            ("application/json", None),
            ("application/json;as=Flagz;v=v1beta1;g=config.k8s.io", Some("application/json")),
            ("application/yaml; g=config.k8s.io; v=v1beta1; as=Flagz,text/plain", Some("application/yaml")),
            ("application/json;as=Statusz;v=v1beta1;g=config.k8s.io", None),
        ] {
            assert_eq!(negotiate(accept, "Flagz"), want, "{accept}");
        }
    }

    #[test]
    fn flagz_never_shows_a_secret() {
        for (flag, value, want) in [
            ("master", "https://admin:s3cret@example.com", "CLASSIFIED"),
            ("manifest-url", "https://example.com/pods?token=s3cret", "CLASSIFIED"),
            ("manifest-url-header", "Authorization:s3cret", "CLASSIFIED"),
            ("storage-driver-password", "s3cret", "CLASSIFIED"),
            ("tls-private-key-file", "/etc/tls.key", "/etc/tls.key"),
        ] {
            assert_eq!(Process::new("kubelet", &[(flag, value.to_owned())].into()).flags[flag], want);
        }
    }
}
