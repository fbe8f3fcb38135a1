//! The value types of flags and configuration fields, and their conversion between flag text and JSON.
//!
//! The syntax is that of Go's `pflag` and of `k8s.io/component-base/cli/flag`, so that upstream's command lines work.

use std::net::IpAddr;

use apimachinery::{duration, strconv};
use feature_gates::{FeatureGates, RuntimeConfig};
use serde_json::{Value, json};

use crate::admission;
use crate::error::Error;

/// The type of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A flag without a value means true.
    Bool,
    Int,
    Float,
    Duration,
    Ip,
    Text,
    OneOf(&'static [&'static str]),
    /// Text for a flag that may be given several times.
    Repeated,
    /// Comma-separated items.
    List,
    /// Comma-separated items, each of which must be one of the given values.
    ListOf(&'static [&'static str]),
    /// Comma-separated integers.
    Ints,
    /// Pairs such as `cpu=1,memory=1Gi`.
    Map,
    /// Pairs such as `memory.available<1Gi`.
    Thresholds,
    /// Amounts by NUMA node, such as `0:memory=1Gi,hugepages-2Mi=4Mi;1:memory=2Gi`.
    ReservedMemory,
    FeatureGates,
    RuntimeConfig,
    EnabledPlugins,
    DisabledPlugins,
    /// A field whose structure only the component checks.
    Any,
}

impl Kind {
    /// Parses the values of all occurrences of a flag into JSON. Lists are concatenated; otherwise the last value wins.
    pub(crate) fn parse(self, texts: &[String]) -> Result<Value, Error> {
        let last = texts.last().map_or("", String::as_str);
        let all = texts.join(",");
        let checked_list = |check: &dyn Fn(&str) -> Result<(), Error>| -> Result<Value, Error> {
            items(&all, ',').map(|item| check(item).map(|()| item)).collect()
        };
        // An arm yields `None` for a malformed value, which becomes the generic error `Expected` below. Arms that can
        // give a more specific error return early with `?`.
        let value = match self {
            Kind::Bool => strconv::parse_bool(last).map(Value::from),
            Kind::Int => integer(last).map(Value::from),
            Kind::Float => last.parse::<f64>().ok().filter(|number| number.is_finite()).map(Value::from),
            Kind::Duration => duration::parse_signed(last).ok().map(|_| last.into()),
            Kind::Ip if last.is_empty() || last.parse::<IpAddr>().is_ok() => Some(last.into()),
            Kind::Ip => None,
            Kind::Text | Kind::Any => Some(last.into()),
            Kind::OneOf(supported) => {
                one_of(last, supported)?;
                Some(last.into())
            }
            Kind::Repeated => Some(texts.into()),
            Kind::List => Some(items(&all, ',').collect()),
            Kind::ListOf(supported) => Some(checked_list(&|item| one_of(item, supported))?),
            Kind::Ints => items(&all, ',').map(integer).collect(),
            Kind::Map => pairs(&all, '='),
            Kind::Thresholds => pairs(&all, '<'),
            Kind::ReservedMemory => items(&texts.join(";"), ';').map(reservation).collect(),
            Kind::FeatureGates => {
                let _valid: FeatureGates = all.parse()?;
                Some(all.as_str().into())
            }
            Kind::RuntimeConfig => {
                let _valid: RuntimeConfig = all.parse()?;
                Some(all.as_str().into())
            }
            Kind::EnabledPlugins => Some(checked_list(&admission::check_enabled)?),
            Kind::DisabledPlugins => Some(checked_list(&admission::check_disabled)?),
        };
        value.ok_or(Error::Expected(self.description()))
    }

    /// Checks the value of a field in a configuration file.
    pub(crate) fn check(self, value: &Value) -> Result<(), Error> {
        let (has_right_type, expected) = match self {
            Kind::Any | Kind::ReservedMemory => return Ok(()),
            Kind::Bool => (value.is_boolean(), self.description()),
            Kind::Int | Kind::Float => (value.is_number(), self.description()),
            Kind::List | Kind::ListOf(_) | Kind::Ints => (value.is_array(), "a list"),
            Kind::Map | Kind::Thresholds => (value.is_object(), "a mapping"),
            _ => (value.is_string(), self.description()),
        };
        if !has_right_type {
            return Err(Error::Expected(expected));
        }
        // Convert the value to flag text, so that the flag parser checks its content, such as a duration's syntax.
        self.parse(&[self.format(value)])?;
        Ok(())
    }

    /// Formats a JSON value as it would be written in a flag.
    pub(crate) fn format(self, value: &Value) -> String {
        let sign = if self == Kind::Thresholds { '<' } else { '=' };
        let pair = |(name, value)| format!("{name}{sign}{}", self.format(value));
        match value {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            Value::Bool(_) | Value::Number(_) => value.to_string(),
            Value::Array(items) => items.iter().map(|item| self.format(item)).collect::<Vec<_>>().join(","),
            Value::Object(fields) => fields.iter().map(pair).collect::<Vec<_>>().join(","),
        }
    }

    /// Compares two formatted values, so that `1m` equals `60s`.
    pub(crate) fn is_same(self, left: &str, right: &str) -> bool {
        match self {
            Kind::Duration => duration::parse(left) == duration::parse(right),
            Kind::Float => left.parse::<f64>() == right.parse(),
            _ => left == right,
        }
    }

    fn description(self) -> &'static str {
        match self {
            Kind::Bool => "true or false",
            Kind::Int => "a whole number",
            Kind::Ints => "whole numbers such as 23,29",
            Kind::Float => "a number",
            Kind::Duration => "a duration such as 90s or 1h30m",
            Kind::Ip => "an IP address",
            Kind::Map => "pairs such as a=b,c=d",
            Kind::Thresholds => "thresholds such as memory.available<500Mi,nodefs.available<10%",
            Kind::ReservedMemory => "amounts by NUMA node such as 0:memory=1Gi;1:memory=2Gi",
            _ => "a string",
        }
    }
}

fn items(text: &str, separator: char) -> impl Iterator<Item = &str> {
    text.split(separator).map(str::trim).filter(|item| !item.is_empty())
}

fn pairs(text: &str, sign: char) -> Option<Value> {
    items(text, ',').map(|item| item.split_once(sign).map(|(name, value)| (name.trim(), value.trim()))).collect()
}

/// Parses one NUMA node's entry of `--reserved-memory`, such as `0:memory=1Gi`.
fn reservation(text: &str) -> Option<Value> {
    let (node, limits) = text.split_once(':')?;
    Some(json!({"numaNode": node.parse::<u32>().ok()?, "limits": pairs(limits, '=')?}))
}

fn one_of(text: &str, supported: &'static [&'static str]) -> Result<(), Error> {
    let is_supported = text.is_empty() || supported.contains(&text);
    if is_supported { Ok(()) } else { Err(Error::Choice { value: text.to_owned(), supported }) }
}

/// Parses like Go's `strconv.ParseInt` with base 0, where a prefix selects the base.
fn integer(text: &str) -> Option<i64> {
    let text = text.replace('_', "").to_ascii_lowercase();
    let (sign, number) = if text.starts_with(['-', '+']) { text.split_at(1) } else { ("", text.as_str()) };
    for (prefix, base) in [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)] {
        // A prefix counts only if a digit follows. A lone `0` is therefore decimal, and `0x-1` is invalid.
        if let Some(digits) = number.strip_prefix(prefix)
            && digits.starts_with(char::is_alphanumeric)
        {
            return i64::from_str_radix(&format!("{sign}{digits}"), base).ok();
        }
    }
    None
}
