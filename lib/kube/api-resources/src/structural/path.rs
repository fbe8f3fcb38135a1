//! The location of a value. Steps are on the stack, so a valid object causes no allocation.

use std::fmt;

/// Characters of a name that are shown. The client chooses the keys of maps, and every error below one repeats it.
const NAME_MAX: usize = 1024;

/// A step with a reference to its parent.
#[derive(Clone, Copy)]
pub enum Path<'p> {
    /// The path of the value at which the walk began, which may be empty.
    Root(&'p str),
    Field(&'p Path<'p>, &'p str),
    Key(&'p Path<'p>, &'p str),
    Index(&'p Path<'p>, usize),
}

impl Path<'_> {
    /// Returns the path for a field error, in which the empty path has a name.
    pub fn text(&self) -> String {
        if matches!(self, Path::Root("")) { "<nil>".into() } else { self.to_string() }
    }

    /// Returns the path of a field below for a field error.
    pub fn child(&self, name: &str) -> String {
        Path::Field(self, name).to_string()
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Path::Root(text) => f.write_str(text),
            Path::Field(Path::Root(""), name) => write!(f, "{name:.NAME_MAX$}"),
            Path::Field(parent, name) => write!(f, "{parent}.{name:.NAME_MAX$}"),
            Path::Key(parent, key) => write!(f, "{parent}[{key:.NAME_MAX$}]"),
            Path::Index(parent, index) => write!(f, "{parent}[{index}]"),
        }
    }
}
