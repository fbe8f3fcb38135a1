//! ValidatingAdmissionPolicy: evaluates every policy that applies, and denies, warns or audits as its bindings say.

mod rules;
mod verdict;

use super::params::ConfigError;
use super::{Binding, GROUP, Policy, access};
use crate::admission::expression::Inputs;
use crate::admission::matching::is_exempt_from_policies;
use crate::admission::{AdmissionFuture, AdmissionRequest, Plugin};
use crate::context::Context;
use crate::storage::configurations::Configuration;
use api_resources::errors::ApiError;
use apimachinery::tree::items;
use rules::Rules;
use serde_json::Value;
use std::sync::Arc;
use std::time::{Duration, Instant};
use verdict::Verdict;

/// Time of evaluation after which the task yields, so that other requests run and its own deadline can end it.
const TIME_SLICE: Duration = Duration::from_millis(1);

pub struct ValidatingAdmissionPolicy;

struct ValidatingPolicy {
    policy: Policy,
    rules: Rules,
}

struct ValidatingBinding {
    binding: Binding,
    /// Each is `Deny`, `Warn` or `Audit`.
    actions: Vec<String>,
}

impl Configuration for ValidatingPolicy {
    const RESOURCE: (&str, &str, &str) = (GROUP, "v1", "validatingadmissionpolicies");

    fn compile(object: &Value) -> Self {
        let (policy, compiler) = Policy::compile(object);
        Self { policy, rules: Rules::compile(&compiler, &object["spec"]) }
    }
}

impl Configuration for ValidatingBinding {
    const RESOURCE: (&str, &str, &str) = (GROUP, "v1", "validatingadmissionpolicybindings");

    fn compile(object: &Value) -> Self {
        let actions = items(object, &["spec", "validationActions"]).iter().filter_map(Value::as_str);
        Self { binding: Binding::compile(object), actions: actions.map(str::to_owned).collect() }
    }
}

impl Plugin for ValidatingAdmissionPolicy {
    fn name(&self) -> &'static str {
        "ValidatingAdmissionPolicy"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        if is_exempt_from_policies(request.resource) {
            return Box::pin(access::authorize(cx, request));
        }
        Box::pin(async move {
            let bindings = cx.state.storage.configurations::<ValidatingBinding>().await?;
            // Boxed to keep the future small in clusters without policies.
            if bindings.is_empty() { Ok(()) } else { Box::pin(dispatch(cx, request, &bindings)).await }
        })
    }
}

async fn dispatch(
    cx: &Context<'_>,
    request: &AdmissionRequest<'_>,
    bindings: &[Arc<ValidatingBinding>],
) -> Result<(), ApiError> {
    let policies = cx.state.storage.configurations::<ValidatingPolicy>().await?;
    let mut verdict = Verdict::new(cx);
    let mut running_since = Instant::now();
    for ValidatingPolicy { policy, rules } in policies.iter().map(Arc::as_ref) {
        let Some(matched) = policy.matcher.matches(cx, request).await.transpose() else { continue };
        // The objects are converted once for all bindings, and only if one applies.
        let mut versioned = None;
        for bound in bindings.iter().filter(|bound| bound.binding.policy == policy.name) {
            let prepare = async {
                let resource = matched.as_deref().map_err(|error| ConfigError::Policy(error.clone()))?;
                let params = bound.binding.params(cx, request, policy).await?;
                if !params.is_empty() && versioned.is_none() {
                    versioned = Some(request.versioned(resource).await.map_err(ConfigError::Conversion)?);
                }
                Ok((resource, params))
            };
            let (resource, all_params) = match prepare.await {
                Ok(prepared) => prepared,
                Err(error) => {
                    verdict.add_config_error(policy, &bound.binding, &error);
                    continue;
                }
            };
            let Some(objects) = versioned.as_ref().filter(|_| !all_params.is_empty()) else { continue };
            let namespace = policy.namespace(cx, request).await?;
            let inputs = Inputs::new(cx, request, resource, objects);
            for params in &all_params {
                if running_since.elapsed() > TIME_SLICE {
                    tokio::task::yield_now().await;
                    running_since = Instant::now();
                }
                let begun = Instant::now();
                let outcome = match policy.conditions.matches(&inputs, params) {
                    Ok(true) => rules.evaluate(policy.activation(&inputs.bindings(params, &namespace))),
                    Ok(false) => continue,
                    Err(error) => error.into(),
                };
                verdict.add(policy, bound, outcome, begun.elapsed());
            }
        }
    }
    verdict.finish(request)
}
