//! Type conversions.

use super::CostClass::{Decode, Dyn, Encode, Unit};
use super::{EvalResult, Row, fail, no_such_overload, operators, owned};
use crate::value::{Text, Value};

pub const ROWS: &[Row] = &[
    ("dyn(A): dyn", Dyn, identity),
    ("type(A): type", Unit, |v| Ok(Value::Type(Text::Borrowed(v[0].type_name())))),
    ("bool(bool): bool", Unit, identity),
    ("bool(string): bool", Unit, |v| parsed(apimachinery::strconv::parse_bool(v[0].text()?).map(Value::Bool), "bool")),
    ("int(int): int", Unit, identity),
    ("int(uint): int", Unit, int),
    ("int(double): int", Unit, int),
    ("int(string): int", Unit, |v| parsed(v[0].text()?.parse().ok().map(Value::Int), "int")),
    ("int(duration): int", Unit, int),
    ("int(timestamp): int", Unit, int),
    ("uint(uint): uint", Unit, identity),
    ("uint(int): uint", Unit, uint),
    ("uint(double): uint", Unit, uint),
    ("uint(string): uint", Unit, |v| parsed(v[0].text()?.parse().ok().map(Value::Uint), "uint")),
    ("double(double): double", Unit, identity),
    ("double(int): double", Unit, double),
    ("double(uint): double", Unit, double),
    ("double(string): double", Unit, |v| parsed(v[0].text()?.parse().ok().map(Value::Double), "double")),
    ("string(string): string", Unit, identity),
    ("string(int): string", Unit, string),
    ("string(bool): string", Unit, string),
    ("string(uint): string", Unit, string),
    ("string(double): string", Unit, string),
    ("string(duration): string", Unit, string),
    ("string(timestamp): string", Unit, string),
    ("string(IP): string", Unit, string),
    ("string(CIDR): string", Unit, string),
    ("string(bytes): string", Decode, |v| match &v[0] {
        Value::Bytes(bytes) => {
            std::str::from_utf8(bytes).map(owned).or_else(|_| fail("invalid UTF-8 in bytes, cannot convert to string"))
        }
        _ => no_such_overload(),
    }),
    ("bytes(bytes): bytes", Unit, identity),
    ("bytes(string): bytes", Encode, |v| Ok(Value::Bytes(v[0].text()?.as_bytes().into()))),
];

pub fn identity<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    Ok(v[0].clone())
}

/// Returns the value that was read from a string, or the error for its type.
pub fn parsed<'a>(value: Option<Value<'a>>, of: &str) -> EvalResult<'a> {
    value.map_or_else(|| fail(format!("type conversion error from 'string' to '{of}'")), Ok)
}

fn string<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    Ok(v[0].to_string().into())
}

/// The first double that does not fit into a signed integer.
const INT_END: f64 = 9_223_372_036_854_775_808.0;

fn int<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    operators::int(match &v[0] {
        Value::Uint(n) => i64::try_from(*n).ok(),
        Value::Double(n) => (n.abs() < INT_END).then_some(*n as i64),
        Value::Duration(duration) => i64::try_from(duration.as_nanos()).ok(),
        Value::Timestamp(time) => Some(time.as_second()),
        _ => return no_such_overload(),
    })
}

fn uint<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    operators::uint(match &v[0] {
        Value::Int(n) => u64::try_from(*n).ok(),
        Value::Double(n) => (0.0..2.0 * INT_END).contains(n).then_some(*n as u64),
        _ => return no_such_overload(),
    })
}

fn double<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    v[0].number().map_or_else(no_such_overload, |n| Ok(Value::Double(n)))
}
