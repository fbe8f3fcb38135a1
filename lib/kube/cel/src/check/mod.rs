//! The type checker: resolves names and overloads, and finds constants.
//!
//! Mirrors cel-go's package `checker`.

mod calls;
mod literals;

use std::collections::BTreeMap;

use crate::ast::{Comprehension, Expr, MacroKind, Node};
use crate::error::Issue;
use crate::types::Type;
use crate::value::{Text, Value};

/// Names of types, which are values too.
const TYPE_NAMES: &str = "bool int uint double string bytes list map null_type type optional_type net.IP net.CIDR \
                          google.protobuf.Duration google.protobuf.Timestamp";
/// The maximum number of nodes in a type. Macros can double it at each step.
const COMPLEXITY_MAX: usize = 256;

/// Fills in the types of an expression and the overloads of its calls. `mutation` enables that extension.
pub fn check(root: &mut Expr, variables: &BTreeMap<String, Type>, mutation: bool) -> Result<(), Vec<Issue>> {
    let mut checker = Checker { variables, mutation, locals: Vec::new(), issues: Vec::new() };
    root.of = checker.expr(root).rewrite(&|of| if *of == Type::Free { Type::Dyn } else { of.clone() });
    if checker.issues.is_empty() {
        literals::validate(root, false, &mut checker.issues);
    }
    if checker.issues.is_empty() { Ok(()) } else { Err(checker.issues) }
}

struct Checker<'a> {
    variables: &'a BTreeMap<String, Type>,
    mutation: bool,
    locals: Vec<(String, Type)>,
    issues: Vec<Issue>,
}

fn mismatch(at: usize, expected: &Type, found: &Type) -> Issue {
    Issue::new(at, format!("expected type '{expected}' but found '{found}'"))
}

/// Returns the text of `a.b.c`, if the expression is nothing else.
fn qualified_name(expr: &Expr) -> Option<String> {
    match &expr.node {
        Node::Name(name) => Some(name.clone()),
        Node::Select { of, field, optional: false } => Some(qualified_name(of)? + "." + field),
        _ => None,
    }
}

impl Checker<'_> {
    fn report(&mut self, at: usize, message: String) -> Type {
        self.issues.push(Issue::new(at, message));
        Type::Error
    }

    fn undeclared(&mut self, at: usize, name: &str) -> Type {
        self.report(at, format!("undeclared reference to '{name}' (in container '')"))
    }

    /// Checks an expression with another variable in scope.
    fn with_local(&mut self, name: &str, of: Type, body: &mut Expr) -> Type {
        self.locals.push((name.to_owned(), of));
        let found = self.expr(body);
        self.locals.pop();
        found
    }

    fn expr(&mut self, expr: &mut Expr) -> Type {
        expr.of = self.name(expr).unwrap_or_else(|| self.node(expr.at, &mut expr.node));
        if expr.of.complexity() > COMPLEXITY_MAX {
            expr.of = self.report(expr.at, format!("expression recursion limit exceeded: {COMPLEXITY_MAX}"));
        }
        expr.constant = expr.constant.take().or_else(|| literals::fold(&expr.node));
        expr.of.clone()
    }

    /// Resolves an expression that is the name of a variable or a type.
    fn name(&mut self, expr: &mut Expr) -> Option<Type> {
        // No variable or type has a longer name, except those of messages.
        let name = qualified_name(Some(&*expr).filter(|expr| expr.depth <= 3)?)?;
        if let Some(slot) = self.locals.iter().rposition(|(known, _)| *known == name) {
            expr.node = Node::Local(slot);
            return Some(self.locals[slot].1.clone());
        }
        let of = match self.variables.get(&name) {
            Some(of) => of.clone(),
            None if TYPE_NAMES.split(' ').any(|known| known == name) || self.message(&name).is_some() => {
                expr.constant = Some(Value::Type(Text::Shared(name.as_str().into())));
                Type::Type
            }
            None => return None,
        };
        expr.node = Node::Name(name);
        Some(of)
    }

    fn message(&self, name: &str) -> Option<Type> {
        Type::message(name).filter(|_| self.mutation)
    }

    fn node(&mut self, at: usize, node: &mut Node) -> Type {
        match node {
            Node::Literal(value) => value.plain_type(),
            Node::Name(name) => self.undeclared(at, name),
            Node::Local(slot) => self.locals[*slot].1.clone(),
            Node::Select { of, field, optional } => {
                let of = self.expr(of);
                self.select(at, &of, field, *optional)
            }
            Node::Has { of, field } => {
                let of = self.expr(of);
                self.select(at, &of, field, false);
                Type::Bool
            }
            Node::Call(call) => self.call(at, call),
            Node::And(parts) | Node::Or(parts) => {
                for part in parts {
                    self.expr(part);
                    self.expect_bool(part);
                }
                Type::Bool
            }
            Node::If(parts) => {
                let [condition, yes, no] = parts.each_mut().map(|part| self.expr(part));
                self.conditional(at, condition, yes, no)
            }
            Node::List(parts) => self.list(parts),
            Node::Map { message: None, entries } => self.map(entries),
            Node::Map { message: Some(name), entries } => self.construct(at, name, entries),
            Node::Bind { name, value, body } => {
                let of = self.expr(value);
                self.with_local(name, of, body)
            }
            Node::OptMap { of, name, body, flat } => {
                let inner = match self.expr(of) {
                    Type::Optional(inner) => Type::clone(&inner),
                    Type::Dyn | Type::Free | Type::Error => Type::Dyn,
                    other => self.no_overload(at, "hasValue", true, &[other]),
                };
                let body = self.with_local(name, inner, body);
                self.conditional(
                    at,
                    Type::Bool,
                    if *flat { body } else { Type::optional(body) },
                    Type::optional(Type::Free),
                )
            }
            Node::Comprehension(each) => self.comprehension(at, each),
        }
    }

    fn expect_bool(&mut self, checked: &Expr) {
        if checked.of.unify(&Type::Bool).is_none() {
            self.issues.push(mismatch(checked.at, &Type::Bool, &checked.of));
        }
    }

    fn conditional(&mut self, at: usize, condition: Type, yes: Type, no: Type) -> Type {
        let unified = condition.unify(&Type::Bool).and(yes.unify(&no));
        unified.unwrap_or_else(|| self.no_overload(at, "_?_:_", false, &[condition, yes, no]))
    }

    fn select(&mut self, at: usize, of: &Type, field: &str, optional: bool) -> Type {
        let (inner, optional) = match of {
            Type::Optional(inner) => (&**inner, true),
            other => (other, optional),
        };
        let found = match inner {
            Type::Dyn | Type::Free | Type::Error => Type::Dyn,
            Type::Map(_, value) => Type::clone(value),
            Type::Object(object) => match object.field_type(field) {
                Some(found) => found,
                None => self.report(at, format!("undefined field '{field}'")),
            },
            other => {
                self.report(at, format!("type '{other}' does not support field selection"));
                Type::Dyn
            }
        };
        if optional { Type::optional(found) } else { found }
    }

    fn comprehension(&mut self, at: usize, each: &mut Comprehension) -> Type {
        let (key, value) = match self.expr(&mut each.range) {
            Type::List(of) => (Type::Int, Type::clone(&of)),
            Type::Map(key, value) if each.second.is_some() => (Type::clone(&key), Type::clone(&value)),
            Type::Map(key, _) => (Type::Dyn, Type::clone(&key)),
            Type::Dyn | Type::Free | Type::Error => (Type::Dyn, Type::Dyn),
            other => {
                let must = "cannot be range of a comprehension (must be list, map, or dynamic)";
                (Type::Error, self.report(each.range.at, format!("expression of type '{other}' {must}")))
            }
        };
        let outer = self.locals.len();
        match &each.second {
            Some(second) => self.locals.extend([(each.first.clone(), key.clone()), (second.clone(), value.clone())]),
            None => self.locals.push((each.first.clone(), value.clone())),
        }
        let kept = each.predicate.as_mut().map_or(Type::Bool, |predicate| self.expr(predicate));
        let body = self.expr(&mut each.body);
        self.locals.truncate(outer);

        match each.kind {
            MacroKind::All | MacroKind::Exists => self.expect_bool(&each.body),
            MacroKind::ExistsOne => drop(self.conditional(at, body, Type::Int, Type::Int)),
            MacroKind::List => return self.conditional(at, kept, Type::list(body.clone()), Type::list(body)),
            MacroKind::Filter => return self.conditional(at, body, Type::list(value.clone()), Type::list(value)),
            MacroKind::Map => return self.conditional(at, kept, Type::map(key, body), Type::Free),
            MacroKind::MapEntry => {
                let free = Type::map(Type::Free, Type::Free);
                return match body.unify(&free) {
                    Some(map) => self.conditional(at, kept, map, free),
                    None => self.no_overload(at, "cel.@mapInsert", false, &[free, body]),
                };
            }
            MacroKind::SortBy => return self.sort_by(at, each.range.of.clone(), body),
        }
        Type::Bool
    }
}
