//! Parses ingress-nginx's annotations for the connection to a backend: sizes, timeouts, protocol and TLS.
//!
//! An Ingress of the class `nginx` also gets ingress-nginx's defaults for the annotations that it lacks.

use std::time::Duration;

use super::reader::Reader;

/// How requests are sent to the backends of an Ingress. Where a field is `None`, the gateway's own default applies.
#[derive(Debug)]
pub struct Transport {
    /// The maximum size of a request's body in bytes.
    pub max_body_size: Option<u64>,
    pub buffers_requests: bool,
    pub connect_timeout: Option<Duration>,
    pub read_timeout: Option<Duration>,
    pub send_timeout: Option<Duration>,
    pub is_http2: bool,
    pub tls: Option<ProxySsl>,
    pub ssl_passthrough: bool,
}

/// The settings for TLS to the backend (`proxy-ssl-*`).
#[derive(Debug)]
pub struct ProxySsl {
    /// The name of the Secret that holds `ca.crt` and, optionally, a client certificate.
    pub secret: Option<String>,
    /// True if the backend's certificate is verified.
    pub verifies: bool,
    /// The server name of the backend (`proxy-ssl-name`).
    pub name: Option<String>,
    /// True if the server name is sent as SNI.
    pub sends_name: bool,
}

impl Transport {
    pub(super) fn read(reader: &mut Reader<'_>, has_nginx_class: bool) -> Transport {
        let protocol = reader.choice("backend-protocol", &["HTTP", "HTTPS", "GRPC", "GRPCS"]).unwrap_or("HTTP");
        let body_size = reader.parse("proxy-body-size", "a size such as 8m", size);
        let mut timeout = |name, default_seconds| {
            let positive = |text: &str| text.parse::<u32>().ok().filter(|seconds| *seconds > 0);
            let seconds = reader.parse(name, "a positive number of seconds without a unit", positive);
            let default = has_nginx_class.then_some(default_seconds);
            seconds.or(default).map(|seconds| Duration::from_secs(seconds.into()))
        };
        let default_body_size = has_nginx_class.then_some(1 << 20);
        Transport {
            // The default is 1 MiB. A size of 0 means no limit.
            max_body_size: body_size.or(default_body_size).filter(|size| *size > 0),
            connect_timeout: timeout("proxy-connect-timeout", 5),
            read_timeout: timeout("proxy-read-timeout", 60),
            send_timeout: timeout("proxy-send-timeout", 60),
            buffers_requests: switch(reader, "proxy-request-buffering").unwrap_or(has_nginx_class),
            is_http2: protocol.starts_with("GRPC"),
            // HTTPS and GRPCS use TLS.
            tls: protocol.ends_with('S').then(|| ProxySsl::read(reader)),
            ssl_passthrough: reader.flag("ssl-passthrough") == Some(true),
        }
    }
}

impl ProxySsl {
    fn read(reader: &mut Reader<'_>) -> ProxySsl {
        let verifies = switch(reader, "proxy-ssl-verify") == Some(true);
        if verifies && !reader.has("proxy-ssl-secret") {
            reader.reject("proxy-ssl-secret", "set together with proxy-ssl-verify");
        }
        ProxySsl {
            secret: reader.reference("proxy-ssl-secret"),
            verifies,
            name: reader.parse("proxy-ssl-name", "a fixed name", |name| (!name.contains('$')).then(|| name.to_owned())),
            sends_name: switch(reader, "proxy-ssl-server-name") == Some(true),
        }
    }
}

/// Reads an annotation that is `on` or `off`, like a switch in nginx. `true` and `false` are accepted too.
fn switch(reader: &mut Reader<'_>, name: &str) -> Option<bool> {
    reader.choice(name, &["on", "off", "true", "false"]).map(|choice| matches!(choice, "on" | "true"))
}

/// Parses an nginx size such as `512k` or `8m` into bytes.
fn size(text: &str) -> Option<u64> {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    // The unit at index `n` of this list multiplies the number by 1024^n, which is 2^(10 * n).
    let power = ["", "k", "m", "g"].iter().position(|known| known.eq_ignore_ascii_case(unit))?;
    digits.parse::<u64>().ok()?.checked_mul(1 << (10 * power))
}
