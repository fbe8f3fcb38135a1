//! The interpreter. It charges what cel-go's would, with the optimizations that Kubernetes enables.

use super::{Activation, EvalResult, VARIABLES};
use crate::ast::{Call, Entry, Expr, Node};
use crate::cost::{LIST_COST, MAP_COST, MESSAGE_COST, Meter};
use crate::error::RunError;
use crate::functions::{CostClass, lookup};
use crate::re2::Regex;
use crate::value::{Map, Opaque, Value};

/// The maximum number of arguments of any function.
const ARITY_MAX: usize = 4;

pub struct Interpreter<'r, 'a> {
    pub activation: &'r mut Activation<'a>,
    pub locals: Vec<Value<'a>>,
    pub meter: Meter,
}

impl<'a> Interpreter<'_, 'a> {
    pub fn expr(&mut self, expr: &'a Expr) -> EvalResult<'a> {
        match &expr.constant {
            // Threads that share a program would contend for the reference count.
            Some(Value::String(text)) => return Ok((&**text).into()),
            Some(value) => return Ok(value.clone()),
            None => {}
        }
        self.meter.work(1)?;
        match &expr.node {
            Node::Literal(value) => Ok(value.clone()),
            Node::Name(name) => self.meter.charge(1).and_then(|()| self.name(name)),
            Node::Local(slot) => self.meter.charge(1).map(|()| self.locals[*slot].clone()),
            Node::Select { of, field, optional } => {
                self.meter.charge(1)?;
                lookup(&self.operand(of, field)?, &field.as_str().into(), *optional)
            }
            Node::Has { of, field } => {
                Ok(lookup(&self.operand(of, field)?, &field.as_str().into(), true)?.option()?.is_some().into())
            }
            Node::Call(call) => self.call(call),
            Node::And(parts) => self.chain(parts, false),
            Node::Or(parts) => self.chain(parts, true),
            Node::If(parts) => {
                let branch = if self.expr(&parts[0])?.bool()? { 1 } else { 2 };
                self.expr(&parts[branch])
            }
            Node::List(parts) => self.list(parts),
            Node::Map { message, entries } => self.map(message.as_deref(), entries),
            Node::Bind { value, body, .. } => self.expr(value).and_then(|value| self.with_local(value, body)),
            Node::OptMap { of, body, flat, .. } => self.opt_map(of, body, *flat),
            Node::Comprehension(each) => self.comprehension(each),
        }
    }

    fn name(&mut self, name: &str) -> EvalResult<'a> {
        if let Some((_, value)) = self.activation.bindings.iter().find(|(known, _)| *known == name) {
            return Ok(value.clone());
        }
        if name != VARIABLES {
            return Err(RunError::failed(format!("no such attribute(s): {name}")));
        }
        let names: Vec<&str> = self.activation.variables.iter().map(|variable| variable.name).collect();
        self.meter.work((names.len() * names.len()) as u64)?;
        Ok(Value::map(names.into_iter().filter_map(|name| Some((name, self.activation.variable(name)?.ok()?)))))
    }

    /// Evaluates the operand of a field selection. If it is `variables`, only the selected field is evaluated.
    fn operand(&mut self, of: &'a Expr, field: &'a str) -> EvalResult<'a> {
        if matches!(&of.node, Node::Name(name) if name == VARIABLES)
            && let Some(value) = self.activation.variable(field)
        {
            self.meter.charge(1)?;
            return Ok(Value::map([(field, value?)]));
        }
        self.expr(of)
    }

    /// Evaluates an expression with another variable in scope.
    fn with_local(&mut self, value: Value<'a>, body: &'a Expr) -> EvalResult<'a> {
        self.locals.push(value);
        let result = self.expr(body);
        self.locals.pop();
        result
    }

    fn opt_map(&mut self, of: &'a Expr, body: &'a Expr, flat: bool) -> EvalResult<'a> {
        self.meter.charge(2)?;
        let Some(value) = self.expr(of)?.option()? else { return Ok(Value::Optional(None)) };
        let result = self.with_local(value, body)?;
        Ok(if flat { result } else { Value::optional(Some(result)) })
    }

    fn call(&mut self, call: &'a Call) -> EvalResult<'a> {
        if call.overloads.first().is_some_and(|overload| overload.cost_class == CostClass::Alternative) {
            let first = self.expr(&call.args[0])?;
            return match first.option()? {
                Some(_) if call.name == "or" => Ok(first),
                Some(value) => Ok(value),
                None => self.expr(&call.args[1]),
            };
        }
        let mut args = [const { Value::Null }; ARITY_MAX];
        for (value, arg) in args.iter_mut().zip(&call.args) {
            *value = self.expr(arg)?;
        }
        self.dispatch(call, &mut args[..call.args.len()])
    }

    /// Calls the overload that matches the values. The cost is charged first, so that the call cannot exceed the
    /// budget.
    #[inline(never)]
    fn dispatch(&mut self, call: &'a Call, args: &mut [Value<'a>]) -> EvalResult<'a> {
        let found =
            call.overloads.iter().find(|overload| args.iter().zip(&overload.params).all(|(arg, of)| arg.is(of)));
        let Some(overload) = found else { return Err(no_such_overload(&call.name, args)) };
        self.meter.call(call, overload.cost_class, args)?;
        if matches!(overload.cost_class, CostClass::Matches | CostClass::Find) {
            let mut compile = || {
                let regex = Regex::new(args[1].text()?).map_err(RunError::failed);
                // If this exceeds the limit, so does the search below.
                let _ = self.meter.compilation(regex.as_ref().ok());
                Ok(Opaque::Regex(regex?).into())
            };
            let regex =
                if call.args[1].constant.is_some() { call.regex.get_or_init(compile).clone() } else { compile() };
            args[1] = regex?;
            self.meter.search(call, args)?;
        }
        (overload.call)(args)
    }

    /// Evaluates `&&` or `||`.
    fn chain(&mut self, parts: &'a [Expr], short_circuit: bool) -> EvalResult<'a> {
        let mut fold = LogicalFold::new(short_circuit);
        for part in parts {
            if fold.add(self.expr(part))? {
                break;
            }
        }
        fold.result()
    }

    /// Evaluates an element, which is absent if it is marked as optional and has no value.
    fn element(&mut self, optional: bool, expr: &'a Expr) -> Result<Option<Value<'a>>, RunError> {
        let value = self.expr(expr)?;
        if optional { value.option() } else { Ok(Some(value)) }
    }

    fn list(&mut self, parts: &'a [(bool, Expr)]) -> EvalResult<'a> {
        self.meter.charge(LIST_COST)?;
        self.meter.allocation(parts.len() as u64)?;
        let mut items = Vec::with_capacity(parts.len());
        for (optional, part) in parts {
            items.extend(self.element(*optional, part)?);
        }
        Ok(items.into())
    }

    fn map(&mut self, message: Option<&'a str>, entries: &'a [Entry]) -> EvalResult<'a> {
        self.meter.charge(if message.is_some() { MESSAGE_COST } else { MAP_COST })?;
        let mut pairs = Vec::with_capacity(entries.len());
        for Entry { optional, key, value } in entries {
            let key = self.expr(key)?;
            self.meter.key(&key)?;
            pairs.extend(self.element(*optional, value)?.map(|value| (key, value)));
        }
        Ok(Value::Map(Map::new(pairs, None, message)))
    }
}

/// Returns cel-go's error for arguments whose types only show at run time.
fn no_such_overload(name: &str, args: &[Value<'_>]) -> RunError {
    let is_builtin = name.contains(['_', '@']) || ["contains", "startsWith", "endsWith", "matches"].contains(&name);
    match args.first() {
        Some(Value::Null | Value::Map(_)) if name.starts_with('_') => {
            RunError::failed(format!("no such overload: {name}"))
        }
        _ if name == "size" => RunError::failed("no such overload: size"),
        _ if is_builtin => RunError::no_such_overload(),
        _ => {
            let types: Vec<&str> = args.iter().map(Value::type_name).collect();
            RunError::failed(format!("no such overload: {name}({})", types.join(", ")))
        }
    }
}

/// The intermediate result of `&&` or `||`. An operand with the short-circuit value decides it; an error is returned
/// only if no operand does (cel-spec, "Logical Operators").
pub struct LogicalFold {
    short_circuit: bool,
    result: Result<bool, RunError>,
}

impl LogicalFold {
    pub fn new(short_circuit: bool) -> Self {
        LogicalFold { short_circuit, result: Ok(!short_circuit) }
    }

    /// Adds a part. Returns true if the result is final.
    pub fn add(&mut self, part: EvalResult<'_>) -> Result<bool, RunError> {
        match part.and_then(|part| part.bool()) {
            Ok(value) if value == self.short_circuit => {
                self.result = Ok(value);
                return Ok(true);
            }
            Err(error @ RunError::Failed(_)) if self.result.is_ok() => self.result = Err(error),
            Ok(_) | Err(RunError::Failed(_)) => {}
            Err(fatal) => return Err(fatal),
        }
        Ok(false)
    }

    pub fn result<'a>(self) -> EvalResult<'a> {
        self.result.map(Value::Bool)
    }
}
