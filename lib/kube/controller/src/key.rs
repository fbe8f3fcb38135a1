//! The usual keys of a work queue: the name of one object, or the whole state at once.

use std::fmt::{self, Display};
use std::hash::Hash;

use api_types::Meta;

/// What a work queue can hold. The text of a key appears in logs, and the part before the first slash is its namespace.
/// The queue shares the workers fairly between namespaces.
pub trait Key: Clone + Eq + Hash + Display + Send + Sync + 'static {}

impl<K: Clone + Eq + Hash + Display + Send + Sync + 'static> Key for K {}

/// The namespace and name of an object, like the `Request` of controller-runtime.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectRef {
    /// Empty for cluster-scoped objects.
    pub namespace: String,
    pub name: String,
}

impl ObjectRef {
    pub fn new(namespace: &str, name: &str) -> Self {
        ObjectRef { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub fn of(object: &impl Meta) -> Self {
        ObjectRef::new(object.namespace(), object.name())
    }
}

impl Display for ObjectRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace.is_empty() { f.write_str(&self.name) } else { write!(f, "{}/{}", self.namespace, self.name) }
    }
}

/// The only key of a controller that looks at all its objects in each pass. See [`crate::Controller::singleton`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct All;

impl Display for All {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("all")
    }
}
