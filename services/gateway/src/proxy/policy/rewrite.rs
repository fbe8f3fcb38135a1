//! Computes the redirects and URL rewrites that an Ingress's annotations ask for, following the rules of nginx's
//! `return` and `rewrite` directives. Nothing here does I/O.

use http::header::HOST;
use http::request::Parts;
use http::{HeaderMap, HeaderName, StatusCode, Uri};
use ingress_annotations::{Part, Template};

use super::variables::{Request, header_value};
use crate::model::{Policy, path};
use crate::proxy::forward::Rejection;

/// Returns the status and the location, if the request is redirected.
pub fn redirect(request: &Request<'_>, policy: &Policy) -> Option<(StatusCode, String)> {
    if let Some(redirect) = &policy.redirect {
        return Some((redirect.status, request.render(&redirect.location)));
    }
    // nginx turns a rewrite to an absolute URL into a redirect.
    if let Some(url) = rewrite_target(policy).filter(|target| is_url(target)) {
        return Some((StatusCode::FOUND, rewritten(request, url)));
    }
    if policy.redirects_to_https && !request.is_tls {
        return Some((StatusCode::PERMANENT_REDIRECT, format!("https://{}{}", request.host(), request.target())));
    }
    None
}

/// The differences between a client's request and the one for the backend.
pub struct Changes {
    target: Option<Uri>,
    headers: HeaderMap,
}

impl Changes {
    pub fn of(request: &Request<'_>, policy: &Policy) -> Result<Changes, Rejection> {
        let routing = &policy.annotations.routing;
        let mut changes = Changes { target: None, headers: HeaderMap::new() };
        if let Some(template) = rewrite_target(policy) {
            let text = rewritten(request, template);
            let target = Uri::try_from(if text.starts_with('/') { text } else { format!("/{text}") }).ok();
            // A capture group can start in the middle of a segment such as `a..`, and so produce a `..` segment.
            let target = target.filter(|target| !path::has_dot_segments(target.path()));
            changes.target = Some(target.ok_or((StatusCode::BAD_REQUEST, "the new path is not valid".into()))?);
        }
        let prefix = HeaderName::from_static("x-forwarded-prefix");
        for (name, template) in [(HOST, &routing.upstream_vhost), (prefix, &routing.x_forwarded_prefix)] {
            if let Some(template) = template {
                changes.headers.insert(name, header_value(request.render(template))?);
            }
        }
        Ok(changes)
    }

    pub fn apply(self, head: &mut Parts) {
        head.headers.extend(self.headers);
        if let Some(target) = self.target {
            head.uri = target;
        }
    }
}

/// Returns the annotation `rewrite-target`, if it applies to the request's path.
fn rewrite_target(policy: &Policy) -> Option<&Template> {
    if policy.rewrites { policy.annotations.routing.rewrite_target.as_ref() } else { None }
}

/// True if a template starts with `http://`, `https://` or `$scheme`.
fn is_url(template: &Template) -> bool {
    match template.0.first() {
        Some(Part::Text(text)) => text.starts_with("http://") || text.starts_with("https://"),
        first => first == Some(&Part::Scheme),
    }
}

/// Renders a target and appends the request's query, unless the target ends with a question mark.
fn rewritten(request: &Request<'_>, template: &Template) -> String {
    let text = request.render(template);
    match (text.strip_suffix('?'), request.head.uri.query()) {
        (Some(bare), _) => bare.to_owned(),
        (None, None | Some("")) => text,
        (None, Some(query)) => format!("{text}{}{query}", if text.contains('?') { '&' } else { '?' }),
    }
}
