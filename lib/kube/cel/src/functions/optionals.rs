//! Optional values, as cel-go's `cel.OptionalTypes`.

use super::CostClass::{Alternative, Unit};
use super::{EvalResult, Row, fail};
use crate::value::Value;

pub const ROWS: &[Row] = &[
    ("optional.of(A): optional<A>", Unit, |v| Ok(Value::optional(Some(v[0].clone())))),
    ("optional.ofNonZeroValue(A): optional<A>", Unit, |v| Ok(Value::optional(Some(v[0].clone()).filter(is_nonzero)))),
    ("optional.none(): optional<A>", Unit, |_| Ok(Value::Optional(None))),
    ("optional<A>.hasValue(): bool", Unit, |v| Ok(v[0].option()?.is_some().into())),
    ("optional<A>.value(): A", Unit, |v| v[0].option()?.map_or_else(|| fail("optional.none() dereference"), Ok)),
    ("optional<A>.or(optional<A>): optional<A>", Alternative, |v| Ok(v[0].clone())),
    ("optional<A>.orValue(A): A", Alternative, |v| Ok(v[0].option()?.unwrap_or(Value::Null))),
    ("list<A>.first(): optional<A>", Unit, |v| Ok(Value::optional(v[0].list()?.get(0)))),
    ("list<A>.last(): optional<A>", Unit, |v| Ok(Value::optional(v[0].list()?.iter().next_back()))),
    ("optional.unwrap(list<optional<A>>): list<A>", Unit, unwrap),
    ("list<optional<A>>.unwrapOpt(): list<A>", Unit, unwrap),
];

fn is_nonzero(value: &Value<'_>) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::Int(_) | Value::Uint(_) | Value::Double(_) => value.number() != Some(0.0),
        Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_) => value.size() != 0,
        Value::Duration(duration) => !duration.is_zero(),
        _ => true,
    }
}

fn unwrap<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    v[0].list()?.iter().filter_map(|item| item.option().transpose()).collect()
}
