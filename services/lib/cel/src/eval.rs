//! The interpreter.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::RunError;
use crate::ast::{Comprehension, Expr, MacroKind, Node};
use crate::check::type_value;
use crate::cost::LETTERS;
use crate::functions::Overload;
use crate::value::{Key, Map, Value};

type EvalResult<T = Value> = Result<T, RunError>;

/// Evaluates a checked expression.
pub fn run(root: &Expr, variables: &[(&str, Value)], budget: u64) -> EvalResult {
    Interpreter { variables, scope: Vec::new(), left: budget }.expr(root)
}

struct Interpreter<'a> {
    variables: &'a [(&'a str, Value)],
    scope: Vec<(&'a str, Value)>,
    left: u64,
}

fn failed<T>(message: impl Into<String>) -> EvalResult<T> {
    Err(RunError::Failed(message.into()))
}

impl<'a> Interpreter<'a> {
    fn spend(&mut self, cost: u64) -> EvalResult<()> {
        self.left = self.left.checked_sub(cost).ok_or(RunError::TooExpensive)?;
        Ok(())
    }

    fn expr(&mut self, expr: &'a Expr) -> EvalResult {
        self.spend(1)?;
        match &expr.node {
            Node::Literal(value) => Ok(value.clone()),
            Node::Name(name) => self.name(name),
            Node::Select { of, field, optional } => {
                let of = self.expr(of)?;
                Ok(of.select(&Key::String(Arc::clone(field)), *optional)?)
            }
            Node::Has { of, field } => match self.expr(of)? {
                Value::Map(map) => Ok(Value::Bool(map.entries.contains_key(&Key::String(Arc::clone(field))))),
                of @ Value::Optional(_) => {
                    let found = of.select(&Key::String(Arc::clone(field)), true)?;
                    Ok(Value::Bool(found != Value::Optional(None)))
                }
                _ => failed("no such overload"),
            },
            Node::Call { name, args, overloads, .. } => self.call(name, args, overloads),
            Node::And(parts) => self.chain(parts, false),
            Node::Or(parts) => self.chain(parts, true),
            Node::If(parts) => {
                let [condition, yes, no] = &**parts;
                match self.expr(condition)? {
                    Value::Bool(true) => self.expr(yes),
                    Value::Bool(false) => self.expr(no),
                    _ => failed("no such overload"),
                }
            }
            Node::List(parts) => self.list(parts),
            Node::Map(parts) => self.map(parts),
            Node::Bind { name, value, body } => {
                let value = self.expr(value)?;
                self.with(vec![(name, value)], |run| run.expr(body))
            }
            Node::OptMap { of, name, body, flat } => match self.expr(of)? {
                Value::Optional(None) => Ok(Value::Optional(None)),
                Value::Optional(Some(value)) => {
                    let result = self.with(vec![(name, (*value).clone())], |run| run.expr(body))?;
                    Ok(if *flat { result } else { Value::some(result) })
                }
                _ => failed("no such overload"),
            },
            Node::Comprehension(each) => self.comprehension(each),
        }
    }

    fn name(&self, name: &str) -> EvalResult {
        let local = self.scope.iter().rev().find(|(known, _)| *known == name);
        let found = local.or_else(|| self.variables.iter().find(|(known, _)| *known == name));
        match found.map(|(_, value)| value.clone()).or_else(|| type_value(name)) {
            Some(value) => Ok(value),
            None => failed(format!("no such attribute(s): {name}")),
        }
    }

    fn with<T>(
        &mut self,
        names: Vec<(&'a str, Value)>,
        inner: impl FnOnce(&mut Self) -> EvalResult<T>,
    ) -> EvalResult<T> {
        let before = self.scope.len();
        self.scope.extend(names);
        let out = inner(self);
        self.scope.truncate(before);
        out
    }

    fn call(&mut self, name: &str, args: &'a [Expr], overloads: &[&'static Overload]) -> EvalResult {
        let args = args.iter().map(|arg| self.expr(arg)).collect::<EvalResult<Vec<Value>>>()?;
        let size: usize = args.iter().map(Value::size).sum();
        self.spend(u64::try_from(size).unwrap_or(u64::MAX) / LETTERS)?;
        let matches = |overload: &&&Overload| overload.params.iter().zip(&args).all(|(param, arg)| arg.is(param));
        match overloads.iter().find(matches) {
            Some(overload) => Ok((overload.call)(&args)?),
            None => failed(format!("no such overload: {name}")),
        }
    }

    /// Evaluates `&&` or `||`. A part equal to `decided` determines the result; an error counts only if no part does.
    fn chain(&mut self, parts: &'a [Expr], decided: bool) -> EvalResult {
        let mut outcome = Outcome::new(decided);
        for part in parts {
            let part = self.expr(part);
            if outcome.add(part)? {
                break;
            }
        }
        outcome.result()
    }

    fn list(&mut self, parts: &'a [(bool, Expr)]) -> EvalResult {
        let mut list = Vec::with_capacity(parts.len());
        for (optional, part) in parts {
            list.extend(given(*optional, self.expr(part)?)?);
        }
        Ok(list.into())
    }

    fn map(&mut self, parts: &'a [(bool, Expr, Expr)]) -> EvalResult {
        let mut entries = BTreeMap::new();
        for (optional, key, value) in parts {
            let key = self.expr(key)?;
            let Some(value) = given(*optional, self.expr(value)?)? else { continue };
            insert(&mut entries, &key, value)?;
        }
        Ok(Value::Map(Arc::new(Map { entries, absent: None })))
    }

    fn comprehension(&mut self, each: &'a Comprehension) -> EvalResult {
        let parts: Vec<(Value, Value)> = match self.expr(&each.range)? {
            Value::List(list) => (0..).map(Value::Int).zip(list.iter().cloned()).collect(),
            Value::Map(map) if each.second.is_some() => {
                map.entries.iter().map(|(key, value)| (key.value(), value.clone())).collect()
            }
            Value::Map(map) => map.entries.keys().map(|key| (Value::Null, key.value())).collect(),
            _ => return failed("no such overload"),
        };
        let mut accumulator = Accumulator::new(each.kind);
        for (key, value) in parts {
            self.spend(1)?;
            let names = match &each.second {
                Some(second) => vec![(&*each.first, key.clone()), (&**second, value.clone())],
                None => vec![(&*each.first, value.clone())],
            };
            let done = self.with(names, |run| {
                match each.keep.as_ref().map(|keep| run.expr(keep)).transpose()? {
                    None | Some(Value::Bool(true)) => {}
                    Some(Value::Bool(false)) => return Ok(false),
                    Some(_) => return failed("no such overload"),
                }
                let body = run.expr(&each.body);
                accumulator.add(key, value, body)
            })?;
            if done {
                break;
            }
        }
        accumulator.result()
    }
}

/// The intermediate result of `&&` or `||`.
struct Outcome {
    decided: bool,
    result: EvalResult<bool>,
}

impl Outcome {
    fn new(decided: bool) -> Self {
        Outcome { decided, result: Ok(!decided) }
    }

    /// Adds a part. Returns true if the result is final.
    fn add(&mut self, part: EvalResult) -> EvalResult<bool> {
        match part {
            Ok(Value::Bool(value)) if value == self.decided => {
                self.result = Ok(value);
                return Ok(true);
            }
            Ok(Value::Bool(_)) => {}
            Err(RunError::TooExpensive) => return Err(RunError::TooExpensive),
            Ok(_) if self.result.is_ok() => self.result = failed("no such overload"),
            Err(error) if self.result.is_ok() => self.result = Err(error),
            Ok(_) | Err(_) => {}
        }
        Ok(false)
    }

    fn result(self) -> EvalResult {
        self.result.map(Value::Bool)
    }
}

/// The intermediate result of a macro.
enum Accumulator {
    Outcome(Outcome),
    Count(u64),
    List(Vec<Value>),
    Filter(Vec<Value>),
    Map(BTreeMap<Key, Value>),
}

impl Accumulator {
    fn new(kind: MacroKind) -> Self {
        match kind {
            MacroKind::All => Accumulator::Outcome(Outcome::new(false)),
            MacroKind::Exists => Accumulator::Outcome(Outcome::new(true)),
            MacroKind::ExistsOne => Accumulator::Count(0),
            MacroKind::List => Accumulator::List(Vec::new()),
            MacroKind::Filter => Accumulator::Filter(Vec::new()),
            MacroKind::Map => Accumulator::Map(BTreeMap::new()),
        }
    }

    /// Adds a part. Returns true if the result is final.
    fn add(&mut self, key: Value, value: Value, body: EvalResult) -> EvalResult<bool> {
        match self {
            Accumulator::Outcome(outcome) => return outcome.add(body),
            Accumulator::Count(count) => *count += u64::from(bool_of(&body?)?),
            Accumulator::List(list) => list.push(body?),
            Accumulator::Filter(list) => {
                if bool_of(&body?)? {
                    list.push(value);
                }
            }
            Accumulator::Map(entries) => insert(entries, &key, body?)?,
        }
        Ok(false)
    }

    fn result(self) -> EvalResult {
        Ok(match self {
            Accumulator::Outcome(outcome) => return outcome.result(),
            Accumulator::Count(count) => Value::Bool(count == 1),
            Accumulator::List(list) | Accumulator::Filter(list) => list.into(),
            Accumulator::Map(entries) => Value::Map(Arc::new(Map { entries, absent: None })),
        })
    }
}

fn bool_of(value: &Value) -> EvalResult<bool> {
    match value {
        Value::Bool(value) => Ok(*value),
        _ => failed("no such overload"),
    }
}

/// Unwraps an optional element, which may be absent.
fn given(optional: bool, value: Value) -> EvalResult<Option<Value>> {
    match value {
        Value::Optional(value) if optional => Ok(value.map(|value| (*value).clone())),
        _ if optional => failed("no such overload"),
        value => Ok(Some(value)),
    }
}

fn insert(entries: &mut BTreeMap<Key, Value>, key: &Value, value: Value) -> EvalResult<()> {
    let Some(found) = Key::of(key) else { return failed(format!("unsupported key type: {}", key.type_name())) };
    if entries.insert(found, value).is_some() {
        return failed(format!("insert failed: key {key} already exists"));
    }
    Ok(())
}
