//! Serves the static files of the web page, which `build.rs` has bundled and which are embedded in the program.

use daemon::web;
use http::HeaderValue;
use http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY};

use crate::reply::{self, HttpError, Response};

/// Each file's name and gzipped content. A name contains a hash of the content, so browsers may cache it forever.
const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/assets.rs"));
const PAGE: &str = include_str!(concat!(env!("OUT_DIR"), "/index.html"));

/// The page's Content Security Policy. The nonce allows the style sheets that the editor and the terminal create. The
/// terminal also needs inline `style` attributes for its colours. Allowing these attributes is safe, since the rest of
/// the policy keeps them from loading anything from another host.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'nonce-$nonce'; \
    style-src-attr 'unsafe-inline'; img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// Returns the HTML document with a new nonce. It is the same for every path, since the scripts do the routing.
pub fn page() -> Response {
    let nonce = hex::encode(rand::random::<[u8; 16]>());
    let mut response = reply::typed("text/html; charset=utf-8", web::body(PAGE.replace("$nonce", &nonce)));
    if let Ok(policy) = HeaderValue::try_from(POLICY.replace("$nonce", &nonce)) {
        response.headers_mut().insert(CONTENT_SECURITY_POLICY, policy);
    }
    response
}

pub fn file(name: &str) -> Result<Response, HttpError> {
    let (_, content) = FILES.iter().find(|(known, _)| *known == name).ok_or(HttpError::not_found("no such file"))?;
    let content_type = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    let mut response = reply::typed(content_type, web::body(*content));
    response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    // 31536000 seconds are one year.
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("max-age=31536000, immutable"));
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_small() {
        let size = |is_counted: &dyn Fn(&str) -> bool| -> usize {
            FILES.iter().filter(|(name, _)| is_counted(name)).map(|(_, content)| content.len()).sum()
        };
        // The browser first loads the files that the HTML names. The others are loaded on demand.
        let first = PAGE.len() + size(&|name| PAGE.contains(name));
        let runbooks = size(&|name| name.starts_with("runbook-"));
        let all = PAGE.len() + size(&|_| true) - runbooks;
        assert!(first <= 120_000, "the files that the browser loads first have {first} bytes");
        assert!(all <= 350_000, "all files but the runbooks have {all} bytes");
        assert!((5_000..=80_000).contains(&runbooks), "the runbooks have {runbooks} bytes");
    }
}
