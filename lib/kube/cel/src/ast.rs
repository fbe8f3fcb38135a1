//! The syntax tree. Macros are nodes of their own instead of the folds that cel-go expands them to.

use std::sync::OnceLock;

use crate::error::RunError;
use crate::functions::Overload;
use crate::types::Type;
use crate::value::Value;

/// An expression with its position.
#[derive(Debug)]
pub struct Expr {
    /// Byte offset that errors refer to.
    pub at: usize,
    /// Number of nested levels, including this one.
    pub depth: usize,
    pub node: Node,
    /// The type, which the checker fills in.
    pub of: Type,
    /// The value, if the checker found that it is the same in every run.
    pub constant: Option<Value<'static>>,
}

/// The kinds of expression.
#[derive(Debug)]
pub enum Node {
    Literal(Value<'static>),
    /// The name of a variable or a type.
    Name(String),
    /// A variable bound by a macro, as its index among those in scope. The checker resolves names to these.
    Local(usize),
    /// Field selection: `of.field` or `of.?field`.
    Select {
        of: Box<Expr>,
        field: String,
        optional: bool,
    },
    /// The macro `has(of.field)`, which tests for a field.
    Has {
        of: Box<Expr>,
        field: String,
    },
    Call(Box<Call>),
    /// `a && b && c`.
    And(Vec<Expr>),
    /// `a || b || c`.
    Or(Vec<Expr>),
    /// `condition ? yes : no`.
    If(Box<[Expr; 3]>),
    /// `[a, ?b]`: pairs of an optional mark and an element.
    List(Vec<(bool, Expr)>),
    /// `{a: b, ?c: d}`, or `Name{a: b}` with the name of a message's type.
    Map {
        message: Option<String>,
        entries: Vec<Entry>,
    },
    /// The macro `cel.bind(name, value, body)`.
    Bind {
        name: String,
        value: Box<Expr>,
        body: Box<Expr>,
    },
    /// `of.optMap(name, body)`, or `optFlatMap` if `flat`: then the body is an optional itself.
    OptMap {
        of: Box<Expr>,
        name: String,
        body: Box<Expr>,
        flat: bool,
    },
    /// A macro that iterates over a list or a map.
    Comprehension(Box<Comprehension>),
}

/// A call of a function or an operator.
#[derive(Debug)]
pub struct Call {
    pub name: String,
    /// The first argument is a receiver.
    pub member: bool,
    pub args: Vec<Expr>,
    /// The overloads that match the types of the arguments, which the checker fills in.
    pub overloads: Vec<&'static Overload>,
    /// A constant regular expression, compiled when it is first needed.
    pub regex: OnceLock<Result<Value<'static>, RunError>>,
}

/// An entry of a map or a field of a message.
#[derive(Debug)]
pub struct Entry {
    pub optional: bool,
    pub key: Expr,
    pub value: Expr,
}

/// A macro that iterates over a list or a map.
#[derive(Debug)]
pub struct Comprehension {
    pub range: Expr,
    /// Name of the variable for the element, or for the key.
    pub first: String,
    /// Name of the variable for the value, if `first` is the index or the key.
    pub second: Option<String>,
    pub kind: MacroKind,
    /// The filter of the macros that have one in addition to the body.
    pub predicate: Option<Expr>,
    pub body: Expr,
}

/// The kinds of iterating macros, by their result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MacroKind {
    All,
    Exists,
    ExistsOne,
    List,
    Filter,
    Map,
    MapEntry,
    SortBy,
}

impl Expr {
    /// Creates an expression and computes its depth.
    pub fn new(at: usize, node: Node) -> Self {
        let depth = 1 + node.children().into_iter().map(|part| part.depth).max().unwrap_or(0);
        Expr { at, depth, node, of: Type::Dyn, constant: None }
    }

    /// Creates the call of an operator's function, such as `_+_`.
    pub fn operator(at: usize, name: &str, args: Vec<Expr>) -> Self {
        Expr::new(at, Node::call(name.to_owned(), false, args))
    }

    pub fn literal(&self) -> Option<&Value<'static>> {
        if let Node::Literal(value) = &self.node { Some(value) } else { None }
    }
}

impl Node {
    pub fn call(name: String, member: bool, args: Vec<Expr>) -> Node {
        Node::Call(Box::new(Call { name, member, args, overloads: Vec::new(), regex: OnceLock::new() }))
    }

    /// Returns the direct subexpressions.
    pub fn children(&self) -> Vec<&Expr> {
        match self {
            Node::Literal(_) | Node::Name(_) | Node::Local(_) => Vec::new(),
            Node::Select { of, .. } | Node::Has { of, .. } => vec![of],
            Node::Call(call) => call.args.iter().collect(),
            Node::And(args) | Node::Or(args) => args.iter().collect(),
            Node::If(parts) => parts.iter().collect(),
            Node::List(parts) => parts.iter().map(|(_, part)| part).collect(),
            Node::Map { entries, .. } => entries.iter().flat_map(|entry| [&entry.key, &entry.value]).collect(),
            Node::Bind { value, body, .. } => vec![value, body],
            Node::OptMap { of, body, .. } => vec![of, body],
            Node::Comprehension(each) => [&each.range, &each.body].into_iter().chain(&each.predicate).collect(),
        }
    }
}
