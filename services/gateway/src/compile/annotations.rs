//! The annotations that charts put on an Ingress for other controllers, as far as ignoring them would do harm. Pure.

use apimachinery::meta;
use serde_json::Value;

use super::{Problem, problem};

const NGINX: &str = "nginx.ingress.kubernetes.io/";
/// Under whichever controller's prefix, they restrict who may reach the backends. Snippets and middlewares may do so.
const GUARDS: [&str; 12] = [
    "allow-list",
    "allowlist-source-range",
    "auth-tls-secret",
    "auth-type",
    "auth-url",
    "basic-auth-secret",
    "configuration-snippet",
    "deny-list",
    "denylist-source-range",
    "router.middlewares",
    "server-snippet",
    "whitelist-source-range",
];
/// They change what a backend expects. Each with the value that changes nothing.
const REWRITES: [(&str, &str); 4] =
    [("backend-protocol", "HTTP"), ("rewrite-target", ""), ("ssl-passthrough", "false"), ("use-regex", "false")];
/// The source ranges that cert-manager gives the Ingress of a challenge.
const EVERYBODY: &str = "0.0.0.0/0,::/0";

/// Returns the reason for which an Ingress must not be served: it would be open to those whom it means to keep out.
pub(super) fn guard(ingress: &Value) -> Option<Problem> {
    let restricts = |(name, value): &(&String, &Value)| {
        let Some((_, name)) = name.split_once('/') else { return false };
        let admits_all = *value == EVERYBODY && !name.starts_with("deny");
        GUARDS.contains(&name) && *value != "" && !admits_all
    };
    let (name, _) = ingress["metadata"]["annotations"].as_object()?.iter().find(restricts)?;
    Some(problem("UnsupportedAnnotation", format!("{name} may restrict access and is not supported; answering 500")))
}

/// Returns the prefix to close for a path of a guarded Ingress. A regular expression would match nothing here, and
/// leave its requests to another Ingress.
pub(super) fn guarded_prefix(path: &str) -> &str {
    path.split(['(', '[', '*', '+', '?', '$', '|', '\\']).next().unwrap_or_default().trim_end_matches('.')
}

pub(super) fn ignored(ingress: &Value) -> impl Iterator<Item = Problem> {
    let set = REWRITES.into_iter().filter(|(name, plain)| of_nginx(ingress, name).is_some_and(|value| value != *plain));
    set.map(|(name, _)| problem("IgnoredAnnotation", format!("{NGINX}{name} has no effect; an HTTPRoute has filters")))
}

/// Tells whether an Ingress asks for HTTP to be redirected to HTTPS.
pub(super) fn wants_https(ingress: &Value) -> bool {
    let is_on = |name| of_nginx(ingress, name) == Some("true");
    is_on("force-ssl-redirect") || (is_on("ssl-redirect") && ingress["spec"].get("tls").is_some())
}

fn of_nginx<'a>(ingress: &'a Value, name: &str) -> Option<&'a str> {
    meta::annotation(ingress, &format!("{NGINX}{name}"))
}
