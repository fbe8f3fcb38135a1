//! Lists the annotations of the known Ingress controllers, and how the gateway treats each.
//!
//! If an annotation has the prefix of a known controller but is not listed here, its Ingress *fails closed*: the
//! Ingress answers with status 500. A new or misspelled access restriction is therefore never ignored.

use gateway_class::NGINX_PREFIX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// Supported. With an invalid value, the Ingress fails closed.
    Strict,
    /// Supported. An invalid value is reported and leaves the default, as in ingress-nginx.
    Lenient,
    /// Unsupported, and only reported, since it does not restrict access.
    Ignored,
    /// Unsupported, and the Ingress fails closed.
    FailsClosed,
    /// Unsupported. The Ingress fails closed, and so do all Ingresses of the class `nginx` on the same host, because
    /// ingress-nginx applies the annotation to the whole host.
    HostFailsClosed,
}

/// The annotations of ingress-nginx. In all lists of this file, `NAME*` matches every name with that prefix, and
/// `NAME=VALUE` matches only if the annotation has that value.
const NGINX: [(Support, &str); 4] = [
    (
        Support::Strict,
        "allowlist-source-range whitelist-source-range denylist-source-range satisfy
        auth-type auth-secret auth-secret-type auth-realm
        auth-url auth-method auth-signin auth-signin-redirect-param auth-response-headers auth-request-redirect
        auth-proxy-set-headers auth-always-set-cookie
        limit-rps limit-rpm limit-connections limit-burst-multiplier limit-allowlist limit-whitelist
        use-regex rewrite-target permanent-redirect temporal-redirect ssl-redirect force-ssl-redirect
        upstream-vhost custom-headers cors-allow-origin cors-allow-credentials
        canary canary-weight canary-weight-total canary-by-cookie
        canary-by-header canary-by-header-value canary-by-header-pattern
        backend-protocol ssl-passthrough proxy-ssl-secret proxy-ssl-verify proxy-ssl-name proxy-ssl-server-name",
    ),
    (
        Support::Lenient,
        "app-root server-alias from-to-www-redirect permanent-redirect-code temporal-redirect-code
        x-forwarded-prefix default-backend proxy-redirect-from proxy-redirect-to
        enable-cors cors-allow-methods cors-allow-headers cors-expose-headers cors-max-age
        affinity affinity-mode affinity-canary-behavior upstream-hash-by
        session-cookie-name session-cookie-path session-cookie-domain session-cookie-samesite session-cookie-secure
        session-cookie-max-age session-cookie-expires
        proxy-body-size proxy-connect-timeout proxy-read-timeout proxy-send-timeout proxy-request-buffering",
    ),
    (
        Support::Ignored,
        "auth-cache-* auth-keepalive* client-body-buffer-size connection-proxy-header custom-http-errors
        disable-proxy-intercept-errors enable-access-log enable-rewrite-log enable-opentelemetry opentelemetry-*
        enable-opentracing opentracing-* enable-influxdb influxdb-* http2-push-preload limit-rate limit-rate-after
        load-balance mirror-* preserve-trailing-slash proxy-buffer* proxy-busy-buffers-size proxy-cookie-domain
        proxy-cookie-path proxy-http-version proxy-max-temp-file-size proxy-next-upstream*
        proxy-ssl-ciphers proxy-ssl-protocols proxy-ssl-verify-depth relative-redirects service-upstream
        session-cookie-* ssl-ciphers ssl-prefer-server-ciphers upstream-hash-by-subset* use-port-in-redirects
        enable-global-auth=false enable-modsecurity=false enable-owasp-core-rules=false auth-tls-verify-client=off
        add-base-url base-url-scheme client-max-body-size grpc-backend hsts* secure-backends
        enable-websocket websocket-services",
    ),
    (Support::HostFailsClosed, "auth-tls-secret server-snippet"),
];

/// The annotation domains of other controllers (subdomains included), each with the annotations that are safe to
/// ignore. Any other annotation of these domains fails closed. The first matching row applies.
const OTHERS: [(&str, &str); 14] = [
    (
        "traefik.ingress.kubernetes.io traefik.io",
        "router.tls router.tls.certresolver router.tls.domains.* router.observability.* service.sticky.*
        router.entrypoints=web router.entrypoints=websecure router.entrypoints=web,websecure
        router.entrypoints=websecure,web service.passhostheader service.nativelb preserve-host",
    ),
    (
        "alb.ingress.kubernetes.io",
        "scheme=internet-facing certificate-arn group.name healthcheck-* healthy-threshold-count ip-address-type
        listen-ports load-balancer-* ssl-policy ssl-redirect subnets success-codes tags target-*
        unhealthy-threshold-count backend-protocol=HTTP",
    ),
    (
        "appgw.ingress.kubernetes.io",
        "appgw-ssl-certificate connection-draining* cookie-based-affinity health-probe-* request-timeout ssl-redirect",
    ),
    (
        "ingress.kubernetes.io haproxy-ingress.github.io",
        "affinity balance-algorithm force-ssl-redirect health-check-* hsts* proxy-body-size proxy-buffer*
        proxy-connect-timeout proxy-read-timeout proxy-send-timeout session-cookie-* ssl-redirect timeout-*
        backends forwarding-rule https-forwarding-rule https-target-proxy ssl-cert static-ip target-proxy url-map",
    ),
    (
        "nginx.org nginx.com",
        "client-max-body-size fail-timeout health-checks* hsts* keepalive lb-method max-fails proxy-buffer*
        proxy-connect-timeout proxy-max-temp-file-size proxy-read-timeout proxy-send-timeout redirect-to-https
        server-tokens ssl-redirect sticky-cookie-services websocket-services",
    ),
    ("haproxy.org haproxy.com", "check* cookie-persistence forwarded-for load-balance ssl-redirect* timeout-*"),
    ("router.openshift.io route.openshift.io", "balance disable_cookies hsts_header termination=edge timeout*"),
    (
        "konghq.com",
        "https-redirect-status-code preserve-host request-buffering response-buffering strip-path=false tags",
    ),
    ("projectcontour.io contour.heptio.com", "num-retries per-try-timeout response-timeout retry-on websocket-routes"),
    ("ingress.cilium.io", "force-https loadbalancer-mode request-timeout websocket"),
    ("apisix.apache.org", "enable-websocket http-to-https upstream-connect-timeout upstream-read-timeout"),
    ("networking.gke.io ingress.gcp.kubernetes.io", "managed-certificates pre-shared-cert"),
    ("ingress.pomerium.io", "allow_public_unauthenticated_access=true allow_websockets idle_timeout timeout"),
    (
        "ako.vmware.com bunkerweb.io citrix.com f5.com getambassador.io higress.io ingress.appscode.com
        ingress.bluemix.net ngrok.com tailscale.com zalando.org",
        "",
    ),
];

/// Names that restrict access under any prefix, since a controller's prefix can be configured.
const RESTRICTIONS: &str = "allow-list allowlist-source-range auth-tls-secret auth-type auth-url basic-auth-secret
    configuration-snippet deny-list denylist-source-range ingress.allow-http=false router.middlewares server-snippet
    whitelist-source-range";
/// Source ranges that allow everybody and so restrict nothing. cert-manager sets them on the Ingress for a challenge.
const ALLOW_ALL: &str = "whitelist-source-range=0.0.0.0/0,::/0 allowlist-source-range=0.0.0.0/0,::/0";

/// Looks up an annotation by its whole key. Returns `None` if it is not meant for an Ingress controller.
pub fn support(key: &str, value: &str) -> Option<Support> {
    let (domain, name) = key.split_once('/')?;
    let is_listed = |list: &str| {
        list.split_ascii_whitespace().any(|entry| match entry.split_once('=') {
            Some((listed, harmless)) => listed == name && harmless.eq_ignore_ascii_case(&value.replace(' ', "")),
            None => match entry.strip_suffix('*') {
                Some(prefix) => name.starts_with(prefix),
                None => entry == name,
            },
        })
    };
    if key.starts_with(NGINX_PREFIX) {
        // The first matching row applies, so a supported name takes precedence over a prefix in `Ignored`.
        for (support, names) in NGINX {
            if is_listed(names) {
                return Some(support);
            }
        }
        return Some(Support::FailsClosed);
    }
    if is_listed(ALLOW_ALL) {
        return None;
    }
    let is_within =
        |parent| domain.strip_suffix(parent).is_some_and(|rest: &str| rest.is_empty() || rest.ends_with('.'));
    match OTHERS.iter().find(|(domains, _)| domains.split_ascii_whitespace().any(is_within)) {
        Some((_, harmless)) if is_listed(harmless) => Some(Support::Ignored),
        Some(_) => Some(Support::FailsClosed),
        None if is_listed(RESTRICTIONS) => Some(Support::FailsClosed),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::Support::{FailsClosed, Ignored, Strict};
    use super::*;

    #[test]
    fn unsupported_annotations_fail_closed_unless_known_to_be_harmless() {
        // Columns: the annotation's key and value, and its treatment. `None` means that it has no effect.
        for (key, value, expected) in [
            ("nginx.ingress.kubernetes.io/auth-type", "basic", Some(Strict)),
            // This name is misspelled.
            ("nginx.ingress.kubernetes.io/whitelist-source-ranges", "10.0.0.0/8", Some(FailsClosed)),
            ("nginx.ingress.kubernetes.io/proxy-buffer-size", "8k", Some(Ignored)),
            ("nginx.ingress.kubernetes.io/enable-websocket", "true", Some(Ignored)),
            ("nginx.ingress.kubernetes.io/enable-modsecurity", "true", Some(FailsClosed)),
            ("nginx.ingress.kubernetes.io/enable-modsecurity", "false", Some(Ignored)),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "web, websecure", Some(Ignored)),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "office", Some(FailsClosed)),
            ("traefik.ingress.kubernetes.io/router.tls.options", "mutual", Some(FailsClosed)),
            ("alb.ingress.kubernetes.io/scheme", "internal", Some(FailsClosed)),
            ("haproxy.router.openshift.io/ip_whitelist", "10.0.0.0/8", Some(FailsClosed)),
            ("konghq.com/plugins", "key", Some(FailsClosed)),
            ("kubernetes.io/ingress.allow-http", "false", Some(FailsClosed)),
            ("own.example/auth-url", "http://a.test", Some(FailsClosed)),
            ("ingress.kubernetes.io/whitelist-source-range", "0.0.0.0/0,::/0", None),
            ("cert-manager.io/cluster-issuer", "acme", None),
            ("kubernetes.io/ingress.class", "nginx", None),
            ("notnginx.org/note", "a", None),
        ] {
            assert_eq!(support(key, value), expected, "{key}");
        }
    }

    #[test]
    fn the_guide_names_every_annotation_that_is_supported() {
        let guide = include_str!("../../../../docs/networking/ingress-nginx.md");
        // The first two rows, `Strict` and `Lenient`, are the supported annotations.
        for name in NGINX[..2].iter().flat_map(|(_, names)| names.split_ascii_whitespace()) {
            assert!(guide.contains(&format!("`{name}`")), "{name}");
        }
    }
}
