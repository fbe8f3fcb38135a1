//! The informers of the controller, looked up by the Rust type of their objects.

use std::any::{Any, TypeId};
use std::collections::HashMap;

use controller::Informer;

use super::kinds::Cached;

/// A kind usually has one informer. It has several if the controller watches a few of its objects by name.
#[derive(Default)]
pub struct Caches {
    /// The value for the type `T` is a `Vec<Informer<T>>`.
    by_type: HashMap<TypeId, Box<dyn Any + Send + Sync>>,
}

impl Caches {
    pub fn add<T: Cached>(&mut self, informer: Informer<T>) {
        let mut informers = self.informers::<T>().to_vec();
        informers.push(informer);
        self.by_type.insert(TypeId::of::<T>(), Box::new(informers));
    }

    pub fn informers<T: Cached>(&self) -> &[Informer<T>] {
        let Some(informers) = self.by_type.get(&TypeId::of::<T>()) else { return &[] };
        informers.downcast_ref::<Vec<Informer<T>>>().map(Vec::as_slice).unwrap_or_default()
    }
}
