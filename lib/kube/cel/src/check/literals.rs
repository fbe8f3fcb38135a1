//! Literals: the types of lists, maps and messages, constant folding, and cel-go's validators.

use super::{Checker, mismatch};
use crate::ast::{Call, Entry, Expr, Node};
use crate::error::Issue;
use crate::functions::{CostClass, check_format};
use crate::re2::Regex;
use crate::types::Type;
use crate::value::{Map, Value};

/// The functions that are evaluated at once if their argument is constant.
const CONVERSIONS: [&str; 9] = ["bool", "bytes", "double", "duration", "dyn", "int", "string", "timestamp", "uint"];

/// Returns the type of an element, unwrapping the optional if the element is marked with `?`.
fn element(optional: bool, expr: &Expr) -> &Type {
    match &expr.of {
        Type::Optional(inner) if optional => inner,
        other => other,
    }
}

impl Checker<'_> {
    /// Checks an element, and returns a type that covers it and `known`.
    fn join(&mut self, known: &Type, optional: bool, expr: &mut Expr) -> Type {
        let found = self.expr(expr);
        if optional && !matches!(found, Type::Optional(_) | Type::Dyn | Type::Error) {
            self.issues.push(mismatch(expr.at, &Type::optional(found.clone()), &found));
        }
        known.unify(element(optional, expr)).unwrap_or(Type::Dyn)
    }

    pub(super) fn list(&mut self, parts: &mut [(bool, Expr)]) -> Type {
        Type::list(parts.iter_mut().fold(Type::Free, |known, (optional, part)| self.join(&known, *optional, part)))
    }

    pub(super) fn map(&mut self, entries: &mut [Entry]) -> Type {
        let mut keys = Type::Free;
        let mut values = Type::Free;
        for Entry { optional, key, value } in entries {
            keys = self.join(&keys, false, key);
            values = self.join(&values, *optional, value);
        }
        Type::map(keys, values)
    }

    pub(super) fn construct(&mut self, at: usize, name: &str, fields: &mut [Entry]) -> Type {
        let Some(message) = self.message(name) else { return self.undeclared(at, name) };
        for Entry { optional, key, value } in fields {
            self.expr(key);
            let name = key.literal().and_then(Value::as_str).unwrap_or_default();
            let given = self.join(&Type::Free, *optional, value);
            let expected = self.select(key.at, &message, name, false);
            if expected.unify(&given).is_none() {
                self.report(
                    key.at,
                    format!("expected type of field '{name}' is '{expected}' but provided type is '{given}'"),
                );
            }
        }
        message
    }
}

/// Returns the value of a checked node if it is constant. Upstream folds the same ones, which then cost nothing.
pub fn fold(node: &Node) -> Option<Value<'static>> {
    let plain = |optional: bool, expr: &Expr| expr.constant.clone().filter(|_| !optional);
    match node {
        Node::Literal(value) => Some(value.clone()),
        Node::List(parts) => parts.iter().map(|(optional, part)| plain(*optional, part)).collect(),
        Node::Map { message: None, entries } => {
            let entry =
                |it: &Entry| Some((plain(false, &it.key).filter(Value::is_key)?, plain(it.optional, &it.value)?));
            Some(Value::Map(Map::new(entries.iter().map(entry).collect::<Option<_>>()?, None, None)))
        }
        Node::Call(call) if CONVERSIONS.contains(&&*call.name) => {
            let ([overload], [arg]) = (&*call.overloads, &*call.args) else { return None };
            (overload.call)(&[arg.constant.clone().filter(|arg| arg.is(&overload.params[0]))?]).ok()
        }
        _ => None,
    }
}

/// Reports invalid literals in a checked expression. Elements may have mixed types in the arguments of `format`.
pub fn validate(expr: &Expr, mut mixed: bool, issues: &mut Vec<Issue>) {
    match &expr.node {
        Node::List(parts) if !mixed => issues.extend(homogeneous(parts.iter().map(|(optional, it)| (*optional, it)))),
        Node::Map { message: None, entries } if !mixed => {
            issues.extend(homogeneous(entries.iter().map(|entry| (false, &entry.key))));
            issues.extend(homogeneous(entries.iter().map(|entry| (entry.optional, &entry.value))));
        }
        Node::Call(call) => {
            mixed |= call.name == "format";
            issues.extend(argument(expr, call));
        }
        _ => {}
    }
    for part in expr.node.children() {
        validate(part, mixed, issues);
    }
}

fn homogeneous<'a>(mut parts: impl Iterator<Item = (bool, &'a Expr)>) -> Option<Issue> {
    let first = parts.next().map(|(optional, part)| element(optional, part))?;
    let (optional, other) = parts.find(|(optional, part)| !first.is_equivalent(element(*optional, part)))?;
    Some(mismatch(other.at, first, element(optional, other)))
}

/// Finds a literal argument that the function would refuse in every run.
fn argument(expr: &Expr, call: &Call) -> Option<Issue> {
    let invalid = |arg: &Expr| Issue::new(arg.at, format!("invalid {} argument", call.name));
    match (&*call.name, &*call.args) {
        ("duration" | "timestamp", [arg]) => (arg.literal().is_some() && expr.constant.is_none()).then(|| invalid(arg)),
        ("format", [format, Expr { node: Node::List(args), .. }]) => {
            let types: Vec<&Type> = args.iter().map(|(_, arg)| &arg.of).collect();
            let (index, error) = check_format(format.literal()?.as_str()?, &types)?;
            Some(Issue::new(index.map_or(expr.at, |index| args[index].1.at), error.to_string()))
        }
        (name, [_, pattern, ..])
            if matches!(call.overloads.first()?.cost_class, CostClass::Matches | CostClass::Find) =>
        {
            let error = Regex::validate(pattern.literal()?.as_str()?).err()?;
            Some(if name == "matches" { invalid(pattern) } else { Issue::new(pattern.at, error.to_string()) })
        }
        _ => None,
    }
}
