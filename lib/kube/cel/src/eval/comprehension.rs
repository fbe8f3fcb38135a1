//! Macros that iterate. Their costs are those of the folds that cel-go expands them to.

use super::EvalResult;
use super::interpreter::{Interpreter, LogicalFold};
use crate::ast::{Comprehension, MacroKind};
use crate::cost::{APPEND_COST, sort_cost};
use crate::error::RunError;
use crate::functions::sort_by_keys;
use crate::value::{Map, Value};

/// The intermediate result of a macro. Each kind uses one of the fields.
struct Accumulator<'a> {
    fold: LogicalFold,
    items: Vec<Value<'a>>,
    entries: Vec<(Value<'a>, Value<'a>)>,
}

impl<'a> Interpreter<'_, 'a> {
    #[inline(never)]
    pub(super) fn comprehension(&mut self, each: &'a Comprehension) -> EvalResult<'a> {
        let range = self.expr(&each.range)?;
        let pairs: Box<dyn Iterator<Item = (Value<'a>, Value<'a>)>> = match &range {
            Value::List(list) => Box::new((0..).map(Value::Int).zip(list.iter())),
            Value::Map(map) => map.iter(),
            other => {
                let (initial, rest) = other.plain_type().name().split_at(1);
                let go_type = format!("types.{}{rest}", initial.to_uppercase());
                return Err(RunError::failed(format!("got '{go_type}', expected iterable type")));
            }
        };
        let fold = LogicalFold::new(each.kind == MacroKind::Exists);
        let mut accumulator = Accumulator { fold, items: Vec::new(), entries: Vec::new() };
        let outer = self.locals.len();
        for (key, value) in pairs {
            match (&each.second, &range) {
                (Some(_), _) => self.locals.extend([key, value]),
                (None, Value::Map(_)) => self.locals.push(key),
                (None, _) => self.locals.push(value),
            }
            let done = self.step(each, outer, &mut accumulator);
            self.locals.truncate(outer);
            if done? {
                break;
            }
        }
        self.finish(each.kind, &range, accumulator)
    }

    /// Adds an element, whose first variable is in `slot`. Returns true if the result is final.
    fn step(&mut self, each: &'a Comprehension, slot: usize, to: &mut Accumulator<'a>) -> Result<bool, RunError> {
        self.meter.work(2)?;
        if let Some(predicate) = &each.predicate
            && !self.expr(predicate)?.bool()?
        {
            return Ok(false);
        }
        let body = self.expr(&each.body);
        self.meter.work(body.as_ref().map_or_else(|error| 4 + error.to_string().len() as u64 / 8, |_| 0))?;
        match each.kind {
            MacroKind::All => return self.meter.charge(3).and_then(|()| to.fold.add(body)),
            MacroKind::Exists => return self.meter.charge(4).and_then(|()| to.fold.add(body)),
            MacroKind::ExistsOne | MacroKind::Filter => {
                if body?.bool()? {
                    self.meter.charge(if each.kind == MacroKind::Filter { APPEND_COST + 1 } else { 2 })?;
                    to.items.push(self.locals[slot].clone());
                }
            }
            MacroKind::List | MacroKind::SortBy => {
                self.meter.charge(APPEND_COST)?;
                to.items.push(body?);
            }
            MacroKind::Map => {
                self.meter.charge(3)?;
                self.meter.key(&self.locals[slot])?;
                to.entries.push((self.locals[slot].clone(), body?));
            }
            MacroKind::MapEntry => {
                self.meter.charge(2)?;
                let Value::Map(map) = body? else { return Err(RunError::no_such_overload()) };
                for entry in map.iter() {
                    self.meter.key(&entry.0)?;
                    to.entries.push(entry);
                }
            }
        }
        Ok(false)
    }

    fn finish(&mut self, kind: MacroKind, range: &Value<'a>, accumulator: Accumulator<'a>) -> EvalResult<'a> {
        let Accumulator { fold, items, entries } = accumulator;
        self.meter.charge(if kind == MacroKind::ExistsOne { 2 } else { 1 })?;
        match kind {
            MacroKind::All | MacroKind::Exists => fold.result(),
            MacroKind::ExistsOne => Ok((items.len() == 1).into()),
            MacroKind::List | MacroKind::Filter => Ok(items.into()),
            MacroKind::SortBy => {
                let keys = Value::from(items);
                self.meter.charge(sort_cost(keys.list()?))?;
                self.meter.read(&keys, 10)?;
                sort_by_keys(range.list()?, keys.list()?)
            }
            MacroKind::Map | MacroKind::MapEntry => match Map::distinct(entries) {
                Ok(map) => Ok(Value::Map(map)),
                Err(key) => Err(RunError::failed(format!("insert failed: key {key} already exists"))),
            },
        }
    }
}
