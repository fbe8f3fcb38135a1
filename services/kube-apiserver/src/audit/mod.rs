//! Audit logging, one event per line.
//!
//! [`policy`] selects requests, [`log`] writes the file and [`legacy`] is the non-JSON format. A [`Record`] tracks one
//! request. It emits an event when the request is received, when a long-running response starts, and when it is
//! dropped.

mod legacy;
pub mod log;
pub mod policy;

use crate::config::{AuditFormat, Config};
use crate::request_info::Attributes;
use crate::user::UserInfo;
use api_resources::errors::ApiError;
use apimachinery::{time, yaml};
use log::{Limits, Log};
use parking_lot::Mutex;
use policy::{AuditConfig, Level, Policy, Stage};
use serde_json::{Map, Value, json};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

const MEGABYTE: u64 = 1 << 20;
/// Bytes of a name in a request body that are recorded.
const NAME_MAX: usize = 1024;
/// Addresses from the header X-Forwarded-For that are recorded.
const FORWARDED_MAX: usize = 16;
const DAY: Duration = Duration::from_secs(24 * 3600);

pub struct Auditor {
    policy: Policy,
    log: Log,
    format: AuditFormat,
    events: AtomicU64,
}

impl Auditor {
    /// Returns `None` if audit logging is not configured.
    pub fn new(config: &Config) -> Result<Option<Arc<Self>>, daemon::Failure> {
        let (Some(log), Some(file)) = (&config.audit_log_path, &config.audit_policy_file) else { return Ok(None) };
        let policy = read_policy(file)?;
        let log = Log::open(log, limits(config)).map_err(|e| format!("{}: {e}", log.display()))?;
        Ok(Some(Arc::new(Self { policy, log, format: config.audit_log_format, events: AtomicU64::new(0) })))
    }

    pub fn events(&self) -> u64 {
        self.events.load(Ordering::Relaxed)
    }

    /// Starts a record if the policy selects the request. An unauthenticated request produces only one event, for the
    /// response.
    pub fn begin(self: &Arc<Self>, request: &RequestMetadata<'_>, user: Option<&UserInfo>) -> Option<Arc<Record>> {
        let settings = self.policy.evaluate(user.unwrap_or(&UserInfo::default()), request.attributes);
        if settings.level == Level::None {
            return None;
        }
        let mut event = request.to_event();
        event.insert("level".into(), settings.level.name().into());
        event.insert("user".into(), user.map_or_else(|| json!({}), user_json));
        let last = if user.is_some() { Stage::ResponseComplete } else { Stage::ResponseStarted };
        let record =
            Record { auditor: self.clone(), settings, event: Mutex::new(event), code: AtomicU16::new(0), last };
        if user.is_some() {
            record.write(Stage::RequestReceived);
        }
        Some(Arc::new(record))
    }
}

fn limits(config: &Config) -> Limits {
    match config.audit_log_maxsize {
        // Something else rotates the file, and owns the backups.
        0 => Limits { size: u64::MAX, backups: 0, age: Duration::ZERO },
        size => Limits {
            size: size.saturating_mul(MEGABYTE),
            backups: config.audit_log_maxbackup,
            age: DAY * config.audit_log_maxage,
        },
    }
}

/// Reads and validates a policy. Errors name the file.
pub fn read_policy(file: &std::path::Path) -> Result<Policy, daemon::Failure> {
    let text = std::fs::read(file).map_err(|e| format!("{}: {e}", file.display()))?;
    Ok(Policy::parse(&text).map_err(|e| format!("{}: {e}", file.display()))?)
}

/// Request metadata that every audit event contains.
pub struct RequestMetadata<'a> {
    /// Value of the Audit-ID response header.
    pub id: &'a str,
    pub attributes: &'a Attributes,
    /// Path including the query string.
    pub uri: String,
    /// IP address of the client, or of the last proxy.
    pub source: IpAddr,
    pub headers: &'a http::HeaderMap,
}

impl RequestMetadata<'_> {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Lists the addresses that proxies claim, and last the real one, as upstream's `SourceIPs` does.
    fn source_ips(&self) -> Vec<IpAddr> {
        let claimed = |name| self.header(name).unwrap_or_default().split(',').filter_map(|ip| ip.trim().parse().ok());
        let mut all: Vec<IpAddr> = claimed("x-forwarded-for").take(FORWARDED_MAX).collect();
        all.extend(claimed("x-real-ip").next().filter(|ip| !all.contains(ip)));
        all.extend(Some(self.source).filter(|ip| all.last() != Some(ip)));
        all
    }

    fn to_event(&self) -> Map<String, Value> {
        let mut event = Map::new();
        let mut put = |name: &str, value: Value| event.insert(name.into(), value);
        put("kind", "Event".into());
        put("apiVersion", "audit.k8s.io/v1".into());
        put("auditID", self.id.into());
        put("requestURI", self.uri.as_str().into());
        put("verb", self.attributes.verb.as_str().into());
        put("sourceIPs", json!(self.source_ips()));
        if let Some(agent) = self.header("user-agent") {
            put("userAgent", agent.into());
        }
        if self.attributes.path.is_none() {
            put("objectRef", reference(self.attributes));
        }
        put("requestReceivedTimestamp", time::now_rfc3339_micro().into());
        event
    }
}

fn user_json(user: &UserInfo) -> Value {
    let mut out = json!({"username": user.name, "groups": user.groups});
    if !user.uid.is_empty() {
        out["uid"] = user.uid.as_str().into();
    }
    if !user.extra.is_empty() {
        out["extra"] = json!(user.extra);
    }
    out
}

fn reference(a: &Attributes) -> Value {
    let fields = [
        ("resource", &a.resource),
        ("namespace", &a.namespace),
        ("name", &a.name),
        ("apiGroup", &a.group),
        ("apiVersion", &a.version),
        ("subresource", &a.subresource),
    ];
    fields.into_iter().filter(|(_, v)| !v.is_empty()).map(|(k, v)| (k.to_string(), json!(v))).collect()
}

/// Audit state of one request. Dropping it writes the final event.
pub struct Record {
    auditor: Arc<Auditor>,
    settings: AuditConfig,
    event: Mutex<Map<String, Value>>,
    /// HTTP status; 0 until the response starts.
    code: AtomicU16,
    /// Stage of the final event.
    last: Stage,
}

impl Record {
    /// `constraint` is the verb that allowed a constrained impersonation.
    pub fn set_impersonated_user(&self, other: &UserInfo, constraint: Option<&str>) {
        let mut event = self.event.lock();
        event.insert("impersonatedUser".into(), user_json(other));
        if let Some(verb) = constraint {
            event.insert("authenticationMetadata".into(), json!({"impersonationConstraint": verb}));
        }
    }

    /// Adds the authorizer's decision and reason as annotations.
    pub fn set_decision(&self, decision: &str, reason: &str) {
        let notes = json!({"authorization.k8s.io/decision": decision, "authorization.k8s.io/reason": reason});
        self.event.lock().insert("annotations".into(), notes);
    }

    /// Adds an annotation. The first value of a key stays.
    pub fn annotate(&self, key: &str, value: &str) {
        if let Value::Object(notes) = self.event.lock().entry("annotations").or_insert_with(|| json!({})) {
            notes.entry(key).or_insert_with(|| value.into());
        }
    }

    /// Completes `objectRef` from the request body, and records the whole body at level Request and above.
    pub fn set_request_object(&self, object: &Value) {
        let mut event = self.event.lock();
        for field in ["name", "uid", "resourceVersion"] {
            if let Some(Value::Object(reference)) = event.get_mut("objectRef")
                && let Some(text) = object["metadata"][field].as_str().filter(|text| !text.is_empty())
            {
                // The text is not validated yet, and could be as long as the body.
                reference.entry(field).or_insert_with(|| text[..text.floor_char_boundary(NAME_MAX)].into());
            }
        }
        if self.logs_request_body() {
            event.insert("requestObject".into(), self.redact(object.clone()));
        }
    }

    /// Records the body of a patch at level Request and above.
    pub fn set_request_patch(&self, body: &[u8]) {
        if self.logs_request_body()
            && let Ok(patch) = serde_json::from_slice(body).or_else(|_| yaml::parse(body).map(|(tree, _)| tree))
        {
            self.event.lock().insert("requestObject".into(), self.redact(patch));
        }
    }

    pub fn logs_request_body(&self) -> bool {
        self.settings.level >= Level::Request
    }

    pub fn logs_response_body(&self) -> bool {
        self.settings.level >= Level::RequestResponse
    }

    /// Records the response at level RequestResponse. At the others, `object` is not called.
    pub fn set_response_object(&self, object: impl FnOnce() -> Value) {
        if self.logs_response_body() {
            let object = self.redact(object());
            self.event.lock().insert("responseObject".into(), object);
        }
    }

    fn redact(&self, mut object: Value) -> Value {
        let omit = |object: &mut Value| {
            if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
                metadata.remove("managedFields");
            }
        };
        if self.settings.omit_managed_fields {
            omit(&mut object);
            object.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten().for_each(omit);
        }
        object
    }

    /// Records an error as the response.
    pub fn set_error(&self, error: &ApiError) {
        // Plain-text errors have no Status to record.
        if !error.is_plain() {
            self.set_status(&error.to_value());
        }
    }

    /// Records a Status as the response, and as `responseStatus`.
    pub fn set_status(&self, status: &Value) {
        self.set_response_object(|| status.clone());
        if let Value::Object(mut fields) = status.clone() {
            fields.retain(|field, _| !matches!(field.as_str(), "kind" | "apiVersion"));
            self.event.lock().insert("responseStatus".into(), fields.into());
        }
    }

    /// Records the status code, and emits ResponseStarted for a long-running response.
    pub fn response_started(&self, code: u16, is_long_running: bool) {
        self.code.store(code, Ordering::Relaxed);
        if is_long_running {
            self.write(Stage::ResponseStarted);
        }
    }

    pub fn panicked(&self) {
        self.code.store(500, Ordering::Relaxed);
        self.write(Stage::Panic);
    }

    fn write(&self, stage: Stage) {
        if self.settings.omit.contains(&stage) {
            return;
        }
        self.write_event(stage, self.event.lock().clone());
    }

    fn write_event(&self, stage: Stage, mut event: Map<String, Value>) {
        self.auditor.events.fetch_add(1, Ordering::Relaxed);
        event.insert("stage".into(), stage.name().into());
        event.insert("stageTimestamp".into(), time::now_rfc3339_micro().into());
        let code = self.code.load(Ordering::Relaxed);
        if code > 0 {
            event.entry("responseStatus").or_insert_with(|| json!({"metadata": {}}))["code"] = code.into();
        }
        if stage == Stage::RequestReceived || stage == Stage::ResponseStarted {
            event.remove("responseObject");
        }
        let line = match self.auditor.format {
            AuditFormat::Json => Value::Object(event).to_string(),
            AuditFormat::Legacy => legacy::line(&Value::Object(event)),
        };
        if let Err(error) = self.auditor.log.write(line.as_bytes()) {
            tracing::error!(%error, "failed to write the audit log");
        }
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        if !self.settings.omit.contains(&self.last) {
            let event = std::mem::take(self.event.get_mut());
            self.write_event(self.last, event);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_logs_are_rotated_and_kept_for_366_days_or_100_files() {
        let limits = |more: &str| {
            let args = "kube-apiserver --etcd-servers=http://127.0.0.1:1 --tls-cert-file=c --tls-private-key-file=k \
                        --client-ca-file=a --service-account-key-file=p --service-account-signing-key-file=s";
            let limits = limits(&Config::read(args.split(' ').chain(more.split_whitespace())).expect("valid flags"));
            (limits.size, limits.backups, limits.age)
        };
        assert_eq!(limits(""), (100 * MEGABYTE, 100, DAY * 366));
        assert_eq!(limits("--audit-log-maxsize=0"), (u64::MAX, 0, Duration::ZERO));
    }

    #[test]
    fn a_request_emits_its_stages() {
        let directory = tempfile::tempdir().expect("a folder");
        let path = directory.path().join("audit.log");
        let policy =
            b"apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: RequestResponse, omitManagedFields: true}]";
        let limits = Limits { size: MEGABYTE, backups: 0, age: Duration::ZERO };
        let auditor = Arc::new(Auditor {
            policy: Policy::parse(policy).expect("a policy"),
            log: Log::open(&path, limits).expect("opens"),
            format: AuditFormat::Json,
            events: AtomicU64::new(0),
        });
        let who = UserInfo::authenticated("alice", []);
        let attributes = Attributes {
            verb: "create".into(),
            version: "v1".into(),
            resource: "pods".into(),
            namespace: "n".into(),
            ..Attributes::default()
        };
        let request = RequestMetadata {
            id: "1",
            attributes: &attributes,
            uri: "/api/v1/namespaces/n/pods".into(),
            source: [10, 0, 0, 1].into(),
            headers: &http::HeaderMap::new(),
        };
        let record = auditor.begin(&request, Some(&who)).expect("is recorded");
        record.set_request_object(&json!({"metadata": {"name": "p", "managedFields": []}}));
        record.set_response_object(|| json!({"kind": "Pod"}));
        record.response_started(201, false);
        drop(record);
        assert_eq!(auditor.events(), 2);
        let text = std::fs::read_to_string(&path).expect("reads");
        let lines: Vec<Value> = text.lines().map(|l| serde_json::from_str(l).expect("JSON")).collect();
        assert_eq!(
            lines.iter().map(|l| l["stage"].as_str().unwrap_or_default()).collect::<Vec<_>>(),
            ["RequestReceived", "ResponseComplete"]
        );
        assert_eq!(
            lines[1]["objectRef"],
            json!({"apiVersion": "v1", "name": "p", "namespace": "n", "resource": "pods"})
        );
        assert_eq!(lines[1]["requestObject"], json!({"metadata": {"name": "p"}}));
        assert_eq!(
            (&lines[1]["responseStatus"]["code"], &lines[1]["responseObject"]["kind"]),
            (&json!(201), &json!("Pod"))
        );

        let record = auditor.begin(&request, None).expect("is recorded");
        record.set_error(&ApiError::unauthorized());
        record.response_started(401, false);
        drop(record);
        let text = std::fs::read_to_string(&path).expect("reads");
        let lines: Vec<Value> = text.lines().skip(2).map(|l| serde_json::from_str(l).expect("JSON")).collect();
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert_eq!((&lines[0]["stage"], &lines[0]["user"]), (&json!("ResponseStarted"), &json!({})));
        let status = json!({"metadata": {}, "status": "Failure", "message": "Unauthorized", "reason": "Unauthorized",
            "code": 401});
        assert_eq!(lines[0]["responseStatus"], status);
    }
}
