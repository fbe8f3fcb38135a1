//! Lists and sets: Kubernetes' list library, and cel-go's extensions for both.
//!
//! Mirrors `Lists` in `k8s.io/apiserver/pkg/cel/library`, and cel-go's `ext.Lists` and `ext.Sets`.

use std::cmp::Ordering;

use jiff::SignedDuration;

use super::CostClass::{Distinct, Flatten, Range, Reverse, Sets, Slice, Sort, Traverse};
use super::operators::{add, order};
use super::{EvalResult, Row, fail, position};
use crate::value::{List, Value, sort};

pub const ROWS: &[Row] = &[
    ("list<#>.isSorted(): bool", Traverse, |v| {
        let list = v[0].list()?;
        Ok(list.iter().zip(list.iter().skip(1)).all(|(a, b)| a.compare(&b) != Some(Ordering::Greater)).into())
    }),
    ("list<int>.sum(): int", Traverse, |v| sum(v, Value::Int(0))),
    ("list<uint>.sum(): uint", Traverse, |v| sum(v, Value::Uint(0))),
    ("list<double>.sum(): double", Traverse, |v| sum(v, Value::Double(0.0))),
    ("list<duration>.sum(): duration", Traverse, |v| sum(v, Value::Duration(SignedDuration::ZERO))),
    ("list<#>.min(): #", Traverse, |v| extreme(v, "min", Ordering::Less)),
    ("list<#>.max(): #", Traverse, |v| extreme(v, "max", Ordering::Greater)),
    ("list<A>.indexOf(A): int", Traverse, |v| Ok(position(v[0].list()?.iter().position(|item| item == v[1])))),
    ("list<A>.lastIndexOf(A): int", Traverse, |v| Ok(position(v[0].list()?.iter().rposition(|item| item == v[1])))),
    ("sets.contains(list<A>, list<A>): bool", Sets(1), |v| Ok(includes(v[0].list()?, v[1].list()?).into())),
    ("sets.equivalent(list<A>, list<A>): bool", Sets(2), |v| {
        let a = v[0].list()?;
        let b = v[1].list()?;
        Ok((includes(a, b) && includes(b, a)).into())
    }),
    ("sets.intersects(list<A>, list<A>): bool", Sets(1), |v| {
        let a = v[0].list()?;
        let b = v[1].list()?;
        Ok(a.iter().any(|item| b.contains(&item)).into())
    }),
    ("lists.range(int): list<int>", Range, |v| Ok((0..v[0].int()?).map(Value::Int).collect())),
    ("list<A>.reverse(): list<A>", Reverse, |v| Ok(v[0].list()?.iter().rev().collect())),
    ("list<A>.slice(int, int): list<A>", Slice, slice),
    ("list<list<A>>.flatten(): list<A>", Flatten, |v| flatten(v[0].list()?, 1)),
    ("list<dyn>.flatten(int): list<dyn>", Flatten, |v| flatten(v[0].list()?, v[1].int()?)),
    ("list<#>.sort(): list<#>", Sort, |v| sort_by_keys(v[0].list()?, v[0].list()?)),
    ("list<A>.distinct(): list<A>", Distinct, |v| {
        let mut seen = Vec::new();
        for item in v[0].list()?.iter() {
            if !seen.contains(&item) {
                seen.push(item);
            }
        }
        Ok(seen.into())
    }),
];

fn includes(all: &List<'_>, some: &List<'_>) -> bool {
    some.iter().all(|item| all.contains(&item))
}

fn sum<'a>(v: &[Value<'a>], zero: Value<'a>) -> EvalResult<'a> {
    v[0].list()?.iter().try_fold(zero, |sum, item| add(&sum, &item))
}

fn extreme<'a>(v: &[Value<'a>], name: &str, better: Ordering) -> EvalResult<'a> {
    let mut items = v[0].list()?.iter();
    let Some(first) = items.next() else { return fail(format!("{name} called on empty list")) };
    items.try_fold(first, |best, item| Ok(if order(&item, &best)? == better { item } else { best }))
}

fn slice<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    let list = v[0].list()?;
    let start = v[1].int()?;
    let end = v[2].int()?;
    let problem = match (usize::try_from(start), usize::try_from(end)) {
        (Ok(start), Ok(end)) if start > end => "start index must be less than or equal to end index".to_owned(),
        (Ok(_), Ok(end)) if end > list.len() => format!("list is length {}", list.len()),
        (Ok(start), Ok(end)) => return Ok((start..end).filter_map(|index| list.get(index)).collect()),
        _ => "negative indexes not supported".to_owned(),
    };
    fail(format!("cannot slice({start}, {end}), {problem}"))
}

fn flatten<'a>(list: &List<'a>, depth: i64) -> EvalResult<'a> {
    fn append<'a>(list: &List<'a>, depth: i64, to: &mut Vec<Value<'a>>) {
        for item in list.iter() {
            match item {
                Value::List(inner) if depth > 0 => append(&inner, depth - 1, to),
                other => to.push(other),
            }
        }
    }
    if depth < 0 {
        return fail("level must be non-negative");
    }
    let mut items = Vec::new();
    append(list, depth, &mut items);
    Ok(items.into())
}

/// Sorts a list by the elements of another one of the same length.
pub fn sort_by_keys<'a>(list: &List<'a>, keys: &List<'a>) -> EvalResult<'a> {
    let mut pairs: Vec<_> = keys.iter().zip(list.iter()).collect();
    for (key, _) in &pairs {
        if key.type_name() != pairs[0].0.type_name() {
            return fail("list elements must have the same type");
        }
        if key.compare(key).is_none() {
            return fail("list elements must be comparable");
        }
    }
    sort(&mut pairs);
    Ok(pairs.into_iter().map(|(_, item)| item).collect())
}
