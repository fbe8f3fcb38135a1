//! Validation errors with their locations.

use std::fmt;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The name of the file or patch that holds the field.
    pub file: String,
    /// The 1-based line number; 0 if unknown.
    pub line: u32,
    /// Path of the field, as in `machine.network.interfaces[0].dhcp`; empty for the whole document.
    pub path: String,
    /// The error message, usually quoting the value.
    pub message: String,
}

impl Problem {
    pub(crate) fn new(file: &str, line: Option<usize>, path: String, message: String) -> Self {
        let line = line.and_then(|line| u32::try_from(line).ok()).unwrap_or(0);
        Self { file: file.to_owned(), line, path, message }
    }
}

/// All validation errors of a document; never empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problems {
    /// Sorted by file and line number.
    pub list: Vec<Problem>,
}

impl Problems {
    /// Creates a single error that concerns no particular field.
    pub(crate) fn of_file(file: &str, line: Option<usize>, message: String) -> Self {
        Self { list: vec![Problem::new(file, line, String::new(), message)] }
    }
}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, problem) in self.list.iter().enumerate() {
            if i > 0 {
                f.write_str("\n")?;
            }
            f.write_str(&problem.file)?;
            if problem.line > 0 {
                write!(f, ":{}", problem.line)?;
            }
            if !problem.path.is_empty() {
                write!(f, ": {}", problem.path)?;
            }
            write!(f, ": {}", problem.message)?;
        }
        Ok(())
    }
}

impl std::error::Error for Problems {}
