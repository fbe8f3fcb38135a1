//! The functions that expressions can call: one table per library, one row per overload. A row is a declaration in
//! cel-spec's notation with its implementation.

mod conversions;
mod lists;
mod operators;
mod strings;
mod time;
mod versions;

use std::collections::HashMap;
use std::sync::LazyLock;

use crate::types::{Type, split};
use crate::value::Value;

/// An implementation. It returns the message of an error.
pub type Call = fn(&[Value]) -> Result<Value, String>;
/// A declaration `type.name(types): type` or `name(types): type`, and its implementation.
type Row = (&'static str, Call);

/// An overload of a function.
#[derive(Debug)]
pub struct Overload {
    /// Types of the parameters. The receiver of a member function is the first one.
    pub params: Vec<Type>,
    pub result: Type,
    pub call: Call,
}

const TABLES: [&[Row]; 6] =
    [operators::ROWS, conversions::ROWS, strings::ROWS, lists::ROWS, time::ROWS, versions::ROWS];

/// Overloads by name and by whether the function has a receiver.
static FUNCTIONS: LazyLock<HashMap<(String, bool), Vec<Overload>>> = LazyLock::new(|| {
    let mut functions: HashMap<(String, bool), Vec<Overload>> = HashMap::new();
    for (declaration, call) in TABLES.into_iter().flatten() {
        if let Some((name, member, overload)) = parse_declaration(declaration, *call) {
            functions.entry((name, member)).or_default().push(overload);
        }
    }
    functions
});

/// Returns the overloads of a function. `member` tells whether the call has a receiver.
pub fn overloads(name: &str, member: bool) -> &'static [Overload] {
    FUNCTIONS.get(&(name.to_owned(), member)).map_or(&[], Vec::as_slice)
}

fn parse_declaration(text: &str, call: Call) -> Option<(String, bool, Overload)> {
    let (head, result) = text.rsplit_once("): ")?;
    let (name, params) = head.split_once('(')?;
    let receiver = name.rsplit_once('.').and_then(|(of, name)| Some((Type::parse(of)?, name)));
    let (member, name) = (receiver.is_some(), receiver.as_ref().map_or(name, |(_, name)| name).to_owned());
    let params = split(params).into_iter().map(Type::parse).collect::<Option<Vec<_>>>()?;
    let params = receiver.map(|(of, _)| of).into_iter().chain(params).collect();
    Some((name, member, Overload { params, result: Type::parse(result)?, call }))
}

/// The error for arguments that the declaration excludes.
fn no_such_overload() -> Result<Value, String> {
    Err("no such overload".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_declaration_parses() {
        for (declaration, call) in TABLES.into_iter().flatten() {
            assert!(parse_declaration(declaration, *call).is_some(), "{declaration}");
        }
    }
}
