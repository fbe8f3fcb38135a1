//! Compiled expressions.

use crate::ast::{Expr, Node};
use crate::cost::{self, Bounds};
use crate::types::{Decl, Type};

/// A compiled and type-checked expression, which an [`Activation`](crate::Activation) runs.
#[derive(Debug)]
pub struct Program {
    pub(crate) root: Expr,
}

impl Program {
    /// Returns the type of the result.
    pub fn result(&self) -> &Type {
        &self.root.of
    }

    /// Returns whether the expression reads a variable of its environment.
    pub fn references(&self, variable: &str) -> bool {
        fn reads(expr: &Expr, variable: &str) -> bool {
            matches!(&expr.node, Node::Name(name) if name == variable)
                || expr.node.children().into_iter().any(|part| reads(part, variable))
        }
        reads(&self.root, variable)
    }

    /// Estimates the cost of a run as upstream does. `root` bounds the sizes of every variable: `self` and `oldSelf`.
    pub fn estimate(&self, root: &Decl) -> Bounds {
        cost::estimate(&self.root, root)
    }
}
