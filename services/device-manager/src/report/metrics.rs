//! Health, use and sensors of the devices, for Prometheus.

use std::sync::Arc;

use daemon::metrics::{Family, Page};
use device_api::DeviceStatus;

use crate::Context;

/// A gauge, and its value if a device has one.
type Gauge = (Family, fn(&DeviceStatus) -> Option<f64>);

const GAUGES: &[Gauge] = &[
    (
        Family::gauge(
            "corten_device_healthy",
            "1 if the device is offered to pods and works, 0 if it has a problem or is withheld.",
        ),
        |d| {
            // It is no fault that a class also selects a device which the machine uses or has divided.
            let is_spare = d.device.used_by_machine.is_none() && d.device.unavailable.is_none();
            let has_problem = d.device.problem.is_some() || (d.withheld.is_some() && is_spare);
            (d.replicas > 0 || has_problem).then(|| f64::from(!has_problem))
        },
    ),
    (Family::gauge("corten_device_allocations", "Current allocations of a device that is offered to pods."), |d| {
        (d.replicas > 0).then_some(d.allocations.len() as f64)
    }),
    (Family::gauge("corten_device_temperature_celsius", "Temperature of the device."), |d| d.sensors.celsius),
    (Family::gauge("corten_device_power_watts", "Power that the device draws."), |d| d.sensors.watts),
    (Family::gauge("corten_device_utilization_ratio", "Fraction of time in which the device is busy."), |d| {
        d.sensors.utilization
    }),
    (Family::gauge("corten_device_memory_used_bytes", "Memory of the device that is in use."), |d| {
        d.sensors.used_bytes.map(|n| n as f64)
    }),
];

pub async fn serve(context: Arc<Context>) {
    let address = context.flags.metrics_bind_address;
    // A sensor can take long to read.
    daemon::http::serve_blocking_metrics(address, move || page(&super::statuses(&context))).await;
}

fn page(devices: &[DeviceStatus]) -> String {
    let mut page = Page::default();
    for &(family, read) in GAUGES {
        let name = page.family(family);
        for status in devices {
            let Some(value) = read(status) else { continue };
            let class = status.device_class.as_deref().unwrap_or_default();
            let labels = [("class", class), ("device", &status.device.name), ("kind", status.device.kind.as_str())];
            page.sample(name, &labels, value);
        }
    }
    controller::metrics::write(&mut page);
    client::metrics::finish(page)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_withheld_device_is_not_healthy() {
        for (fields, expected) in [
            (json!({"replicas": 1}), Some("1")),
            (json!({"problem": {"reason": "no driver", "remedy": ""}}), Some("0")),
            (json!({"withheld": "more than one device class selects it"}), Some("0")),
            (json!({"withheld": "it is in use", "usedByMachine": "eth0 has an address"}), None),
            (json!({"withheld": "it is divided", "unavailable": "it is divided"}), None),
            (json!({}), None),
        ] {
            let text = page(&[serde_json::from_value(fields.clone()).unwrap()]);
            let sample = text.lines().find(|line| line.starts_with("corten_device_healthy{"));
            assert_eq!(sample.and_then(|line| line.rsplit(' ').next()), expected, "{fields}");
        }
    }
}
