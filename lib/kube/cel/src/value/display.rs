//! The text of values, as the function `string()` and error messages have it.

use std::fmt;

use super::Value;

impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = |i: usize| if i == 0 { "" } else { ", " };
        match self {
            Value::Null => f.write_str("null"),
            Value::Bool(b) => write!(f, "{b}"),
            Value::Int(n) => write!(f, "{n}"),
            Value::Uint(n) => write!(f, "{n}"),
            Value::Double(n) => double(*n, f),
            Value::String(text) | Value::Type(text) => f.write_str(text),
            Value::Bytes(bytes) => write!(f, "{}", bytes.escape_ascii()),
            Value::Duration(duration) => write!(f, "{}s", duration.as_secs_f64()),
            Value::Timestamp(time) => write!(f, "{time}"),
            Value::List(list) => {
                f.write_str("[")?;
                list.iter().enumerate().try_for_each(|(i, item)| write!(f, "{}{item}", separator(i)))?;
                f.write_str("]")
            }
            Value::Map(map) => {
                f.write_str("{")?;
                map.iter().enumerate().try_for_each(|(i, (key, value))| write!(f, "{}{key}: {value}", separator(i)))?;
                f.write_str("}")
            }
            Value::Optional(Some(value)) => write!(f, "optional({value})"),
            Value::Optional(None) => f.write_str("optional.none()"),
            Value::Opaque(opaque) => write!(f, "{opaque}"),
        }
    }
}

/// Writes a number as Go's `%g` does.
fn double(n: f64, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let scientific = format!("{n:e}");
    match scientific.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?))) {
        Some((digits, exponent)) if !(-4..6).contains(&exponent) => write!(f, "{digits}e{exponent:+03}"),
        None if n.is_infinite() => f.write_str(if n > 0.0 { "+Inf" } else { "-Inf" }),
        _ => write!(f, "{n}"),
    }
}
