//! The health that a DRA driver has reported for its devices. A report that is not repeated expires. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use cri_api::dra_health::{DeviceHealth, HealthStatus};
use tokio::time::Instant;

use crate::allocation::health::{Health, Report};

/// Seconds for which a report holds unless it says otherwise, and at most.
const DEFAULT_TIMEOUT: u64 = 30;
const MAX_TIMEOUT: u64 = 365 * 24 * 3600;
/// Bytes that the API allows a message (`ResourceHealthMessageMaxLength`).
const MAX_MESSAGE: usize = 1024;

/// The pool of a device and its name there.
pub type DeviceName = (String, String);

/// Health and expiry by device.
#[derive(Debug, Default)]
pub struct Reports(BTreeMap<DeviceName, (Report, Instant)>);

impl Reports {
    pub fn health(&self, pool: &str, device: &str) -> Report {
        self.0.get(&(pool.to_owned(), device.to_owned())).map_or(Health::Unknown.into(), |(report, _)| report.clone())
    }

    pub fn next_expiry(&self) -> Option<Instant> {
        self.0.values().map(|(_, expiry)| *expiry).min()
    }

    /// Adds reports and drops expired ones. Returns the devices whose health has changed.
    pub fn update(&mut self, reports: Vec<DeviceHealth>, now: Instant) -> Vec<DeviceName> {
        let mut changed = Vec::new();
        for report in reports {
            let health = match report.health() {
                HealthStatus::Healthy => Health::Healthy,
                HealthStatus::Unhealthy => Health::Unhealthy,
                HealthStatus::Unknown => Health::Unknown,
            };
            let timeout = u64::try_from(report.health_check_timeout_seconds).ok().filter(|seconds| *seconds > 0);
            let expiry = now + Duration::from_secs(timeout.unwrap_or(DEFAULT_TIMEOUT).min(MAX_TIMEOUT));
            let Some(name) = report.device.map(|device| (device.pool_name, device.device_name)) else { continue };
            let new = Report { health, message: shortened(report.message) };
            if self.0.insert(name.clone(), (new.clone(), expiry)).is_none_or(|(old, _)| old != new) {
                changed.push(name);
            }
        }
        changed.extend(self.0.iter().filter(|(_, (_, expiry))| *expiry <= now).map(|(name, _)| name.clone()));
        self.0.retain(|_, (_, expiry)| *expiry > now);
        changed
    }

    /// Drops all reports and returns their devices.
    pub fn clear(&mut self) -> Vec<DeviceName> {
        std::mem::take(&mut self.0).into_keys().collect()
    }
}

fn shortened(message: String) -> String {
    if message.len() <= MAX_MESSAGE {
        return message;
    }
    let start = (0..=MAX_MESSAGE - "...".len()).rev().find_map(|end| message.get(..end));
    format!("{}...", start.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use cri_api::dra_health::DeviceIdentifier;

    use super::*;

    #[test]
    fn reports_hold_until_they_expire() {
        let report = |name: &str, health: HealthStatus, timeout: i64| DeviceHealth {
            device: Some(DeviceIdentifier { pool_name: "p".into(), device_name: name.into() }),
            health: health.into(),
            last_updated_time: 0,
            health_check_timeout_seconds: timeout,
            message: "é".repeat(MAX_MESSAGE),
        };
        let mut reports = Reports::default();
        let start = Instant::now();
        let good = HealthStatus::Healthy;
        let bad = HealthStatus::Unhealthy;
        for (second, sent, changed, health) in [
            (0, vec![report("a", good, 0), report("b", good, i64::MAX)], "ab", Health::Healthy),
            (20, vec![report("a", good, -1)], "", Health::Healthy),
            (49, vec![], "", Health::Healthy),
            (49, vec![report("a", bad, 5)], "a", Health::Unhealthy),
            (54, vec![], "a", Health::Unknown),
        ] {
            let found = reports.update(sent, start + Duration::from_secs(second));
            let found: String = found.into_iter().map(|(_, name)| name).collect();
            assert_eq!((found.as_str(), reports.health("p", "a").health), (changed, health), "second {second}");
        }
        assert_eq!(reports.health("p", "b"), Report { health: Health::Healthy, message: "é".repeat(510) + "..." });
    }
}
