//! The parser for cel-spec's grammar, with operator precedence.

use crate::ast::{Entry, Expr, Node};
use crate::error::Issue;
use crate::lexer::{Token, tokens};
use crate::macros;
use crate::types::is_keyword;
use crate::value::Value;

/// The maximum nesting, because all functions that walk expressions are recursive. cel-go's limit is similar.
const DEPTH_MAX: usize = 200;

/// The maximum length of source text in characters.
const LENGTH_MAX: usize = 100_000;

/// The tokens that can start an expression, as upstream's parser lists them.
const EXPRESSION: &str =
    "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}";

/// Operators by precedence, lowest first, with the names of their functions.
const PRECEDENCE: [&[(&str, &str)]; 3] = [
    &[("<", "_<_"), ("<=", "_<=_"), (">", "_>_"), (">=", "_>=_"), ("==", "_==_"), ("!=", "_!=_"), ("in", "@in")],
    &[("+", "_+_"), ("-", "_-_")],
    &[("*", "_*_"), ("/", "_/_"), ("%", "_%_")],
];

/// Parses source text. `bindings` enables the macro `cel.bind`.
pub fn parse(text: &str, bindings: bool) -> Result<Expr, Issue> {
    let size = text.chars().count();
    if size > LENGTH_MAX {
        return Err(Issue::new(
            0,
            format!("expression code point size exceeds limit: size: {size}, limit {LENGTH_MAX}"),
        ));
    }
    let mut parser = Parser { text, tokens: tokens(text)?, next: 0, level: 0, bindings };
    let root = parser.expression()?;
    match (parser.peek(), parser.peek_at(1)) {
        (Token::End, _) => Ok(root),
        (_, Token::End) => Err(parser.syntax_error(format!("extraneous input '{}' expecting <EOF>", parser.found()))),
        _ => Err(parser.unexpected("<EOF>")),
    }
}

/// A position in the list of tokens.
struct Parser<'a> {
    text: &'a str,
    tokens: Vec<(usize, Token)>,
    next: usize,
    level: usize,
    bindings: bool,
}

impl Parser<'_> {
    fn peek(&self) -> &Token {
        self.peek_at(0)
    }

    fn peek_at(&self, ahead: usize) -> &Token {
        self.tokens.get(self.next + ahead).map_or(&Token::End, |(_, token)| token)
    }

    fn at(&self) -> usize {
        self.tokens.get(self.next).or(self.tokens.last()).map_or(0, |(at, _)| *at)
    }

    /// Returns the text of the next token.
    fn found(&self) -> &str {
        self.tokens.get(self.next + 1).map_or("<EOF>", |(end, _)| self.text[self.at()..*end].trim_end())
    }

    fn syntax_error(&self, message: String) -> Issue {
        Issue::new(self.at(), format!("Syntax error: {message}"))
    }

    fn unexpected(&self, expected: &str) -> Issue {
        self.syntax_error(format!("mismatched input '{}' expecting {expected}", self.found()))
    }

    /// Reports a token that cannot start an expression.
    fn no_expression(&self) -> Issue {
        match self.peek_at(1) {
            Token::Name(_) | Token::Literal(_) | Token::Symbol("[" | "{" | "(" | "." | "-" | "!") => {
                self.syntax_error(format!("extraneous input '{}' expecting {EXPRESSION}", self.found()))
            }
            _ => self.unexpected(EXPRESSION),
        }
    }

    /// Consumes the next token if it is this operator or bracket. Returns whether it was.
    fn accept(&mut self, symbol: &str) -> bool {
        let found = matches!(self.peek(), Token::Symbol(found) if *found == symbol);
        self.next += usize::from(found);
        found
    }

    fn expect(&mut self, symbol: &'static str) -> Result<(), Issue> {
        match self.accept(symbol) {
            true => Ok(()),
            false if *self.peek() == Token::End && symbol != ":" => {
                Err(self.syntax_error(format!("missing '{symbol}' at '<EOF>'")))
            }
            false => Err(self.unexpected(&format!("'{symbol}'"))),
        }
    }

    fn new_expr(&self, at: usize, node: Node) -> Result<Expr, Issue> {
        check_depth(Expr::new(at, node))
    }

    /// `or ? or : expression`.
    fn expression(&mut self) -> Result<Expr, Issue> {
        self.level += 1;
        if self.level > DEPTH_MAX {
            return Err(too_deep(self.at()));
        }
        let condition = self.conditional_or()?;
        let at = self.at();
        let read = if self.accept("?") {
            let yes = self.conditional_or()?;
            self.expect(":")?;
            let no = self.expression()?;
            self.new_expr(at, Node::If(Box::new([condition, yes, no])))
        } else {
            Ok(condition)
        };
        self.level -= 1;
        read
    }

    fn conditional_or(&mut self) -> Result<Expr, Issue> {
        self.chain("||", Parser::conditional_and, Node::Or)
    }

    fn conditional_and(&mut self) -> Result<Expr, Issue> {
        self.chain("&&", |parser| parser.binary(0), Node::And)
    }

    /// Parses operands between equal operators into a single node.
    fn chain(
        &mut self,
        symbol: &str,
        part: fn(&mut Self) -> Result<Expr, Issue>,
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
            None => Err(self.no_expression()),
        }
    }

    fn binary(&mut self, level: usize) -> Result<Expr, Issue> {
        let Some(operators) = PRECEDENCE.get(level) else { return self.unary() };
        let mut left = self.binary(level + 1)?;
        loop {
            let next = match self.peek() {
                Token::Symbol(symbol) => *symbol,
                Token::Name(name) if name == "in" => "in",
                _ => return Ok(left),
            };
            let Some((_, name)) = operators.iter().find(|(symbol, _)| *symbol == next) else { return Ok(left) };
            let at = self.at();
            self.next += 1;
            let right = self.binary(level + 1)?;
            left = check_depth(Expr::operator(at, name, vec![left, right]))?;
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
                _ => check_depth(Expr::operator(at, name, vec![of])),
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
                    check_depth(macros::member(open, of, field, args, self.bindings)?)?
                } else {
                    self.new_expr(at, Node::Select { of: Box::new(of), field, optional })?
                };
            } else if self.accept("[") {
                let name = if self.accept("?") { "_[?_]" } else { "_[_]" };
                let index = self.expression()?;
                self.expect("]")?;
                of = check_depth(Expr::operator(at, name, vec![of, index]))?;
            } else {
                return Ok(of);
            }
        }
    }

    fn field(&mut self) -> Result<String, Issue> {
        match self.peek() {
            Token::Name(name) if !matches!(&**name, "in" | "true" | "false" | "null") => {
                let name = name.clone();
                self.next += 1;
                Ok(name)
            }
            _ => {
                Err(self
                    .syntax_error(format!("no viable alternative at input '.{}'", self.found().replace("<EOF>", ""))))
            }
        }
    }

    /// Parses elements up to a closing bracket. A trailing comma is allowed.
    fn list<T>(&mut self, close: &'static str, part: fn(&mut Self) -> Result<T, Issue>) -> Result<Vec<T>, Issue> {
        let mut parts = Vec::new();
        while !self.accept(close) {
            parts.push(part(self)?);
            if !self.accept(",") {
                if !self.accept(close) {
                    return Err(self.unexpected(&format!("{{'{close}', ','}}")));
                }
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
                    Ok(Entry { optional, key, value: parser.expression()? })
                })?;
                self.new_expr(at, Node::Map { message: None, entries: parts })
            }
            Token::Name(_) => self.named(),
            // A leading dot refers to the root container. There is no other one.
            Token::Symbol(".") if matches!(self.tokens.get(self.next + 1), Some((_, Token::Name(_)))) => {
                self.next += 1;
                self.named()
            }
            _ => Err(self.no_expression()),
        }
    }

    /// Parses a variable, a literal keyword, or a call.
    fn named(&mut self) -> Result<Expr, Issue> {
        let at = self.at();
        let Token::Name(name) = self.peek().clone() else { return Err(self.unexpected("IDENTIFIER")) };
        let word = match &*name {
            "true" => Some(Value::Bool(true)),
            "false" => Some(Value::Bool(false)),
            "null" => Some(Value::Null),
            "in" => return Err(self.no_expression()),
            _ => None,
        };
        self.next += 1;
        if let Some(value) = word {
            return self.new_expr(at, Node::Literal(value));
        }
        if is_keyword(&name) {
            return Err(Issue::new(at, format!("reserved identifier: {name}")));
        }
        let open = self.at();
        if self.accept("(") {
            let args = self.list(")", Parser::expression)?;
            return check_depth(macros::global(open, name, args)?);
        }
        let is_qualifier =
            |i: &usize| matches!((self.peek_at(2 * i), self.peek_at(2 * i + 1)), (Token::Symbol("."), Token::Name(_)));
        let qualifiers = (0..DEPTH_MAX).take_while(is_qualifier).count();
        if *self.peek_at(2 * qualifiers) == Token::Symbol("{") {
            self.message(name)
        } else {
            self.new_expr(at, Node::Name(name))
        }
    }

    /// Parses the rest of `Name.of.type{field: value, ?other: value}`.
    fn message(&mut self, mut name: String) -> Result<Expr, Issue> {
        while self.accept(".") {
            name.push('.');
            name.push_str(&self.field()?);
        }
        let at = self.at();
        self.expect("{")?;
        let fields = self.list("}", |parser| {
            let optional = parser.accept("?");
            let field = parser.field()?;
            let key = Expr::new(parser.at(), Node::Literal(field.into()));
            parser.expect(":")?;
            Ok(Entry { optional, key, value: parser.expression()? })
        })?;
        self.new_expr(at, Node::Map { message: Some(name), entries: fields })
    }
}

fn too_deep(at: usize) -> Issue {
    Issue::new(at, format!("expression recursion limit exceeded: {DEPTH_MAX}"))
}

fn check_depth(expr: Expr) -> Result<Expr, Issue> {
    if expr.depth > DEPTH_MAX { Err(too_deep(expr.at)) } else { Ok(expr) }
}
