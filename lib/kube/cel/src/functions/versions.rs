//! Functions of quantities and semantic versions.
//!
//! Mirrors `Quantity` and `SemverLib` in `k8s.io/apiserver/pkg/cel/library`.

use std::cmp::Ordering;

use apimachinery::quantity::Quantity;

use super::CostClass::{Parse, Unit};
use super::{EvalResult, Row, fail, no_such_overload, operators};
use crate::error::RunError;
use crate::semver::Semver;
use crate::value::{Opaque, Value};

pub const ROWS: &[Row] = &[
    ("quantity(string): Quantity", Parse, |v| {
        Ok(Opaque::Quantity(Quantity::parse(v[0].text()?).map_err(RunError::failed)?).into())
    }),
    ("isQuantity(string): bool", Parse, |v| Ok(Quantity::parse(v[0].text()?).is_ok().into())),
    ("sign(Quantity): int", Unit, |v| Ok(Value::Int(quantity(&v[0])?.sign().into()))),
    ("Quantity.isInteger(): bool", Unit, |v| Ok(as_integer(quantity(&v[0])?).is_some().into())),
    ("Quantity.asInteger(): int", Unit, |v| {
        as_integer(quantity(&v[0])?).map_or_else(|| fail("cannot convert value to integer"), |n| Ok(Value::Int(n)))
    }),
    ("Quantity.asApproximateFloat(): double", Unit, |v| Ok(Value::Double(approximate(quantity(&v[0])?)))),
    ("Quantity.add(Quantity): Quantity", Unit, |v| combine(v, Quantity::add)),
    ("Quantity.add(int): Quantity", Unit, |v| combine(v, Quantity::add)),
    ("Quantity.sub(Quantity): Quantity", Unit, |v| combine(v, Quantity::sub)),
    ("Quantity.sub(int): Quantity", Unit, |v| combine(v, Quantity::sub)),
    ("Quantity.isLessThan(Quantity): bool", Unit, |v| Ok(order(v)?.is_lt().into())),
    ("Quantity.isGreaterThan(Quantity): bool", Unit, |v| Ok(order(v)?.is_gt().into())),
    ("Quantity.compareTo(Quantity): int", Unit, |v| Ok(Value::Int(order(v)? as i64))),
    ("semver(string): Semver", Parse, |v| Ok(Opaque::Semver(semver(v)?).into())),
    ("semver(string, bool): Semver", Parse, |v| Ok(Opaque::Semver(semver(v)?).into())),
    ("isSemver(string): bool", Parse, |v| Ok(semver(v).is_ok().into())),
    ("isSemver(string, bool): bool", Parse, |v| Ok(semver(v).is_ok().into())),
    ("Semver.major(): int", Unit, |v| number(v, 0)),
    ("Semver.minor(): int", Unit, |v| number(v, 1)),
    ("Semver.patch(): int", Unit, |v| number(v, 2)),
    ("Semver.isLessThan(Semver): bool", Unit, |v| Ok(order(v)?.is_lt().into())),
    ("Semver.isGreaterThan(Semver): bool", Unit, |v| Ok(order(v)?.is_gt().into())),
    ("Semver.compareTo(Semver): int", Unit, |v| Ok(Value::Int(order(v)? as i64))),
];

fn quantity(value: &Value<'_>) -> Result<Quantity, RunError> {
    match value.opaque() {
        Some(Opaque::Quantity(quantity)) => Ok(*quantity),
        _ => value.int().map(Quantity::from_value),
    }
}

fn as_integer(quantity: Quantity) -> Option<i64> {
    Some(quantity.value()).filter(|value| Quantity::from_value(*value) == quantity)
}

fn approximate(quantity: Quantity) -> f64 {
    // Thousandths are exact unless the suffix is a smaller one.
    let scientific = quantity.to_string().replace('n', "e-9").replace('u', "e-6");
    scientific.parse().unwrap_or(quantity.milli() as f64 / 1000.0)
}

fn combine<'a>(v: &[Value<'a>], operation: fn(Quantity, Quantity) -> Quantity) -> EvalResult<'a> {
    Ok(Opaque::Quantity(operation(quantity(&v[0])?, quantity(&v[1])?)).into())
}

fn order(v: &[Value<'_>]) -> Result<Ordering, RunError> {
    match (v[0].opaque(), v[1].opaque()) {
        (Some(Opaque::Quantity(a)), Some(Opaque::Quantity(b))) => Ok(a.cmp(b)),
        (Some(Opaque::Semver(a)), Some(Opaque::Semver(b))) => Ok(a.cmp(b)),
        _ => no_such_overload(),
    }
}

fn semver(v: &[Value<'_>]) -> Result<Semver, RunError> {
    if matches!(v.get(1), Some(Value::Bool(true))) {
        Semver::parse_tolerant(v[0].text()?)
    } else {
        Semver::parse(v[0].text()?)
    }
}

fn number<'a>(v: &[Value<'a>], which: usize) -> EvalResult<'a> {
    let Some(Opaque::Semver(version)) = v[0].opaque() else { return no_such_overload() };
    operators::int(version.numbers[which].try_into().ok())
}
