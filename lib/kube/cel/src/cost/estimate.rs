//! The estimate of a program's cost from the declared sizes of its input.
//!
//! Mirrors cel-go's `checker.Cost`.

use super::calls::{Argument, estimate_call, sort_estimate};
use super::{APPEND_COST, Bounds, LIST_COST, MAP_COST, MESSAGE_COST};
use crate::ast::{Call, Comprehension, Entry, Expr, MacroKind, Node};
use crate::functions::CostClass;
use crate::types::{Decl, Type, unescape};
use crate::value::Value;

pub fn estimate(expr: &Expr, root: &Decl) -> Bounds {
    Estimator { root, locals: Vec::new() }.expr(expr).cost
}

/// The place in the declarations that a value comes from.
#[derive(Clone, Copy, Default)]
enum Path<'a> {
    /// The value is computed. Upstream treats the first step of any path as the root, so a step from here resolves to
    /// the root.
    #[default]
    Empty,
    At(&'a Decl),
    /// The key of a declared map, which upstream takes to be empty.
    Key,
    Undeclared,
}

enum Step<'a> {
    Field(&'a str),
    Items,
    Keys,
}

/// The sizes of the keys and the values in a computed list or map.
#[derive(Clone, Copy)]
struct Contents {
    keys: Bounds,
    values: Bounds,
}

/// The estimated cost and size of an expression.
#[derive(Clone, Copy, Default)]
struct Estimate<'a> {
    cost: Bounds,
    size: Option<Bounds>,
    contents: Option<Contents>,
    path: Path<'a>,
}

struct Estimator<'a> {
    root: &'a Decl,
    locals: Vec<Estimate<'a>>,
}

impl Path<'_> {
    fn size(self) -> Option<Bounds> {
        match self {
            Path::At(decl) => Some(Bounds::up_to(decl.max_size)),
            Path::Key => Some(Bounds::default()),
            Path::Empty | Path::Undeclared => None,
        }
    }
}

impl Contents {
    fn union(a: Option<Contents>, b: Option<Contents>) -> Option<Contents> {
        a.zip(b).map(|(a, b)| Contents { keys: a.keys.union(b.keys), values: a.values.union(b.values) })
    }
}

impl Estimate<'_> {
    fn with_cost(cost: Bounds) -> Self {
        Estimate { cost, ..Estimate::default() }
    }

    fn size(&self) -> Bounds {
        self.size.unwrap_or(Bounds::UNKNOWN)
    }
}

/// Returns the size of a fixed-size type.
fn fixed_size(of: &Type) -> Option<Bounds> {
    match of {
        Type::Bool | Type::Int | Type::Uint | Type::Double | Type::Duration | Type::Timestamp => {
            Some(Bounds::exactly(1))
        }
        Type::Optional(of) => fixed_size(of),
        _ => None,
    }
}

/// Returns the total cost of parts, and bounds for their sizes.
fn total(parts: &[Estimate<'_>]) -> (Bounds, Bounds) {
    let cost = parts.iter().fold(Bounds::default(), |sum, part| sum + part.cost);
    (cost, parts.iter().map(Estimate::size).reduce(Bounds::union).unwrap_or_default())
}

impl<'a> Estimator<'a> {
    fn follow(&self, path: Path<'a>, step: Step<'_>) -> Path<'a> {
        match (path, step) {
            (Path::Empty, _) => Path::At(self.root),
            (Path::At(decl), Step::Field(name)) => decl.field(&unescape(name)).map_or(Path::Undeclared, Path::At),
            (Path::At(decl), Step::Items) => decl.items().map_or(Path::Undeclared, Path::At),
            (Path::At(decl), Step::Keys) if matches!(decl.of(), Type::Map(..)) => Path::Key,
            _ => Path::Undeclared,
        }
    }

    fn all<'e>(&mut self, parts: impl IntoIterator<Item = &'e Expr>) -> Vec<Estimate<'a>> {
        parts.into_iter().map(|part| self.expr(part)).collect()
    }

    fn with_local(&mut self, local: Estimate<'a>, body: &Expr) -> Estimate<'a> {
        self.locals.push(local);
        let found = self.expr(body);
        self.locals.pop();
        found
    }

    fn expr(&mut self, expr: &Expr) -> Estimate<'a> {
        let found = self.node(&expr.node);
        let inferred = found.path.size().or_else(|| fixed_size(&expr.of));
        let size = if matches!(expr.node, Node::Local(_)) { inferred.or(found.size) } else { found.size.or(inferred) };
        Estimate { size, ..found }
    }

    fn node(&mut self, node: &Node) -> Estimate<'a> {
        let one = Bounds::exactly(1);
        match node {
            Node::Literal(value) => Estimate { size: Some(Bounds::exactly(value.size())), ..Estimate::default() },
            Node::Name(_) => Estimate { path: Path::At(self.root), ..Estimate::with_cost(one) },
            Node::Local(slot) => Estimate { cost: one, ..self.locals[*slot] },
            Node::Select { of, optional: true, .. } => Estimate::with_cost(self.expr(of).cost + 1),
            Node::Select { of, field, .. } => {
                let Estimate { cost, path, .. } = self.expr(of);
                let cost = cost + u64::from(matches!(of.of, Type::Map(..) | Type::Object(_)));
                Estimate { path: self.follow(path, Step::Field(field)), ..Estimate::with_cost(cost) }
            }
            Node::Has { of, .. } => Estimate::with_cost(self.expr(of).cost),
            Node::Call(call) => self.call(call),
            Node::And(parts) | Node::Or(parts) => {
                let parts = self.all(parts);
                Estimate::with_cost(Bounds { min: parts[0].cost.min, max: total(&parts).0.max })
            }
            Node::If(parts) => {
                let [condition, yes, no] = parts.each_ref().map(|part| self.expr(part));
                let size = yes.size().union(no.size());
                let contents = Contents::union(yes.contents, no.contents);
                Estimate { size: Some(size), contents, ..Estimate::with_cost(condition.cost + yes.cost.union(no.cost)) }
            }
            Node::List(parts) => {
                let (cost, values) = total(&self.all(parts.iter().map(|(_, part)| part)));
                let size = Bounds::exactly(parts.len() as u64);
                let contents = Contents { keys: one, values };
                Estimate { size: Some(size), contents: Some(contents), ..Estimate::with_cost(cost + LIST_COST) }
            }
            Node::Map { message, entries } => self.map(message.is_some(), entries),
            Node::Bind { value, body, .. } => {
                let value = self.expr(value);
                let body = self.with_local(value, body);
                Estimate { cost: value.cost + body.cost + LIST_COST, path: Path::Empty, ..body }
            }
            Node::OptMap { of, body, flat, .. } => {
                let of = self.expr(of).cost + 1;
                let present = of + self.with_local(Estimate::default(), body).cost + (LIST_COST + u64::from(!flat));
                Estimate::with_cost(of + present.union(one))
            }
            Node::Comprehension(each) => self.comprehension(each),
        }
    }

    fn map(&mut self, is_message: bool, entries: &[Entry]) -> Estimate<'a> {
        let (key_cost, keys) = total(&self.all(entries.iter().map(|entry| &entry.key)));
        let (cost, values) = total(&self.all(entries.iter().map(|entry| &entry.value)));
        if is_message {
            return Estimate::with_cost(cost + MESSAGE_COST);
        }
        let size = Bounds::exactly(entries.len() as u64);
        let contents = Contents { keys, values };
        Estimate { size: Some(size), contents: Some(contents), ..Estimate::with_cost(key_cost + cost + MAP_COST) }
    }

    fn call(&mut self, call: &Call) -> Estimate<'a> {
        let parts = self.all(&call.args);
        let argument = |(expr, part): (&'_ Expr, &Estimate<'a>)| Argument {
            of: expr.of.clone(),
            literal: if let Some(Value::Int(n)) = expr.literal() { Some(*n) } else { None },
            size: part.size,
            item_size: match part.path {
                Path::Empty => None,
                path => self.follow(path, Step::Items).size(),
            },
        };
        let args: Vec<Argument> = call.args.iter().zip(&parts).map(argument).collect();
        let mut found = Estimate::default();
        let mut cost = None;
        for overload in &call.overloads {
            let (own, size) = estimate_call(overload.cost_class, call, &args);
            cost = cost.into_iter().chain([own]).reduce(Bounds::union);
            found.size = found.size.into_iter().chain(size).reduce(Bounds::union);
            match overload.cost_class {
                CostClass::Dyn => (found.size, found.contents) = (parts[0].size, parts[0].contents),
                CostClass::Append => found.contents = Contents::union(parts[0].contents, parts[1].contents),
                CostClass::Index if call.name == "_[_]" && !matches!(overload.params[0], Type::Optional(_)) => {
                    found.size = parts[0].contents.map(|contents| contents.values);
                    found.path = self.follow(parts[0].path, Step::Items);
                }
                _ => {}
            }
        }
        Estimate { cost: total(&parts).0 + cost.unwrap_or_default(), ..found }
    }

    /// Estimates the fold that cel-go expands a macro to.
    fn comprehension(&mut self, each: &Comprehension) -> Estimate<'a> {
        let range = self.expr(&each.range);
        let variable = |step, size| Estimate { size, path: self.follow(range.path, step), ..Estimate::default() };
        let key = variable(Step::Keys, range.contents.map(|contents| contents.keys));
        let value = variable(Step::Items, range.contents.map(|contents| contents.values));
        let first = if each.second.is_none() && matches!(each.range.of, Type::List(_)) { value } else { key };
        let outer = self.locals.len();
        self.locals.extend([first].into_iter().chain(each.second.as_ref().map(|_| value)));
        let predicate = each.predicate.as_ref().map(|predicate| self.expr(predicate).cost);
        let body = self.expr(&each.body);
        self.locals.truncate(outer);

        let one = Bounds::exactly(1);
        let count = range.size();
        let either = |condition: Bounds, step: Bounds| condition + step.union(one);
        let kept = |step: Bounds| predicate.map_or(step, |predicate| either(predicate, step));
        let (fixed, step) = match each.kind {
            MacroKind::All => (1, Bounds::up_to(body.cost.max) + 3),
            MacroKind::Exists => (1, Bounds::up_to(body.cost.max) + 4),
            MacroKind::ExistsOne => (2, either(body.cost, one + 1)),
            MacroKind::List => (LIST_COST + 1, kept(body.cost + APPEND_COST)),
            MacroKind::Filter => (LIST_COST + 1, either(body.cost, one + APPEND_COST)),
            MacroKind::Map => (MAP_COST + 1, kept(body.cost + 3)),
            MacroKind::MapEntry => (MAP_COST + 1, kept(body.cost + 2)),
            MacroKind::SortBy => (2 * LIST_COST + 3, body.cost + APPEND_COST),
        };
        let found = Estimate::with_cost(range.cost + count * step + fixed);
        let list = |items: Option<Bounds>| {
            let values = Bounds::up_to(items.unwrap_or(Bounds::UNKNOWN).max);
            Estimate { size: Some(count), contents: Some(Contents { keys: one, values }), ..found }
        };
        match each.kind {
            MacroKind::All | MacroKind::Exists | MacroKind::ExistsOne => found,
            MacroKind::List => list(body.size),
            MacroKind::Filter => list(first.path.size().or(first.size)),
            MacroKind::Map | MacroKind::MapEntry => Estimate { size: Some(count), ..found },
            MacroKind::SortBy => {
                let (cost, size) = sort_estimate(count, &each.body.of);
                Estimate { cost: found.cost + cost, size, ..found }
            }
        }
    }
}
