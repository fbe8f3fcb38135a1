//! Operators, and the function `size`.

use std::cmp::Ordering;

use super::CostClass::{Append, Compare, Concat, Equal, InList, InMap, Index, Unit};
use super::{EvalResult, Row, fail, no_such_overload, time};
use crate::error::RunError;
use crate::value::Value;

pub const ROWS: &[Row] = &[
    ("_==_(A, A): bool", Equal, |v| Ok(v[0].equals(&v[1]).into())),
    ("_!=_(A, A): bool", Equal, |v| Ok((!v[0].equals(&v[1])).into())),
    ("_<_(#, #): bool", Compare, |v| compare(v, Ordering::is_lt)),
    ("_<_(~): bool", Unit, |v| compare(v, Ordering::is_lt)),
    ("_<=_(#, #): bool", Compare, |v| compare(v, Ordering::is_le)),
    ("_<=_(~): bool", Unit, |v| compare(v, Ordering::is_le)),
    ("_>_(#, #): bool", Compare, |v| compare(v, Ordering::is_gt)),
    ("_>_(~): bool", Unit, |v| compare(v, Ordering::is_gt)),
    ("_>=_(#, #): bool", Compare, |v| compare(v, Ordering::is_ge)),
    ("_>=_(~): bool", Unit, |v| compare(v, Ordering::is_ge)),
    ("_+_(int, int): int", Unit, |v| add(&v[0], &v[1])),
    ("_+_(uint, uint): uint", Unit, |v| add(&v[0], &v[1])),
    ("_+_(double, double): double", Unit, |v| add(&v[0], &v[1])),
    ("_+_(string, string): string", Concat, |v| Ok([v[0].text()?, v[1].text()?].concat().into())),
    ("_+_(bytes, bytes): bytes", Concat, |v| add(&v[0], &v[1])),
    ("_+_(list<A>, list<A>): list<A>", Append, |v| Ok(Value::List(v[0].list()?.concat(v[1].list()?)))),
    ("_+_(duration, duration): duration", Unit, |v| add(&v[0], &v[1])),
    ("_+_(timestamp, duration): timestamp", Unit, |v| add(&v[0], &v[1])),
    ("_+_(duration, timestamp): timestamp", Unit, |v| add(&v[1], &v[0])),
    ("_-_(int, int): int", Unit, subtract),
    ("_-_(uint, uint): uint", Unit, subtract),
    ("_-_(double, double): double", Unit, subtract),
    ("_-_(duration, duration): duration", Unit, subtract),
    ("_-_(timestamp, duration): timestamp", Unit, subtract),
    ("_-_(timestamp, timestamp): duration", Unit, subtract),
    ("_*_(int, int): int", Unit, multiply),
    ("_*_(uint, uint): uint", Unit, multiply),
    ("_*_(double, double): double", Unit, multiply),
    ("_/_(int, int): int", Unit, divide),
    ("_/_(uint, uint): uint", Unit, divide),
    ("_/_(double, double): double", Unit, divide),
    ("_%_(int, int): int", Unit, remainder),
    ("_%_(uint, uint): uint", Unit, remainder),
    ("-_(int): int", Unit, |v| int(v[0].int()?.checked_neg())),
    ("-_(double): double", Unit, |v| v[0].number().map_or_else(no_such_overload, |n| Ok(Value::Double(-n)))),
    ("!_(bool): bool", Unit, |v| Ok((!v[0].bool()?).into())),
    ("@in(A, list<A>): bool", InList, |v| Ok(v[1].list()?.contains(&v[0]).into())),
    ("@in(A, map<A, B>): bool", InMap, |v| Ok(matches!(&v[1], Value::Map(map) if map.contains(&v[0])).into())),
    ("_[_](list<A>, int): A", Index, index),
    ("_[_](map<A, B>, A): B", Index, index),
    ("_[_](optional<list<A>>, int): optional<A>", Index, index),
    ("_[_](optional<map<A, B>>, A): optional<B>", Index, index),
    ("_[?_](list<A>, int): optional<A>", Index, optional_index),
    ("_[?_](map<A, B>, A): optional<B>", Index, optional_index),
    ("_[?_](optional<list<A>>, int): optional<A>", Index, optional_index),
    ("_[?_](optional<map<A, B>>, A): optional<B>", Index, optional_index),
    ("size(list<A>): int", Unit, size),
    ("size(string): int", Unit, size),
    ("size(map<A, B>): int", Unit, size),
    ("size(bytes): int", Unit, size),
    ("list<A>.size(): int", Unit, size),
    ("string.size(): int", Unit, size),
    ("map<A, B>.size(): int", Unit, size),
    ("bytes.size(): int", Unit, size),
];

/// Orders two values, which may be numbers of different types.
pub fn order(a: &Value<'_>, b: &Value<'_>) -> Result<Ordering, RunError> {
    match a.compare(b) {
        Some(order) => Ok(order),
        None if a.number().and(b.number()).is_some() => fail("NaN values cannot be ordered"),
        None => no_such_overload(),
    }
}

fn compare<'a>(v: &[Value<'a>], holds: fn(Ordering) -> bool) -> EvalResult<'a> {
    Ok(holds(order(&v[0], &v[1])?).into())
}

pub fn int<'a>(n: Option<i64>) -> EvalResult<'a> {
    n.map_or_else(|| fail("integer overflow"), |n| Ok(Value::Int(n)))
}

pub fn uint<'a>(n: Option<u64>) -> EvalResult<'a> {
    n.map_or_else(|| fail("unsigned integer overflow"), |n| Ok(Value::Uint(n)))
}

pub fn add<'a>(a: &Value<'a>, b: &Value<'a>) -> EvalResult<'a> {
    match (a, b) {
        (Value::Int(a), Value::Int(b)) => int(a.checked_add(*b)),
        (Value::Uint(a), Value::Uint(b)) => uint(a.checked_add(*b)),
        (Value::Double(a), Value::Double(b)) => Ok(Value::Double(a + b)),
        (Value::Bytes(a), Value::Bytes(b)) => Ok(Value::Bytes([&**a, &**b].concat().into())),
        (Value::Duration(a), Value::Duration(b)) => time::duration(a.checked_add(*b)),
        (Value::Timestamp(a), Value::Duration(b)) => time::timestamp(a.checked_add(*b).ok()),
        _ => no_such_overload(),
    }
}

fn subtract<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    match v {
        [Value::Int(a), Value::Int(b)] => int(a.checked_sub(*b)),
        [Value::Uint(a), Value::Uint(b)] => uint(a.checked_sub(*b)),
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(a - b)),
        [Value::Duration(a), Value::Duration(b)] => time::duration(a.checked_sub(*b)),
        [Value::Timestamp(a), Value::Duration(b)] => time::timestamp(a.checked_sub(*b).ok()),
        [Value::Timestamp(a), Value::Timestamp(b)] => time::duration(Some(a.duration_since(*b))),
        _ => no_such_overload(),
    }
}

fn multiply<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    match v {
        [Value::Int(a), Value::Int(b)] => int(a.checked_mul(*b)),
        [Value::Uint(a), Value::Uint(b)] => uint(a.checked_mul(*b)),
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(a * b)),
        _ => no_such_overload(),
    }
}

fn divide<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    match v {
        [_, Value::Int(0) | Value::Uint(0)] => fail("division by zero"),
        [Value::Int(a), Value::Int(b)] => int(a.checked_div(*b)),
        [Value::Uint(a), Value::Uint(b)] => uint(a.checked_div(*b)),
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(a / b)),
        _ => no_such_overload(),
    }
}

fn remainder<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    match v {
        [_, Value::Int(0) | Value::Uint(0)] => fail("modulus by zero"),
        [Value::Int(a), Value::Int(b)] => int(a.checked_rem(*b)),
        [Value::Uint(a), Value::Uint(b)] => uint(a.checked_rem(*b)),
        _ => no_such_overload(),
    }
}

fn index<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    lookup(&v[0], &v[1], false)
}

fn optional_index<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    lookup(&v[0], &v[1], true)
}

/// Selects a field, an entry or an element. The result is optional if `optional` is set or `of` is optional.
pub fn lookup<'a>(of: &Value<'a>, key: &Value<'_>, optional: bool) -> EvalResult<'a> {
    let found = match (of, key) {
        (Value::Optional(Some(inner)), _) => return lookup(inner, key, true),
        (Value::Optional(None), _) => return Ok(Value::Optional(None)),
        (Value::Map(map), _) => map.get(key),
        (Value::List(list), Value::Int(at)) => usize::try_from(*at).ok().and_then(|at| list.get(at)),
        (Value::List(_), _) => return fail(format!("unsupported index type '{}' in list", key.type_name())),
        _ => None,
    };
    match (found, of) {
        (found, _) if optional => Ok(Value::optional(found)),
        (Some(found), _) => Ok(found),
        (None, Value::List(_)) => fail(format!("index out of bounds: {key}")),
        (None, _) if key.is_key() || key.number().is_some() => fail(format!("no such key: {key}")),
        (None, _) => fail(format!("invalid qualifier type: {}", key.type_name())),
    }
}

fn size<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    int(i64::try_from(v[0].size()).ok())
}
