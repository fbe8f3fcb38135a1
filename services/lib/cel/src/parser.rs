//! The parser for cel-spec's grammar, with operator precedence.

use crate::Issue;
use crate::ast::{Expr, Node};
use crate::lexer::{Token, tokens};
use crate::macros;
use crate::value::Value;

/// The maximum nesting, because all functions that walk expressions are recursive. cel-go's limit is similar.
const DEPTH_MAX: usize = 200;

const RESERVED: [&str; 17] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// Operators by precedence, lowest first, with the names of their functions.
const LEVELS: [&[(&str, &str)]; 3] = [
    &[("<", "_<_"), ("<=", "_<=_"), (">", "_>_"), (">=", "_>=_"), ("==", "_==_"), ("!=", "_!=_"), ("in", "@in")],
    &[("+", "_+_"), ("-", "_-_")],
    &[("*", "_*_"), ("/", "_/_"), ("%", "_%_")],
];

pub fn parse(text: &str) -> Result<Expr, Issue> {
    let mut parser = Parser { tokens: tokens(text)?, next: 0, level: 0 };
    let root = parser.expression()?;
    match parser.peek() {
        Token::End => Ok(root),
        _ => Err(parser.unexpected("<EOF>")),
    }
}

/// A position in the list of tokens.
pub struct Parser {
    tokens: Vec<(usize, Token)>,
    next: usize,
    level: usize,
}

impl Parser {
    fn peek(&self) -> &Token {
        self.tokens.get(self.next).map_or(&Token::End, |(_, token)| token)
    }

    fn at(&self) -> usize {
        self.tokens.get(self.next).or(self.tokens.last()).map_or(0, |(at, _)| *at)
    }

    fn unexpected(&self, expected: &str) -> Issue {
        let found = match self.peek() {
            Token::Name(name, _) => name.clone(),
            Token::Literal(value) => value.to_string(),
            Token::Symbol(symbol) => (*symbol).to_owned(),
            Token::End => "<EOF>".to_owned(),
        };
        Issue::new(self.at(), format!("Syntax error: mismatched input '{found}' expecting {expected}"))
    }

    /// Consumes the next token if it is this operator or bracket. Tells whether it was.
    fn accept(&mut self, symbol: &str) -> bool {
        let found = matches!(self.peek(), Token::Symbol(found) if *found == symbol);
        self.next += usize::from(found);
        found
    }

    fn expect(&mut self, symbol: &'static str) -> Result<(), Issue> {
        if self.accept(symbol) { Ok(()) } else { Err(self.unexpected(&format!("'{symbol}'"))) }
    }

    fn new_expr(&self, at: usize, node: Node) -> Result<Expr, Issue> {
        limited(Expr::new(at, node))
    }

    /// `or ? or : expression`.
    fn expression(&mut self) -> Result<Expr, Issue> {
        self.level += 1;
        if self.level > DEPTH_MAX {
            return Err(too_deep(self.at()));
        }
        let condition = self.any_of()?;
        let at = self.at();
        let read = if self.accept("?") {
            let yes = self.any_of()?;
            self.expect(":")?;
            let no = self.expression()?;
            self.new_expr(at, Node::If(Box::new([condition, yes, no])))
        } else {
            Ok(condition)
        };
        self.level -= 1;
        read
    }

    fn any_of(&mut self) -> Result<Expr, Issue> {
        self.chain("||", Parser::all_of, Node::Or)
    }

    fn all_of(&mut self) -> Result<Expr, Issue> {
        self.chain("&&", |parser| parser.binary(0), Node::And)
    }

    /// Parses operands between equal operators into a single node.
    fn chain(
        &mut self,
        symbol: &str,
        part: fn(&mut Parser) -> Result<Expr, Issue>,
        node: fn(Vec<Expr>) -> Node,
    ) -> Result<Expr, Issue> {
        let first = part(self)?;
        let at = self.at();
        let mut parts = vec![first];
        while self.accept(symbol) {
            parts.push(part(self)?);
        }
        match parts.pop() {
            Some(only) if parts.is_empty() => Ok(only),
            Some(last) => {
                parts.push(last);
                self.new_expr(at, node(parts))
            }
            None => Err(self.unexpected("an expression")),
        }
    }

    fn binary(&mut self, level: usize) -> Result<Expr, Issue> {
        let Some(operators) = LEVELS.get(level) else { return self.unary() };
        let mut left = self.binary(level + 1)?;
        loop {
            let next = match self.peek() {
                Token::Symbol(symbol) => *symbol,
                Token::Name(name, false) if name == "in" => "in",
                _ => return Ok(left),
            };
            let Some((_, name)) = operators.iter().find(|(symbol, _)| *symbol == next) else { return Ok(left) };
            let at = self.at();
            self.next += 1;
            let right = self.binary(level + 1)?;
            left = limited(Expr::operator(at, name, vec![left, right]))?;
        }
    }

    fn unary(&mut self) -> Result<Expr, Issue> {
        for (symbol, name) in [("!", "!_"), ("-", "-_")] {
            let at = self.at();
            let mut odd = false;
            let mut any = false;
            while self.accept(symbol) {
                (odd, any) = (!odd, true);
            }
            if !any {
                continue;
            }
            let of = self.member()?;
            return match of.node {
                _ if !odd => Ok(of),
                Node::Literal(Value::Int(i64::MIN)) if symbol == "-" => Ok(of),
                Node::Literal(Value::Int(n)) if symbol == "-" => self.new_expr(at, Node::Literal(Value::Int(-n))),
                Node::Literal(Value::Double(n)) if symbol == "-" => self.new_expr(at, Node::Literal(Value::Double(-n))),
                _ => limited(Expr::operator(at, name, vec![of])),
            };
        }
        self.member()
    }

    fn member(&mut self) -> Result<Expr, Issue> {
        let mut of = self.primary()?;
        loop {
            let at = self.at();
            if self.accept(".") {
                let optional = self.accept("?");
                let field = self.field()?;
                let open = self.at();
                of = if !optional && self.accept("(") {
                    let args = self.list(")", Parser::expression)?;
                    limited(macros::member(open, of, field, args)?)?
                } else {
                    self.new_expr(at, Node::Select { of: Box::new(of), field: field.into(), optional })?
                };
            } else if self.accept("[") {
                let name = if self.accept("?") { "_[?_]" } else { "_[_]" };
                let index = self.expression()?;
                self.expect("]")?;
                of = limited(Expr::operator(at, name, vec![of, index]))?;
            } else {
                return Ok(of);
            }
        }
    }

    fn field(&mut self) -> Result<String, Issue> {
        match self.peek() {
            Token::Name(name, quoted) if *quoted || !matches!(&**name, "in" | "true" | "false" | "null") => {
                let name = name.clone();
                self.next += 1;
                Ok(name)
            }
            _ => Err(self.unexpected("IDENTIFIER")),
        }
    }

    /// Parses elements up to a closing bracket. A trailing comma is allowed.
    fn list<T>(&mut self, close: &'static str, part: fn(&mut Parser) -> Result<T, Issue>) -> Result<Vec<T>, Issue> {
        let mut parts = Vec::new();
        while !self.accept(close) {
            parts.push(part(self)?);
            if !self.accept(",") {
                self.expect(close)?;
                break;
            }
        }
        Ok(parts)
    }

    fn primary(&mut self) -> Result<Expr, Issue> {
        let at = self.at();
        match self.peek().clone() {
            Token::Literal(value) => {
                self.next += 1;
                self.new_expr(at, Node::Literal(value))
            }
            Token::Symbol("(") => {
                self.next += 1;
                let inner = self.expression()?;
                self.expect(")")?;
                Ok(inner)
            }
            Token::Symbol("[") => {
                self.next += 1;
                let parts = self.list("]", |parser| Ok((parser.accept("?"), parser.expression()?)))?;
                self.new_expr(at, Node::List(parts))
            }
            Token::Symbol("{") => {
                self.next += 1;
                let parts = self.list("}", |parser| {
                    let optional = parser.accept("?");
                    let key = parser.expression()?;
                    parser.expect(":")?;
                    Ok((optional, key, parser.expression()?))
                })?;
                self.new_expr(at, Node::Map(parts))
            }
            Token::Name(_, false) => self.named(),
            // A leading dot refers to the root container. There is no other one.
            Token::Symbol(".") if matches!(self.tokens.get(self.next + 1), Some((_, Token::Name(_, false)))) => {
                self.next += 1;
                self.named()
            }
            _ => Err(self.unexpected("an expression")),
        }
    }

    /// Parses a variable, a literal keyword, or a call.
    fn named(&mut self) -> Result<Expr, Issue> {
        let at = self.at();
        let Token::Name(name, _) = self.peek().clone() else { return Err(self.unexpected("IDENTIFIER")) };
        let word = match &*name {
            "true" => Some(Value::Bool(true)),
            "false" => Some(Value::Bool(false)),
            "null" => Some(Value::Null),
            "in" => return Err(self.unexpected("an expression")),
            _ => None,
        };
        self.next += 1;
        if let Some(value) = word {
            return self.new_expr(at, Node::Literal(value));
        }
        if RESERVED.contains(&&*name) {
            return Err(Issue::new(at, format!("reserved identifier: {name}")));
        }
        let open = self.at();
        if self.accept("(") {
            let args = self.list(")", Parser::expression)?;
            return limited(macros::global(open, name, args)?);
        }
        self.new_expr(at, Node::Name(name))
    }
}

fn too_deep(at: usize) -> Issue {
    Issue::new(at, format!("expression recursion limit exceeded: {DEPTH_MAX}"))
}

fn limited(expr: Expr) -> Result<Expr, Issue> {
    if expr.depth > DEPTH_MAX { Err(too_deep(expr.at)) } else { Ok(expr) }
}
