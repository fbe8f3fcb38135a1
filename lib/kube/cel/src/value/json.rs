//! Conversions between JSON and values.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use serde_json::Value as Json;

use super::{List, Map, Value};
use crate::error::RunError;
use crate::types::{Decl, Type};

/// The weight of the largest value that is converted to JSON. No request holds a larger one.
const WEIGHT_MAX: u64 = 3 << 20;

impl<'a> Value<'a> {
    /// Presents JSON as a declaration describes it, without copying. Parts that do not fit are presented as they are.
    pub fn typed(json: &'a Json, decl: &'a Decl) -> Value<'a> {
        Value::view(json, Some(decl))
    }

    pub(super) fn view(json: &'a Json, decl: Option<&'a Decl>) -> Value<'a> {
        let of = decl.map(Decl::of);
        match json {
            Json::Null => Value::Null,
            Json::Bool(b) => Value::Bool(*b),
            Json::Number(n) => match (n.as_i64(), n.as_f64().unwrap_or(f64::NAN), of) {
                (_, n, Some(Type::Double)) => Value::Double(n),
                (Some(n), ..) => Value::Int(n),
                (_, n, Some(Type::Int)) if (n as i64) as f64 == n => Value::Int(n as i64),
                (_, n, _) => Value::Double(n),
            },
            Json::String(text) => of.and_then(|of| formatted(text, of)).unwrap_or_else(|| text.as_str().into()),
            Json::Array(items) => Value::List(List::view(items, decl)),
            Json::Object(fields) => Value::Map(Map::view(fields, decl)),
        }
    }

    /// Converts a result to JSON.
    ///
    /// # Errors
    /// The value is too large, or has a part that JSON cannot represent.
    pub fn to_json(&self) -> Result<Json, RunError> {
        self.weight(WEIGHT_MAX).ok_or(RunError::Interrupted)?;
        self.json()
    }

    fn json(&self) -> Result<Json, RunError> {
        Ok(match self {
            Value::Null => Json::Null,
            Value::Bool(b) => (*b).into(),
            Value::Int(n) => (*n).into(),
            Value::Uint(n) => (*n).into(),
            Value::Double(n) if n.is_finite() => (*n).into(),
            Value::String(_) | Value::Duration(_) | Value::Timestamp(_) => self.to_string().into(),
            Value::Bytes(bytes) => STANDARD.encode(bytes).into(),
            Value::List(list) => list.iter().map(|item| item.json()).collect::<Result<_, _>>()?,
            Value::Map(map) => {
                let entry = |(key, value): (Value<'_>, Value<'_>)| match key {
                    Value::String(key) => Ok((key.to_string(), value.json()?)),
                    _ => Err(RunError::failed(format!("map key {key} is of type {}, not string", key.type_name()))),
                };
                Json::Object(map.iter().map(entry).collect::<Result<_, _>>()?)
            }
            Value::Optional(Some(value)) => value.json()?,
            Value::Optional(None) => return Err(RunError::failed("optional.none() dereference")),
            _ => return Err(RunError::failed(format!("type conversion error from '{}' to JSON", self.type_name()))),
        })
    }
}

/// Parses a string whose format in a schema gives it another type.
fn formatted(text: &str, of: &Type) -> Option<Value<'static>> {
    match of {
        Type::Duration => apimachinery::duration::parse_signed(text)
            .ok()
            .or_else(|| parse_openapi_duration(text))
            .map(Value::Duration),
        Type::Timestamp => {
            let in_utc = |rest: &str| format!("{text}{rest}").parse().ok();
            text.parse().ok().or_else(|| in_utc("Z")).or_else(|| in_utc("T00:00:00Z")).map(Value::Timestamp)
        }
        Type::Bytes => STANDARD.decode(text).or_else(|_| URL_SAFE.decode(text)).ok().map(|it| Value::Bytes(it.into())),
        _ => None,
    }
}

/// Parses the durations that OpenAPI's format has in addition to Go's, such as `3d` and `2 weeks`.
fn parse_openapi_duration(text: &str) -> Option<jiff::SignedDuration> {
    const SECOND: i64 = 1_000_000_000;
    const UNITS: [(&[&str], &str, i64); 8] = [
        (&["ns"], "nano", 1),
        (&["us", "µs"], "micro", 1000),
        (&["ms"], "milli", 1_000_000),
        (&["s"], "sec", SECOND),
        (&["m"], "min", 60 * SECOND),
        (&["h", "hr"], "hour", 3600 * SECOND),
        (&["d"], "day", 86400 * SECOND),
        (&["w", "wk"], "week", 604_800 * SECOND),
    ];
    let mut total = None;
    let mut rest = text;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let end = rest[start..].find(|c: char| !c.is_ascii_digit()).map_or(rest.len(), |end| start + end);
        let count: i64 = rest[start..end].parse().ok()?;
        rest = &rest[end..];
        let unit = rest.trim_start().split(|c: char| !c.is_alphabetic()).next()?.to_lowercase();
        if let Some((.., nanos)) =
            UNITS.iter().find(|(short, long, _)| short.contains(&&*unit) || unit.starts_with(long))
        {
            total = Some(count.checked_mul(*nanos)?.checked_add(total.unwrap_or(0))?);
        }
    }
    total.map(jiff::SignedDuration::from_nanos)
}

impl<'a> From<&'a Json> for Value<'a> {
    fn from(json: &'a Json) -> Self {
        Value::view(json, None)
    }
}
