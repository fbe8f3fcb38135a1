//! Macros. They look like calls but bind variables, so the parser expands them.

use crate::ast::{Comprehension, Expr, MacroKind, Node};
use crate::error::Issue;

/// Creates the node for a call or macro without a receiver.
pub fn global(at: usize, name: String, mut args: Vec<Expr>) -> Result<Expr, Issue> {
    if name != "has" || args.len() != 1 {
        return Ok(Expr::new(at, Node::call(name, false, args)));
    }
    match args.pop().ok_or_else(|| arity_error(at))? {
        Expr { node: Node::Select { of, field, optional: false }, .. } => Ok(Expr::new(at, Node::Has { of, field })),
        other => Err(Issue::new(other.at, "invalid argument to has() macro")),
    }
}

/// Creates the node for a call or macro with a receiver.
pub fn member(at: usize, of: Expr, name: String, args: Vec<Expr>, bindings: bool) -> Result<Expr, Issue> {
    if let (Node::Name(space), "bind", 3) = (&of.node, &*name, args.len())
        && space == "cel"
        && bindings
    {
        let [name, value, body] = exactly_three(args, at)?;
        let name = variable(name, "cel.bind() variable names must be simple identifiers")?;
        return Ok(Expr::new(at, Node::Bind { name, value: Box::new(value), body: Box::new(body) }));
    }
    let flat = name == "optFlatMap";
    if (flat || name == "optMap") && args.len() == 2 {
        let mut args = args.into_iter();
        let (Some(var), Some(body)) = (args.next(), args.next()) else { return Err(arity_error(at)) };
        let name = variable(var, "optMap() variable name must be a simple identifier")?;
        return Ok(Expr::new(at, Node::OptMap { of: Box::new(of), name, body: Box::new(body), flat }));
    }
    match signature(&name, args.len()) {
        Some((kind, has_two_variables, filtered)) => comprehension(at, of, args, kind, has_two_variables, filtered),
        None => {
            let args = std::iter::once(of).chain(args).collect();
            Ok(Expr::new(at, Node::call(name, true, args)))
        }
    }
}

/// Finds a macro by name and number of arguments. Returns its kind, whether it has two variables, and whether it has a
/// filter.
fn signature(name: &str, args: usize) -> Option<(MacroKind, bool, bool)> {
    Some(match (name, args) {
        ("all", 2) => (MacroKind::All, false, false),
        ("all", 3) => (MacroKind::All, true, false),
        ("exists", 2) => (MacroKind::Exists, false, false),
        ("exists", 3) => (MacroKind::Exists, true, false),
        ("exists_one", 2) => (MacroKind::ExistsOne, false, false),
        ("exists_one" | "existsOne", 3) => (MacroKind::ExistsOne, true, false),
        ("map", 2) => (MacroKind::List, false, false),
        ("map", 3) => (MacroKind::List, false, true),
        ("filter", 2) => (MacroKind::Filter, false, false),
        ("transformList", 3) => (MacroKind::List, true, false),
        ("transformList", 4) => (MacroKind::List, true, true),
        ("transformMap", 3) => (MacroKind::Map, true, false),
        ("transformMap", 4) => (MacroKind::Map, true, true),
        ("transformMapEntry", 3) => (MacroKind::MapEntry, true, false),
        ("transformMapEntry", 4) => (MacroKind::MapEntry, true, true),
        ("sortBy", 2) => (MacroKind::SortBy, false, false),
        _ => return None,
    })
}

fn comprehension(
    at: usize,
    range: Expr,
    args: Vec<Expr>,
    kind: MacroKind,
    has_two_variables: bool,
    filtered: bool,
) -> Result<Expr, Issue> {
    let mut args = args.into_iter();
    let is_mapping = !has_two_variables && matches!(kind, MacroKind::List | MacroKind::Filter | MacroKind::SortBy);
    let message = if is_mapping { "argument is not an identifier" } else { "argument must be a simple name" };
    let mut name = || variable(args.next().ok_or_else(|| arity_error(at))?, message);
    let first = name()?;
    let second = if has_two_variables { Some(name()?) } else { None };
    if second.as_ref() == Some(&first) {
        return Err(Issue::new(at, format!("duplicate variable name: {first}")));
    }
    let predicate = if filtered { args.next() } else { None };
    let body = args.next().ok_or_else(|| arity_error(at))?;
    Ok(Expr::new(at, Node::Comprehension(Box::new(Comprehension { range, first, second, kind, predicate, body }))))
}

fn variable(expr: Expr, message: &str) -> Result<String, Issue> {
    match expr.node {
        Node::Name(name) => Ok(name),
        _ => Err(Issue::new(expr.at, message)),
    }
}

fn exactly_three(args: Vec<Expr>, at: usize) -> Result<[Expr; 3], Issue> {
    args.try_into().map_err(|_| arity_error(at))
}

fn arity_error(at: usize) -> Issue {
    Issue::new(at, "wrong number of arguments to a macro")
}
