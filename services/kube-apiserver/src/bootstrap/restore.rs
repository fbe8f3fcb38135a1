//! Recreates the `kubernetes` and `kube-dns` Services if they are deleted while the server runs.

use daemon::backoff::Backoff;

use super::{Writer, dns_service, kubernetes_service};
use crate::state::Shared;
use api_resources::errors::ApiError;
use api_resources::resource::Resource;

/// Reconciles on every change to Services or their endpoints, until shutdown.
pub async fn run(state: Shared) {
    let rows = [("", "services"), ("", "endpoints"), ("discovery.k8s.io", "endpointslices")];
    let [Some(services), Some(endpoints), Some(slices)] =
        rows.map(|(group, plural)| state.resource(group, "v1", plural))
    else {
        return;
    };
    let rows = [services, endpoints, slices];
    let [mut one, mut two, mut three] = rows.map(|res| state.storage.cache(res).subscribe());
    for res in rows {
        state.storage.cache(res).synced().await;
    }
    let mut backoff = Backoff::default();
    let mut last_error = String::new();
    loop {
        let outcome = restore(&state, rows).await;
        let mut retry = None;
        match outcome {
            Ok(()) => backoff.reset(),
            Err(error) => {
                let text = error.to_string();
                if last_error != text {
                    tracing::warn!(%error, "failed to restore the default Services");
                    last_error = text;
                }
                // 422 means that another Service holds the address. Its deletion wakes this loop, so no timer is
                // needed.
                retry = (error.code() != 422).then(|| backoff.next_delay());
            }
        }
        tokio::select! {
            () = state.shutdown.wait() => return,
            _ = one.changed() => {}
            _ = two.changed() => {}
            _ = three.changed() => {}
            () = async { match retry { Some(delay) => tokio::time::sleep(delay).await, None => std::future::pending().await } } => {}
        }
    }
}

async fn restore(state: &Shared, rows: [&Resource; 3]) -> Result<(), ApiError> {
    let found = |res, namespace, name| state.storage.cached_get(res, namespace, name);
    // Without an address that pods can reach there is only the Service.
    let kinds = if kubernetes_service::address(&state.config).is_some() { &rows[..] } else { &rows[..1] };
    if kinds.iter().any(|res| found(res, "default", kubernetes_service::NAME).is_none()) {
        kubernetes_service::reconcile(&Writer::new(state)).await?;
    }
    let dns = found(rows[0], dns_service::NAMESPACE, dns_service::NAME);
    if !dns.is_some_and(|service| dns_service::is_reconciled(&service.object())) {
        dns_service::reconcile(&Writer::new(state)).await?;
    }
    Ok(())
}
