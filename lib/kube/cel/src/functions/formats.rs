//! Named formats of strings, such as `format.dns1123Label()`.
//!
//! Mirrors `Format` in `k8s.io/apiserver/pkg/cel/library`.

use apimachinery::names::{dns1035_label, dns1123_label, dns1123_subdomain, label_value, prefix, qualified_name};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::CostClass::{Unit, Validate};
use super::urls::parse_request_uri;
use super::{EvalResult, Row, no_such_overload};
use crate::value::{Format, Opaque, Value};

pub const ROWS: &[Row] = &[
    ("format.named(string): optional<Format>", Unit, |v| Ok(Value::optional(named(v[0].text()?).ok()))),
    ("format.dns1123Label(): Format", Unit, |_| named("dns1123Label")),
    ("format.dns1123Subdomain(): Format", Unit, |_| named("dns1123Subdomain")),
    ("format.dns1035Label(): Format", Unit, |_| named("dns1035Label")),
    ("format.qualifiedName(): Format", Unit, |_| named("qualifiedName")),
    ("format.dns1123LabelPrefix(): Format", Unit, |_| named("dns1123LabelPrefix")),
    ("format.dns1123SubdomainPrefix(): Format", Unit, |_| named("dns1123SubdomainPrefix")),
    ("format.dns1035LabelPrefix(): Format", Unit, |_| named("dns1035LabelPrefix")),
    ("format.labelValue(): Format", Unit, |_| named("labelValue")),
    ("format.uri(): Format", Unit, |_| named("uri")),
    ("format.uuid(): Format", Unit, |_| named("uuid")),
    ("format.byte(): Format", Unit, |_| named("byte")),
    ("format.date(): Format", Unit, |_| named("date")),
    ("format.datetime(): Format", Unit, |_| named("datetime")),
    ("Format.validate(string): optional<list<string>>", Validate, |v| {
        let Some(Opaque::Format(format)) = v[0].opaque() else { return no_such_overload() };
        let reasons = (format.validate)(v[1].text()?);
        Ok(Value::optional((!reasons.is_empty()).then(|| reasons.into_iter().map(Value::from).collect())))
    }),
];

const FORMATS: [Format; 13] = [
    format("dns1123Label", 30, dns1123_label),
    format("dns1123Subdomain", 60, dns1123_subdomain),
    format("dns1035Label", 30, dns1035_label),
    format("qualifiedName", 60, qualified_name),
    format("dns1123LabelPrefix", 30, |text| prefix(dns1123_label, text)),
    format("dns1123SubdomainPrefix", 60, |text| prefix(dns1123_subdomain, text)),
    format("dns1035LabelPrefix", 30, |text| prefix(dns1035_label, text)),
    format("labelValue", 40, label_value),
    format("uri", 1103, |text| parse_request_uri(text).err().iter().map(ToString::to_string).collect()),
    format("uuid", 70, |text| unless(is_uuid(text), "does not match the UUID format")),
    format("byte", 84, |text| unless(!text.is_empty() && STANDARD.decode(text).is_ok(), "invalid base64")),
    format("date", 71, |text| unless(is_time(&format!("{text}T00:00:00Z")), "invalid date")),
    format("datetime", 71, |text| unless(is_time(&text.to_ascii_uppercase()), "invalid datetime")),
];

const fn format(name: &'static str, regex_size: u64, validate: fn(&str) -> Vec<String>) -> Format {
    Format { name, regex_size, validate }
}

fn named<'a>(name: &str) -> EvalResult<'a> {
    FORMATS.iter().find(|format| format.name == name).map_or_else(no_such_overload, |it| Ok(Opaque::Format(*it).into()))
}

fn unless(is_valid: bool, reason: &str) -> Vec<String> {
    if is_valid { Vec::new() } else { vec![reason.to_owned()] }
}

fn is_time(text: &str) -> bool {
    apimachinery::time::parse_rfc3339(text).is_ok()
}

/// Returns whether a text is a UUID, whose dashes are optional.
fn is_uuid(text: &str) -> bool {
    let rest = [8, 4, 4, 4, 12].into_iter().try_fold(text, |rest, digits| {
        let rest = if digits == 8 { rest } else { rest.strip_prefix('-').unwrap_or(rest) };
        let (group, rest) = rest.split_at_checked(digits)?;
        group.bytes().all(|b| b.is_ascii_hexdigit()).then_some(rest)
    });
    rest == Some("")
}
