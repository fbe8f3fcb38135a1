//! Service IP ranges and manually managed endpoints.

use anyhow::{Result, ensure};
use client::Resource;
use client::resource::{ENDPOINTS, ENDPOINTSLICES, SERVICES};
use serde_json::{Value, json};

use super::{SOON, Stage};
use crate::control::bad_input::within;

const RANGES: Resource<'static> = Resource::new("networking.k8s.io", "v1", "servicecidrs", "ServiceCIDR", false);

/// Waits until the Service's slices have exactly these addresses.
async fn addresses(stage: &Stage, expected: &[&str]) -> Result<()> {
    within(SOON, &format!("slices with {expected:?}"), async || {
        let slices = stage.list(ENDPOINTSLICES).await?;
        let all = slices.iter().flat_map(|slice| slice["endpoints"].as_array().into_iter().flatten());
        let found: Vec<&Value> = all.map(|endpoint| &endpoint["addresses"][0]).collect();
        ensure!(found == expected, "{found:?}");
        Ok(())
    })
    .await
}

pub(super) async fn mirrored_endpoints(stage: &Stage) -> Result<()> {
    let of = |address: &str| json!([{"addresses": [{"ip": address}], "ports": [{"port": 5432}]}]);
    // Created before the Service; they must not be mistaken for leftovers of an earlier one.
    stage.make(ENDPOINTS, json!({"metadata": {"name": "db"}, "subsets": of("192.0.2.7")})).await?;
    stage.make(SERVICES, json!({"metadata": {"name": "db"}, "spec": {"ports": [{"port": 5432}]}})).await?;
    addresses(stage, &["192.0.2.7"]).await?;
    stage.merge(ENDPOINTS, "db", json!({"subsets": of("192.0.2.8")})).await?;
    addresses(stage, &["192.0.2.8"]).await?;
    stage.delete(SERVICES, "db", "Background").await?;
    stage.until_gone(ENDPOINTS, "db").await?;
    addresses(stage, &[]).await
}

/// A ServiceCIDR stays while an address is in use that no other range covers.
pub(super) async fn address_ranges(stage: &Stage) -> Result<()> {
    stage.make(RANGES, json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["10.77.0.0/24"]}})).await?;
    stage.condition(RANGES, "more", ["Ready", "True", ""]).await?;
    let spec = json!({"clusterIP": "10.77.0.5", "ports": [{"port": 80}]});
    within(SOON, "a Service with an address of the new range", async || {
        stage.make(SERVICES, json!({"metadata": {"name": "web"}, "spec": spec})).await
    })
    .await?;
    stage.delete(RANGES, "more", "Background").await?;
    stage.condition(RANGES, "more", ["Ready", "False", "Terminating"]).await?;
    stage.delete(SERVICES, "web", "Background").await?;
    stage.until_gone(RANGES, "more").await
}
