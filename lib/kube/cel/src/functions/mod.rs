//! The functions that expressions can call: one table per library, one row per overload. A row is a declaration in
//! cel-spec's notation, a cost class and an implementation.
//!
//! In a declaration, `#` stands for each type that has an order, and `~` for each pair of different numeric types.

mod authorizer;
mod conversions;
mod cost_class;
mod formats;
mod lists;
mod network;
mod operators;
mod optionals;
mod printf;
mod strings;
mod time;
mod urls;
mod versions;

use std::collections::HashMap;
use std::sync::LazyLock;

pub use cost_class::CostClass;
pub use lists::sort_by_keys;
pub use operators::lookup;
pub use printf::check_format;

use crate::error::RunError;
use crate::types::Type;
use crate::value::{Text, Value};

type EvalResult<'a> = Result<Value<'a>, RunError>;
/// An implementation. It gets as many arguments as the declaration has.
type Function = for<'a> fn(&[Value<'a>]) -> EvalResult<'a>;
/// A declaration `type.name(types): type` or `name(types): type`, its cost, and its implementation.
type Row = (&'static str, CostClass, Function);

/// An overload of a function.
#[derive(Debug)]
pub struct Overload {
    /// The first parameter is a receiver.
    pub member: bool,
    pub params: Vec<Type>,
    pub result: Type,
    pub cost_class: CostClass,
    pub call: Function,
}

const TABLES: [&[Row]; 11] = [
    operators::ROWS,
    optionals::ROWS,
    conversions::ROWS,
    strings::ROWS,
    lists::ROWS,
    time::ROWS,
    versions::ROWS,
    urls::ROWS,
    network::ROWS,
    formats::ROWS,
    authorizer::ROWS,
];

const ORDERED: [&str; 8] = ["int", "string", "double", "uint", "bool", "duration", "timestamp", "bytes"];
const MIXED: [&str; 6] = ["int, double", "double, int", "int, uint", "uint, int", "uint, double", "double, uint"];

static FUNCTIONS: LazyLock<HashMap<String, Vec<Overload>>> = LazyLock::new(|| {
    let mut functions: HashMap<String, Vec<Overload>> = HashMap::new();
    for (name, overload) in TABLES.into_iter().flatten().flat_map(expand).flatten() {
        functions.entry(name).or_default().push(overload);
    }
    functions
});

pub fn overloads(name: &str) -> &'static [Overload] {
    FUNCTIONS.get(name).map_or(&[], Vec::as_slice)
}

/// Parses each of the declarations that a row stands for.
fn expand(row: &Row) -> impl Iterator<Item = Option<(String, Overload)>> {
    let variants: &[&str] = match row.0 {
        text if text.contains('#') => &ORDERED,
        text if text.contains('~') => &MIXED,
        _ => &[""],
    };
    variants.iter().map(|variant| parse(&row.0.replace(['#', '~'], variant), row.1, row.2))
}

fn parse(text: &str, cost_class: CostClass, call: Function) -> Option<(String, Overload)> {
    let (head, result) = text.rsplit_once("): ")?;
    let (name, params) = head.split_once('(')?;
    let (receiver, name) = match name.rsplit_once('.').map(|(of, name)| (Type::parse(of), name)) {
        Some((Some(of), name)) => (Some(of), name),
        _ => (None, name),
    };
    let member = receiver.is_some();
    let params: Vec<Type> = receiver.into_iter().chain(Type::parse_list(params)?).collect();
    let is_scalar = !matches!(params.first(), Some(Type::String | Type::Bytes));
    let cost_class = if cost_class == CostClass::Compare && is_scalar { CostClass::Unit } else { cost_class };
    Some((name.to_owned(), Overload { member, params, result: Type::parse(result)?, cost_class, call }))
}

fn fail<T>(message: impl std::fmt::Display) -> Result<T, RunError> {
    Err(RunError::failed(message))
}

/// Returns the error for arguments that the declaration excludes.
fn no_such_overload<T>() -> Result<T, RunError> {
    Err(RunError::no_such_overload())
}

/// Creates a string that does not borrow its text.
fn owned<'a>(text: &str) -> Value<'a> {
    Value::String(Text::Shared(text.into()))
}

/// Converts a position to an integer, which is -1 if there is none.
fn position<'a>(at: Option<usize>) -> Value<'a> {
    Value::Int(at.map_or(-1, |at| at as i64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_declaration_parses() {
        for row in TABLES.into_iter().flatten() {
            assert!(expand(row).all(|parsed| parsed.is_some()), "{}", row.0);
        }
    }
}
