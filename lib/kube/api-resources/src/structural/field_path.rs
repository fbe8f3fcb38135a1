//! The JSON paths of rules and selectable fields: `.name` and `['name']`, through objects and maps only.

use super::node::Node;
use super::path::Path;

#[derive(Debug, thiserror::Error)]
pub enum FieldPathError {
    #[error("array notation is not allowed")]
    Brackets,
    #[error("unexpected end of JSON path")]
    End,
    #[error("expected [ or . but got: {0}")]
    Separator(String),
    #[error("expected a single quoted string in brackets")]
    Quoting,
    #[error("does not refer to a valid field")]
    Unknown,
}

/// Follows a path, and returns it in the notation of field errors with the schema that it leads to.
pub fn resolve<'a>(mut node: &'a Node, text: &str, brackets: bool) -> Result<(String, &'a Node), FieldPathError> {
    let mut path = String::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (name, after) = match rest.split_at_checked(1) {
            Some((".", "")) => return Err(FieldPathError::End),
            Some((".", after)) => (word(after).to_owned(), &after[word(after).len()..]),
            Some(("[", after)) if brackets => quoted(after).ok_or(FieldPathError::Quoting)?,
            Some(("[", _)) => return Err(FieldPathError::Brackets),
            _ => return Err(FieldPathError::Separator(word(rest).to_owned())),
        };
        let parent = Path::Root(&path);
        let (child, step) = node.step(&parent, &name).ok_or(FieldPathError::Unknown)?;
        (node, path, rest) = (child, step.to_string(), after);
    }
    Ok((path, node))
}

fn word(text: &str) -> &str {
    text.split(['.', '[', ']']).next().unwrap_or_default()
}

/// Reads `'name']`, and returns the name with the remaining text.
fn quoted(text: &str) -> Option<(String, &str)> {
    let mut name = String::new();
    let mut chars = text.strip_prefix('\'')?.chars();
    loop {
        name.push(match chars.next()? {
            '\'' => return Some((name, chars.as_str().strip_prefix(']')?)),
            '\\' => "\x07\x08\x0c\n\r\t\x0b'\\".chars().nth("abfnrtv'\\".find(chars.next()?)?)?,
            other => other,
        });
    }
}
