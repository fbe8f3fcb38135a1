//! `machine.logging`: servers that receive the machine's logs.

use telemetry_api::settings::{LogDestination, LogFormat, LogSource};

use super::{HostPort, distinct, receiver};
use crate::reader::{Field, Map};
use crate::values::Invalid;

const FORMATS: &[(&str, LogFormat)] = &[
    ("json_lines", LogFormat::JsonLines),
    ("syslog", LogFormat::Syslog),
    ("loki", LogFormat::Loki),
    ("otlp", LogFormat::Otlp),
];
const SOURCES: &[(&str, LogSource)] = &[
    ("services", LogSource::Services),
    ("kernel", LogSource::Kernel),
    ("pods", LogSource::Pods),
    ("audit", LogSource::Audit),
];
const FRAMINGS: &[(&str, bool)] = &[("newline", false), ("octet_counting", true)];

pub(super) fn read(map: Map<'_>) -> Vec<LogDestination> {
    let destinations = distinct(&map.items("destinations"), destination);
    map.finish();
    destinations
}

fn destination(field: &Field<'_>) -> Option<LogDestination> {
    let map = field.map();
    let address = map.required("endpoint");
    let format = map.optional("format").map_or(Some(LogFormat::JsonLines), |f| one_of(&f, "format", FORMATS));
    let url = address.zip(format).and_then(|(address, format)| match format {
        LogFormat::JsonLines | LogFormat::Syslog => address.parse_secret(socket_url),
        LogFormat::Loki | LogFormat::Otlp => address.parse_secret(receiver::http_url),
    });
    let sources = map.optional("sources").map_or_else(|| default_sources(format), |f| sources(&f));
    let octet_counting = map.optional("framing").and_then(|field| {
        if url.as_ref().is_some_and(|url| format != Some(LogFormat::Syslog) || url.starts_with("udp:")) {
            field.reject("applies only to the format syslog over tcp:// or tls://");
        }
        one_of(&field, "framing", FRAMINGS)
    });
    let endpoint = receiver::endpoint(&map, url);
    map.finish();
    Some(LogDestination { endpoint: endpoint?, format: format?, sources, octet_counting: octet_counting == Some(true) })
}

/// A destination from before there was a choice goes on getting what it got.
fn default_sources(format: Option<LogFormat>) -> Vec<LogSource> {
    match format {
        Some(LogFormat::JsonLines) => vec![LogSource::Services, LogSource::Kernel],
        _ => SOURCES.iter().map(|(_, source)| *source).collect(),
    }
}

fn sources(field: &Field<'_>) -> Vec<LogSource> {
    if field.json().as_array().is_some_and(Vec::is_empty) {
        field.reject("must not be empty");
    }
    distinct(&field.list(), |item| one_of(item, "source", SOURCES))
}

fn one_of<T: Copy>(field: &Field<'_>, what: &str, table: &[(&str, T)]) -> Option<T> {
    field.parse(|text| {
        let names: Vec<&str> = table.iter().map(|(name, _)| *name).collect();
        let found = table.iter().find(|(name, _)| *name == text).map(|(_, value)| *value);
        found.ok_or_else(|| format!("is not a {what} ({})", names.join(", ")).into())
    })
}

fn socket_url(text: &str) -> Result<String, Invalid> {
    let form = "is not of the form tcp://host:port, tls://host:port or udp://host:port";
    match text.split_once("://").ok_or(form)? {
        ("http" | "https", _) => Err("needs the format loki or otlp".into()),
        (scheme @ ("tcp" | "tls" | "udp"), rest) => {
            Ok(format!("{scheme}://{}", HostPort::parse(rest.strip_suffix('/').unwrap_or(rest), None).ok_or(form)?))
        }
        _ => Err(form.into()),
    }
}
