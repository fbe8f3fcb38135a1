//! Admission webhooks. The plugins are in [`mutating`] and [`validating`], and the messages in [`review`]. This file
//! has what they share: deciding whether a webhook applies, calling it, and its failure policy.

mod mutating;
mod review;
mod validating;

pub use mutating::MutatingAdmissionWebhook;
pub use validating::ValidatingAdmissionWebhook;

use super::AdmissionRequest;
use super::expression::{Inputs, MatchConditions};
use super::matching::{Matched, Matcher};
use super::request::VersionedObjects;
use crate::admission_config::AdmissionConfiguration;
use crate::context::Context;
use crate::metrics::{Phase, WebhookOutcome};
use crate::webhook::{self, Client, ClientConfig};
use api_resources::errors::ApiError;
use apimachinery::meta;
use apimachinery::tree::{int_at, items, str_at};
use review::{InvalidResponse, Response, Version};
use serde_json::Value;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

const GROUP: &str = "admissionregistration.k8s.io";
const USER_AGENT: &str = "kube-apiserver-admission";
const DEFAULT_TIMEOUT_SECONDS: u64 = 10;
/// Warnings taken from one response. Each is compared with the earlier ones.
const MAX_WARNINGS: usize = 1024;

/// `sideEffects` plays no part here: both values that a configuration can have permit dry runs.
struct Webhook {
    name: String,
    /// Name of the configuration that lists it.
    configuration: String,
    phase: Phase,
    matcher: Matcher,
    conditions: MatchConditions,
    /// The location, without credentials.
    config: ClientConfig,
    client: OnceLock<Result<Client, webhook::Error>>,
    version: Version,
    timeout: Duration,
    /// The failure policy is `Ignore`.
    fails_open: bool,
    /// The reinvocation policy is `IfNeeded`.
    if_needed: bool,
}

/// A request in the version that a webhook asked for.
struct Invocation<'a, 'r> {
    resource: Matched<'r>,
    objects: VersionedObjects<'a>,
}

/// A failure that the failure policy covers.
#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error("could not get REST client: {0}")]
    Client(webhook::Error),
    #[error("failed to call webhook: {0}")]
    Call(webhook::Error),
    #[error("failed to call webhook: couldn't get version/kind; json parse error: {0}")]
    Decode(serde_json::Error),
    #[error("received invalid webhook response: {0}")]
    Invalid(InvalidResponse),
    #[error("unsupported patch type {0:?}")]
    PatchType(String),
}

enum Failure {
    Call(CallError),
    /// The webhook denied the request.
    Denied(ApiError),
    /// The server cannot act on the answer, as with a patch that does not apply.
    Internal(ApiError),
}

impl Webhook {
    fn compile_all(configuration: &Value, phase: Phase) -> Vec<Self> {
        let compile = |webhook: &Value| Self {
            name: str_at(webhook, &["name"]).to_owned(),
            configuration: meta::name(configuration).to_owned(),
            phase,
            matcher: Matcher::of_webhook(webhook),
            conditions: MatchConditions::compile(webhook),
            config: ClientConfig::parse(&webhook["clientConfig"]),
            client: OnceLock::new(),
            version: Version::preferred(items(webhook, &["admissionReviewVersions"])),
            timeout: Duration::from_secs(
                int_at(webhook, &["timeoutSeconds"]).map_or(DEFAULT_TIMEOUT_SECONDS, i64::unsigned_abs),
            ),
            fails_open: webhook["failurePolicy"] == "Ignore",
            if_needed: webhook["reinvocationPolicy"] == "IfNeeded",
        };
        items(configuration, &["webhooks"]).iter().map(compile).collect()
    }

    /// Returns `None` if rules, selectors or match conditions exclude the request.
    async fn select<'a, 'r>(
        &self,
        cx: &Context<'_>,
        request: &'a AdmissionRequest<'r>,
    ) -> Result<Option<Invocation<'a, 'r>>, ApiError> {
        let Some(resource) = self.matcher.matches(cx, request).await? else { return Ok(None) };
        let objects = request.versioned(&resource).await?;
        match self.conditions.matches(&Inputs::new(cx, request, &resource, &objects), &Value::Null) {
            Ok(matches) => Ok(matches.then_some(Invocation { resource, objects })),
            Err(_) if self.fails_open => Ok(None),
            Err(error) => Err(request.forbidden(&error.to_string())),
        }
    }

    /// Passes on the warnings and audit annotations of the answer, and returns its patch, which may be empty.
    async fn call(
        &self,
        cx: &Context<'_>,
        request: &AdmissionRequest<'_>,
        invocation: &Invocation<'_, '_>,
    ) -> Result<Vec<u8>, Failure> {
        let response = self.exchange(cx, request, invocation).await.map_err(Failure::Call)?;
        for (key, value) in response.audit_annotations.iter().flatten() {
            cx.annotate(&format!("{}/{key}", self.name), value);
        }
        let is_printable = |text: &&String| !text.is_empty() && !text.chars().any(char::is_control);
        response.warnings.iter().flatten().filter(is_printable).take(MAX_WARNINGS).for_each(|w| cx.warn(w.clone()));
        if let Some(denial) = response.denial(&self.name) {
            return Err(Failure::Denied(denial));
        }
        match response.patch_type {
            Some(other) if other != review::JSON_PATCH => Err(Failure::Call(CallError::PatchType(other))),
            _ => Ok(response.patch),
        }
    }

    async fn exchange(
        &self,
        cx: &Context<'_>,
        request: &AdmissionRequest<'_>,
        Invocation { resource, objects }: &Invocation<'_, '_>,
    ) -> Result<Response, CallError> {
        let client = self.client(&cx.state.admission).map_err(|error| CallError::Client(error.clone()))?;
        let uid = uuid::Uuid::new_v4().to_string();
        let body = review::encode(self.version, &uid, &request.to_value(cx, resource), objects);
        let answer = client.post(&cx.state.storage, USER_AGENT, body, self.timeout).await.map_err(CallError::Call)?;
        let review: review::Review = serde_json::from_slice(&answer).map_err(CallError::Decode)?;
        review.verify(self.version, &uid, self.phase).map_err(CallError::Invalid)
    }

    fn client(&self, settings: &AdmissionConfiguration) -> Result<&Client, &webhook::Error> {
        let client = self.client.get_or_init(|| {
            let users = if matches!(self.phase, Phase::Admit) { &settings.mutating } else { &settings.validating };
            Client::new(&ClientConfig { credentials: users.find(&self.config.server), ..self.config.clone() })
        });
        client.as_ref()
    }

    /// Records the outcome of a call and applies the failure policy. Returns `None` if a failure is ignored.
    fn conclude<T>(
        &self,
        cx: &Context<'_>,
        request: &AdmissionRequest<'_>,
        begun: Instant,
        result: Result<T, Failure>,
    ) -> Result<Option<T>, ApiError> {
        let (outcome, code, result) = match result {
            Ok(value) => (WebhookOutcome::Allowed, 200, Ok(Some(value))),
            Err(Failure::Denied(error)) => (WebhookOutcome::Denied, error.code(), Err(error)),
            Err(Failure::Internal(error)) => (WebhookOutcome::InternalError, 0, Err(error)),
            Err(Failure::Call(error)) => {
                tracing::warn!(webhook = self.name, %error, ignored = self.fails_open, "failed to call a webhook");
                let rejection = ApiError::internal(format!("failed calling webhook {:?}: {error}", self.name));
                match self.fails_open {
                    true => (WebhookOutcome::FailedOpen, error.code(), Ok(None)),
                    false => (WebhookOutcome::FailedClosed, error.code(), Err(rejection)),
                }
            }
        };
        cx.state.metrics.webhooks.record(&self.name, self.phase, request.operation, outcome, code, begun.elapsed());
        cx.call.inspect(|call| call.waits.add(begun));
        result
    }
}

impl CallError {
    /// Returns the value of the metric label `code`.
    fn code(&self) -> u16 {
        match self {
            CallError::Call(webhook::Error::Status(code, _)) => *code,
            CallError::Client(_) | CallError::PatchType(_) => 400,
            CallError::Call(_) | CallError::Decode(_) | CallError::Invalid(_) => 503,
        }
    }
}
