//! Environments: the variables and extensions that expressions can use.

use std::collections::BTreeMap;

use crate::error::CompileError;
use crate::program::Program;
use crate::types::Type;
use crate::{check, parser};

/// A part of the language that only some environments have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extension {
    /// The macro `cel.bind`, which DRA's selectors have.
    Bindings,
    /// `Object{…}`, `Object.spec{…}`, `JSONPatch{…}` and `jsonpatch.escapeKey`, which mutating policies have.
    Mutation,
}

/// The variables that expressions can use.
#[derive(Clone, Debug, Default)]
pub struct Env {
    variables: BTreeMap<String, Type>,
    extension: Option<Extension>,
}

impl Env {
    /// Creates an environment from names and types of variables. A name may contain a dot, as
    /// `authorizer.requestResource` does.
    pub fn new<'a>(variables: impl IntoIterator<Item = (&'a str, Type)>) -> Self {
        Env { variables: variables.into_iter().map(|(name, of)| (name.to_owned(), of)).collect(), extension: None }
    }

    /// Adds a variable, or changes its type.
    pub fn declare(&mut self, name: &str, of: Type) {
        self.variables.insert(name.to_owned(), of);
    }

    pub fn with_extension(self, extension: Extension) -> Self {
        Env { extension: Some(extension), ..self }
    }

    /// Parses and type-checks source text.
    ///
    /// # Errors
    /// The text is invalid; the errors are cel-go's.
    pub fn compile(&self, text: &str) -> Result<Program, CompileError> {
        let failed = |issues| CompileError::new(text, issues);
        let bindings = self.extension == Some(Extension::Bindings);
        let mut root = parser::parse(text, bindings).map_err(|issue| failed(vec![issue]))?;
        check::check(&mut root, &self.variables, self.extension == Some(Extension::Mutation)).map_err(failed)?;
        Ok(Program { root })
    }
}
