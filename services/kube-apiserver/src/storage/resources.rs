//! The server's resource registry. Storage owns it, because a watch cache must stop when its resource is removed.

use super::Storage;
use api_resources::errors::ApiError;
use api_resources::registry::{Registry, RegistryError};
use api_resources::resource::{GroupVersionResource, Resource};
use arc_swap::Guard;
use std::sync::Arc;

impl Storage {
    /// Returns a snapshot of the served resources without locking. Clone the `Arc` to keep it across an await.
    pub fn registry(&self) -> Guard<Arc<Registry>> {
        self.0.registry.load()
    }

    /// Looks up a built-in resource. These are never removed, so the server's own code can borrow them.
    pub fn builtin(&self, group: &str, version: &str, plural: &str) -> Option<&Resource> {
        self.0.builtin.lookup(group, version, plural).map(Arc::as_ref)
    }

    /// Looks up version v1 of a built-in resource, whose absence is an internal error.
    pub fn require(&self, group: &str, plural: &str) -> Result<&Resource, ApiError> {
        self.builtin(group, "v1", plural)
            .ok_or_else(|| ApiError::internal(format!("the resource table has no {plural}")))
    }
}

#[cfg_attr(not(test), expect(dead_code, reason = "CustomResourceDefinitions are not served yet"))]
impl Storage {
    /// Starts serving a resource. Its watch cache starts on first use.
    pub fn register(&self, resource: Resource) -> Result<(), RegistryError> {
        let _caches = self.0.caches.lock();
        self.0.registry.store(Arc::new(self.registry().with(resource)?));
        Ok(())
    }

    /// Stops serving a resource and ends its watches. Its objects stay in the store.
    pub fn unregister(&self, gvr: &GroupVersionResource) -> Result<(), RegistryError> {
        let mut caches = self.0.caches.lock();
        self.0.registry.store(Arc::new(self.registry().without(gvr)?));
        if let Some(cacher) = caches.remove(gvr) {
            cacher.stop();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::storage::Store;
    use crate::storage::encryption::Encryption;
    use api_resources::strategy::Strategy;
    use clap::Parser;

    fn unreachable_storage() -> Storage {
        let args = "kube-apiserver --etcd-servers=http://127.0.0.1:1 --tls-cert-file=c --tls-private-key-file=k \
                    --client-ca-file=a --service-account-key-file=p --service-account-signing-key-file=s";
        let config = Config::try_parse_from(args.split(' ')).expect("valid flags");
        Storage::new(Store::connect(&config).expect("connects lazily"), Encryption::new(&config).expect("no file"), 60)
    }

    #[tokio::test]
    async fn removing_a_kind_ends_its_watches_and_frees_it() {
        let storage = unreachable_storage();
        let lookup = || storage.registry().lookup("example.com", "v1", "widgets").cloned();
        storage.register(Resource::new("example.com", "v1", "widgets", "Widget", &Strategy::BASE)).expect("new");
        let widgets = lookup().expect("served");
        let cacher = storage.cache(&widgets);
        assert!(Arc::ptr_eq(&cacher, &storage.cache(&widgets)));
        let (mut watch, position) = (cacher.subscribe(), cacher.end_cursor());
        tokio::task::yield_now().await;
        assert!(cacher.events(position, 1).is_ok());

        storage.unregister(&widgets.gvr).expect("registered");
        assert!(lookup().is_none());
        watch.changed().await.expect("watchers are woken");
        assert!(cacher.events(position, 1).is_err(), "the watch has expired");

        storage.cache(&widgets);
        assert!(storage.0.caches.lock().is_empty(), "a late request must not restart the cache");
        let weak = Arc::downgrade(&widgets);
        drop((widgets, cacher));
        assert!(weak.upgrade().is_none(), "the resource is freed");
    }
}
