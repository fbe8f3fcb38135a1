//! Streams the health of all units to the kubelet, which shows it in the status of their pods (KEP-4680).

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cri_api::dra_health::dra_resource_health_server::DraResourceHealth;
use cri_api::dra_health::{self as api, HealthStatus};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tonic::{Request, Response, Status};

use crate::Context;
use crate::manager::ViewReceiver;
use crate::view::{Unit, View};

/// The kubelet forgets a report after 30 seconds, and before 1.35 it cannot be asked to keep one longer.
const RESEND_INTERVAL: Duration = Duration::from_secs(20);

pub struct Health(pub Arc<Context>);

/// Describes all units, also allocated ones whose device has been removed. `now` is in Unix seconds.
fn report(view: &View, pool: &str, now: i64) -> api::NodeWatchResourcesResponse {
    let describe = |unit: Unit<'_>| api::DeviceHealth {
        device: Some(api::DeviceIdentifier { pool_name: pool.to_owned(), device_name: unit.name.to_owned() }),
        health: if unit.device().problem.is_none() { HealthStatus::Healthy } else { HealthStatus::Unhealthy }.into(),
        last_updated_time: now,
        health_check_timeout_seconds: 0,
        message: unit.device().problem.as_ref().map(|problem| problem.reason.clone()).unwrap_or_default(),
    };
    api::NodeWatchResourcesResponse { devices: view.units().map(describe).collect() }
}

#[tonic::async_trait]
impl DraResourceHealth for Health {
    type NodeWatchResourcesStream = BoxStream<'static, Result<api::NodeWatchResourcesResponse, Status>>;

    async fn node_watch_resources(
        &self,
        _: Request<api::NodeWatchResourcesRequest>,
    ) -> Result<Response<Self::NodeWatchResourcesStream>, Status> {
        let mut views = self.0.manager.subscribe();
        let pool = self.0.flags.node_name.clone();
        let first = stream::iter([views.latest()]);
        let later = stream::unfold(views, |mut views: ViewReceiver| async move {
            let _ = tokio::time::timeout(RESEND_INTERVAL, views.changed()).await;
            Some((views.latest(), views))
        });
        let reports = first.chain(later).map(move |view| {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            report(&view, &pool, i64::try_from(now).unwrap_or_default())
        });
        Ok(Response::new(reports.map(Ok).boxed()))
    }
}

#[cfg(test)]
mod tests {
    use device_api::Settings;

    use super::*;
    use crate::testing::{claim, found, gpu, unhealthy, view_of};

    #[test]
    fn ill_and_removed_devices_are_unhealthy() {
        let settings = Settings::default();
        let before = view_of(&settings, &[gpu(1), gpu(3)], &[("gpu-1", claim("a")), ("gpu-3", claim("b"))]);
        let view = View::new(&found(&settings, &[gpu(1), unhealthy(gpu(2))]), before.ledger);
        let describe = |d: &api::DeviceHealth| format!("{} {:?}", d.device.as_ref().unwrap().device_name, d.health());
        let reported: Vec<String> = report(&view, "node", 0).devices.iter().map(describe).collect();
        assert_eq!(reported, ["gpu-1 Healthy", "gpu-2 Unhealthy", "gpu-3 Unhealthy"]);
    }
}
