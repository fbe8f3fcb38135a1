//! Parses ingress-nginx's annotations that rewrite or redirect requests, or give a host more names.

use http::StatusCode;

use super::reader::{Reader, WITH_VARIABLES};
use crate::template::Template;

/// The maximum number of aliases of one host. Each alias duplicates all of the host's routes.
pub(crate) const MAX_ALIASES: usize = 100;

#[derive(Debug)]
pub struct Routing {
    pub rewrite_target: Option<Template>,
    pub x_forwarded_prefix: Option<Template>,
    pub upstream_vhost: Option<Template>,
    /// A prefix of the `Location` header in a backend's response, and the text that replaces the prefix.
    pub proxy_redirect: Option<(Template, Template)>,
    /// The name of the Service that stands in for a backend without endpoints.
    pub default_backend: Option<String>,
    /// Redirects to HTTPS if the host has TLS.
    pub ssl_redirect: bool,
    /// Redirects to HTTPS even if the host has no TLS.
    pub force_ssl_redirect: bool,
    pub(crate) use_regex: bool,
    pub(crate) redirect: Option<Redirect>,
    pub(crate) app_root: Option<Redirect>,
    pub(crate) aliases: Vec<String>,
    pub(crate) from_to_www_redirect: bool,
}

#[derive(Clone, Debug)]
pub struct Redirect {
    pub status: StatusCode,
    pub location: std::sync::Arc<Template>,
}

impl Redirect {
    pub(crate) fn new(status: StatusCode, location: &str) -> Option<Redirect> {
        Some(Redirect { status, location: Template::parse(location)?.into() })
    }

    /// Reads the URL from the annotation `name`, and the status code from the annotation `{name}-code`.
    fn read(reader: &mut Reader<'_>, name: &str, default: StatusCode) -> Option<Redirect> {
        let redirect = reader.parse(name, WITH_VARIABLES, |url| Redirect::new(default, url))?;
        let code = |text: &str| text.parse().ok().filter(|code: &StatusCode| (300..=308).contains(&code.as_u16()));
        let status = reader.parse(&format!("{name}-code"), "between 300 and 308", code);
        Some(Redirect { status: status.unwrap_or(default), ..redirect })
    }
}

impl Routing {
    pub(super) fn read(reader: &mut Reader<'_>, has_nginx_class: bool) -> Routing {
        // Requests for `/` are redirected to the app root, so an app root of `/` would cause a redirect loop.
        let app_root = |path: &str| {
            if !path.starts_with('/') || path == "/" {
                return None;
            }
            Redirect::new(StatusCode::FOUND, &format!("$scheme://$http_host{path}"))
        };
        let target =
            |text: &str| if text.contains(' ') { None } else { Template::parse(text.trim_matches(['"', '\''])) };
        Routing {
            rewrite_target: reader.parse("rewrite-target", WITH_VARIABLES, target),
            x_forwarded_prefix: reader.template("x-forwarded-prefix"),
            upstream_vhost: reader.template("upstream-vhost"),
            proxy_redirect: proxy_redirect(reader),
            default_backend: reader.reference("default-backend"),
            // Only Ingresses of the class `nginx` get ingress-nginx's default, which is to redirect.
            ssl_redirect: reader.flag("ssl-redirect").unwrap_or(has_nginx_class),
            force_ssl_redirect: reader.flag("force-ssl-redirect") == Some(true),
            use_regex: reader.flag("use-regex") == Some(true),
            redirect: Redirect::read(reader, "temporal-redirect", StatusCode::FOUND)
                .or_else(|| Redirect::read(reader, "permanent-redirect", StatusCode::MOVED_PERMANENTLY)),
            app_root: reader.parse("app-root", "a path below /", app_root),
            aliases: reader.parse("server-alias", "a list of up to 100 host names", aliases).unwrap_or_default(),
            from_to_www_redirect: reader.flag("from-to-www-redirect") == Some(true),
        }
    }

    /// Returns whether requests for this path of the Ingress are rewritten (`needsRewrite` in ingress-nginx). A target
    /// that equals the path does not count as a rewrite.
    pub fn rewrites(&self, path: &str) -> bool {
        self.rewrite_target.is_some() && self.rewrite_target != Template::parse(path)
    }
}

fn proxy_redirect(reader: &mut Reader<'_>) -> Option<(Template, Template)> {
    // Requiring a slash rejects nginx's keywords `default` and `off`. Regular expressions (`~…`) are not supported
    // either.
    let start = |text: &str| if text.contains('/') && !text.starts_with('~') { Template::parse(text) } else { None };
    let to = reader.template("proxy-redirect-to")?;
    Some((reader.parse("proxy-redirect-from", "the start of a URL", start)?, to))
}

fn aliases(text: &str) -> Option<Vec<String>> {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let is_host = |name: &String| name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label);
    let names: Vec<String> = text.replace(',', " ").split_whitespace().map(str::to_ascii_lowercase).collect();
    (names.len() <= MAX_ALIASES && names.iter().all(is_host)).then_some(names)
}
