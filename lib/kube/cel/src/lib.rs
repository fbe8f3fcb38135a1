//! The Common Expression Language (cel-spec) as Kubernetes uses it: parser, type checker, cost model, interpreter, and
//! the function libraries that Kubernetes adds.
//!
//! An [`Env`] declares variables with their types. [`Env::compile`] turns source text into a [`Program`], or into the
//! errors of upstream's compiler with line and column. An [`Activation`] gives the variables their values and runs
//! programs against one budget. Values borrow the JSON that they present: `Value::from(&json)` as it is,
//! [`Value::typed`] as a [`Decl`] describes it. Everything is bounded: the nesting of expressions, the estimated cost
//! of a program ([`Program::estimate`]), and the actual cost of a run. No IO, no clock.
//!
//! Start reading at `parser`; `check` finds types and overloads, `eval` evaluates, and `functions` has one table per
//! library. [`device`] has the environment of DRA's selectors, [`admission`] that of policies.

pub mod admission;
mod ast;
mod authorizer;
mod check;
mod cost;
pub mod device;
mod env;
mod error;
mod eval;
mod functions;
mod lexer;
mod macros;
mod parser;
mod program;
mod re2;
mod semver;
mod types;
mod value;

pub use authorizer::{AccessCheck, Authorizer, Decision};
pub use cost::Bounds;
pub use env::{Env, Extension};
pub use error::{CompileError, RunError};
pub use eval::{Activation, PER_CALL_LIMIT};
pub use program::Program;
pub use re2::{Regex, RegexError};
pub use types::{Decl, ListType, ObjectType, Type};
pub use value::{List, Map, Object, Text, Value};

#[cfg(test)]
mod tests;
