//! The server's resource registry. Storage owns it, because a watch cache must stop when its resource is removed.

use super::Storage;
use api_resources::errors::ApiError;
use api_resources::registry::Registry;
use api_resources::resource::Resource;
use arc_swap::Guard;
use daemon::task;
use std::sync::Arc;
use tokio::sync::watch;

impl Storage {
    /// Returns a snapshot of the served resources without locking. Clone the `Arc` to keep it across an await.
    pub fn registry(&self) -> Guard<Arc<Registry>> {
        self.0.registry.load()
    }

    /// Looks up a built-in resource. These are never removed, so the server's own code can borrow them.
    pub fn builtin(&self, group: &str, version: &str, plural: &str) -> Option<&Resource> {
        self.0.builtin.lookup(group, version, plural).map(Arc::as_ref)
    }

    /// Returns the resources that are served from the start.
    pub fn builtin_registry(&self) -> &Registry {
        &self.0.builtin
    }

    /// Looks up version v1 of a built-in resource, whose absence is an internal error.
    pub fn require(&self, group: &str, plural: &str) -> Result<&Resource, ApiError> {
        self.builtin(group, "v1", plural)
            .ok_or_else(|| ApiError::internal(format!("the resource table has no {plural}")))
    }

    /// Returns a receiver that changes after each replacement of the [registry](Self::registry).
    pub fn registry_changes(&self) -> watch::Receiver<()> {
        self.0.registry_changes.subscribe()
    }

    /// Replaces all custom resources at once. Watches end unless their resource is still the very same `Arc`.
    pub fn serve_custom(&self, custom: Vec<Arc<Resource>>) {
        let registry = Arc::new(self.registry().with_custom(custom));
        let mut caches = self.0.caches.lock();
        self.0.registry.store(registry.clone());
        caches.retain(|_, cacher| {
            let res = cacher.resource();
            let current = registry.lookup(res.group(), res.version(), res.plural());
            let kept = res.custom.is_none() || current.is_some_and(|current| Arc::ptr_eq(current, res));
            if !kept {
                tokio::spawn(task::isolated(cacher.clone().retire()));
            }
            kept
        });
        self.0.registry_changes.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::storage::Store;
    use crate::storage::encryption::Encryption;
    use crate::storage::scope::Scope;
    use api_resources::custom::Definition;
    use api_resources::registry::custom_resources;
    use clap::Parser;

    fn unreachable_storage() -> Storage {
        let args = "kube-apiserver --etcd-servers=http://127.0.0.1:1 --tls-cert-file=c --tls-private-key-file=k \
                    --client-ca-file=a --service-account-key-file=p --service-account-signing-key-file=s";
        let config = Config::try_parse_from(args.split(' ')).expect("valid flags");
        Storage::new(
            Store::connect(&config).expect("connects lazily"),
            Encryption::new(&config).expect("no file"),
            60,
            Registry::builtin(),
        )
    }

    #[tokio::test]
    async fn removing_a_kind_ends_its_watches_and_frees_it() {
        let storage = unreachable_storage();
        let lookup = || storage.registry().lookup("example.com", "v1", "widgets").cloned();
        let crd = serde_json::json!({"spec": {"group": "example.com", "versions": [{"name": "v1", "served": true}]},
            "status": {"acceptedNames": {"plural": "widgets", "kind": "Widget"}}});
        storage.serve_custom(custom_resources(&Arc::new(Definition::new(&crd, crd.to_string().into(), None))));
        let widgets = lookup().expect("served");
        let cacher = storage.cache(&widgets);
        assert!(Arc::ptr_eq(&cacher, &storage.cache(&widgets)));
        let mut watch = cacher.subscribe_to(Scope::All);
        let position = cacher.end_cursor();
        tokio::task::yield_now().await;
        assert!(cacher.events(&Scope::All, position, 1).is_ok());

        storage.serve_custom(Vec::new());
        assert!(lookup().is_none());
        watch.changed.wait_for(|()| cacher.has_ended()).await.expect("watchers are woken");
        assert!(cacher.events(&Scope::All, position, 1).is_ok(), "watchers get what they have not read");

        storage.cache(&widgets);
        assert!(storage.0.caches.lock().is_empty(), "a late request must not restart the cache");
        let weak = Arc::downgrade(&widgets);
        drop((widgets, cacher, watch));
        assert!(weak.upgrade().is_none(), "the resource is freed");
    }
}
