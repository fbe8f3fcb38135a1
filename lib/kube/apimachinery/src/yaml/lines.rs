//! Line numbers of the fields in a document.

use std::collections::HashMap;

use super::compose::{Composed, Id, Node};

/// Lines, from 1, by path of the field: `resources[0].providers[1]`. The document itself has the empty path.
#[derive(Clone, Debug, Default)]
pub struct Lines(HashMap<String, usize>);

impl Lines {
    /// Aliases are not followed: their content has the line where it was written.
    pub(super) fn of(composed: &Composed<'_>) -> Self {
        let mut lines = Self::default();
        if let Some(root) = composed.root {
            lines.add(composed, String::new(), composed.lines[root], root);
        }
        lines
    }

    fn add(&mut self, composed: &Composed<'_>, path: String, line: usize, id: Id) {
        match &composed.nodes[id] {
            Node::Map(entries) => {
                for (key, value) in entries {
                    let Node::Scalar(name, _) = &composed.nodes[*key] else { continue };
                    let below = if path.is_empty() { name.to_string() } else { format!("{path}.{name}") };
                    self.add(composed, below, composed.lines[*key], *value);
                }
            }
            Node::List(items) => {
                for (index, item) in items.iter().enumerate() {
                    self.add(composed, format!("{path}[{index}]"), composed.lines[*item], *item);
                }
            }
            Node::Scalar(..) | Node::Alias(_) => {}
        }
        self.0.insert(path, line);
    }

    /// Returns the line of a field, or of its closest parent in the document.
    pub fn line(&self, path: &str) -> Option<usize> {
        let mut path = path;
        loop {
            if let Some(line) = self.0.get(path) {
                return Some(*line);
            }
            path = &path[..path.rfind(['.', '['])?];
        }
    }

    /// Adds the line to a message that begins with the path of a field.
    pub fn place(&self, message: &str) -> String {
        let path = message.split(": ").next().unwrap_or_default();
        match self.line(path) {
            Some(line) => format!("line {line}: {message}"),
            None => message.to_owned(),
        }
    }
}
