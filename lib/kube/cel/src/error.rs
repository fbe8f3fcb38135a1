//! Errors of compilation and of evaluation, with cel-go's texts.

use std::fmt;

/// The number of errors that are displayed for one source text.
const ISSUES_MAX: usize = 100;
/// The length in bytes of the longest line that is quoted below an error.
const SNIPPET_MAX: usize = 16384;

/// An error at a position in the source text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issue {
    /// Byte offset in the source text.
    pub at: usize,
    pub message: String,
}

impl Issue {
    pub fn new(at: usize, message: impl Into<String>) -> Issue {
        Issue { at, message: message.into() }
    }
}

/// The errors of a source text, displayed in cel-go's format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompileError {
    text: String,
    issues: Vec<Issue>,
}

impl CompileError {
    pub(crate) fn new(text: &str, mut issues: Vec<Issue>) -> Self {
        issues.truncate(ISSUES_MAX);
        issues.sort_by_key(|issue| issue.at);
        CompileError { text: text.to_owned(), issues }
    }
}

impl std::error::Error for CompileError {}

impl fmt::Display for CompileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, issue) in self.issues.iter().enumerate() {
            let at = self.text.floor_char_boundary(issue.at);
            let start = self.text[..at].rfind('\n').map_or(0, |newline| newline + 1);
            let line = 1 + self.text[..at].matches('\n').count();
            let column = self.text[start..at].chars().count();
            let between = if i == 0 { "" } else { "\n" };
            write!(f, "{between}ERROR: <input>:{line}:{}: {}", column + 1, issue.message)?;
            let source = self.text[start..].lines().next().unwrap_or_default();
            if !self.text.is_empty() && source.len() <= SNIPPET_MAX {
                let dot = |c: char| if c.is_ascii() { '.' } else { '\u{ff0e}' };
                let dots: String = self.text[start..at].chars().map(dot).collect();
                write!(f, "\n | {}\n | {dots}^", source.replace('\t', " "))?;
            }
        }
        Ok(())
    }
}

/// An evaluation that failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RunError {
    /// The expression itself failed, for example by a missing key or a division by zero.
    #[error("{0}")]
    Failed(String),
    /// The run exceeded the cost limit of a single expression.
    #[error("operation cancelled: actual cost limit exceeded")]
    TooExpensive,
    /// The run exceeded what was left of the budget that it shares with other runs.
    #[error("validation failed due to running out of cost budget, no further validation rules will be run")]
    OutOfBudget,
    /// A value or a chain of variables is too large or too deeply nested. Upstream would run into a deadline.
    #[error("operation interrupted")]
    Interrupted,
}

impl RunError {
    pub(crate) fn failed(message: impl fmt::Display) -> Self {
        RunError::Failed(message.to_string())
    }

    pub(crate) fn no_such_overload() -> Self {
        RunError::failed("no such overload")
    }
}
