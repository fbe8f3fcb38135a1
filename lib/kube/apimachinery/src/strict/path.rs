//! The decoder's path in an object. Steps are on the stack, so valid input causes no allocation.

/// A step with a reference to its parent.
#[derive(Clone, Copy)]
pub(super) enum Path<'p> {
    Root,
    /// A field, with the name of the type that contains it.
    Field {
        parent: &'p Path<'p>,
        name: &'p str,
        owner: &'p str,
        /// The Go name of the field's own type, if there is one.
        go_type: Option<&'p str>,
    },
    /// A key of a map.
    Key {
        parent: &'p Path<'p>,
        name: &'p str,
    },
    /// An element of a list.
    Index {
        parent: &'p Path<'p>,
        index: usize,
    },
}

impl Path<'_> {
    /// Formats the path with an additional name: `spec.containers[0].image`.
    pub(super) fn with(&self, name: &str) -> String {
        let mut text = self.full();
        if !text.is_empty() {
            text.push('.');
        }
        text.push_str(name);
        text
    }

    fn full(&self) -> String {
        match self {
            Path::Root => String::new(),
            Path::Field { parent, name, .. } | Path::Key { parent, name } => parent.with(name),
            Path::Index { parent, index } => format!("{}[{index}]", parent.full()),
        }
    }

    /// Returns the Go name of the expected type, if there is one.
    pub(super) fn go_type(&self) -> Option<&str> {
        match self {
            Path::Root => None,
            Path::Field { go_type, .. } => *go_type,
            Path::Key { parent, .. } => parent.go_type()?.strip_prefix("map[string]"),
            Path::Index { parent, .. } => parent.go_type()?.strip_prefix("[]"),
        }
    }

    /// Formats the path as in type errors: the innermost type and its fields, without map keys and indexes. `None` at
    /// the root.
    pub(super) fn struct_field(&self) -> Option<String> {
        let mut owner = None;
        let mut fields = Vec::new();
        let mut at = self;
        loop {
            match at {
                Path::Root => break,
                Path::Field { parent, name, owner: of, .. } => {
                    owner = owner.or(Some(*of));
                    fields.push(*name);
                    at = parent;
                }
                Path::Key { parent, .. } | Path::Index { parent, .. } => at = parent,
            }
        }
        fields.reverse();
        Some(format!("{}.{}", owner?, fields.join(".")))
    }
}
