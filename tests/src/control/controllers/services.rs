//! Service IP ranges and manually managed endpoints.

use anyhow::{Result, ensure};
use client::Resource;
use client::resource::{ENDPOINTS, ENDPOINTSLICES, PODS, SERVICES};
use serde_json::{Value, json};

use super::{Fixture, PROPAGATION_TIMEOUT};
use crate::control::bad_input::within;

const SERVICE_CIDRS: Resource<'static> = Resource::new("networking.k8s.io", "v1", "servicecidrs", "ServiceCIDR", false);

/// Waits until the Service's slices have exactly these addresses.
async fn wait_for_addresses(fixture: &Fixture, expected: &[&str]) -> Result<()> {
    within(PROPAGATION_TIMEOUT, &format!("slices with {expected:?}"), async || {
        let slices = fixture.list(ENDPOINTSLICES).await?;
        let all = slices.iter().flat_map(|slice| slice["endpoints"].as_array().into_iter().flatten());
        let found: Vec<&Value> = all.map(|endpoint| &endpoint["addresses"][0]).collect();
        ensure!(found == expected, "{found:?}");
        Ok(())
    })
    .await
}

pub(super) async fn mirrored_endpoints(fixture: &Fixture) -> Result<()> {
    let of = |address: &str| json!([{"addresses": [{"ip": address}], "ports": [{"port": 5432}]}]);
    // Created before the Service; they must not be mistaken for leftovers of an earlier one.
    fixture.create(ENDPOINTS, json!({"metadata": {"name": "db"}, "subsets": of("192.0.2.7")})).await?;
    fixture.create(SERVICES, json!({"metadata": {"name": "db"}, "spec": {"ports": [{"port": 5432}]}})).await?;
    wait_for_addresses(fixture, &["192.0.2.7"]).await?;
    fixture.merge(ENDPOINTS, "db", json!({"subsets": of("192.0.2.8")})).await?;
    wait_for_addresses(fixture, &["192.0.2.8"]).await?;
    fixture.delete(SERVICES, "db", "Background").await?;
    fixture.until_gone(ENDPOINTS, "db").await?;
    wait_for_addresses(fixture, &[]).await
}

/// A ServiceCIDR stays while an address is in use that no other range covers.
pub(super) async fn address_ranges(fixture: &Fixture) -> Result<()> {
    fixture.create(SERVICE_CIDRS, json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["10.77.0.0/24"]}})).await?;
    fixture.condition(SERVICE_CIDRS, "more", ["Ready", "True", ""]).await?;
    let spec = json!({"clusterIP": "10.77.0.5", "ports": [{"port": 80}]});
    within(PROPAGATION_TIMEOUT, "a Service with an address of the new range", async || {
        fixture.create(SERVICES, json!({"metadata": {"name": "web"}, "spec": spec})).await
    })
    .await?;
    fixture.delete(SERVICE_CIDRS, "more", "Background").await?;
    fixture.condition(SERVICE_CIDRS, "more", ["Ready", "False", "Terminating"]).await?;
    fixture.delete(SERVICES, "web", "Background").await?;
    fixture.until_gone(SERVICE_CIDRS, "more").await
}

/// A pod's change reaches the Services that select it, whichever of its labels they name and however many it has.
pub(super) async fn selector_shapes(fixture: &Fixture) -> Result<()> {
    let labels =
        |keys: &str| keys.split(' ').map(|key| (key.to_owned(), json!("x"))).collect::<serde_json::Map<_, _>>();
    let selectors = ["a", "f", "a b", "a f", "b d f", "a b c d e f", "a b c d z", "a z"];
    let name = |keys: &str| keys.replace(' ', "-");
    for keys in selectors {
        let spec = json!({"clusterIP": "None", "selector": labels(keys)});
        fixture.create(SERVICES, json!({"metadata": {"name": name(keys)}, "spec": spec})).await?;
        fixture.until(ENDPOINTS, &name(keys), &[]).await?;
    }
    let many: String = (0..40).map(|number| format!(" more{number}")).collect();
    for (pod, more) in [("few", ""), ("many", &many)] {
        let metadata = json!({"name": pod, "labels": labels(&format!("a b c d e f{more}"))});
        let spec = json!({"containers": [{"name": "c", "image": "example.com/c"}]});
        fixture.create(PODS, json!({"metadata": metadata, "spec": spec})).await?;
        for (lost, change) in [("z", json!({})), ("az", json!({"a": null}))] {
            fixture.merge(PODS, pod, json!({"metadata": {"labels": change}})).await?;
            for keys in selectors {
                let expected = if keys.contains(|key| lost.contains(key)) { Value::Null } else { json!(pod) };
                fixture.until(ENDPOINTS, &name(keys), &[("/subsets/0/addresses/0/targetRef/name", expected)]).await?;
            }
        }
        fixture.delete(PODS, pod, "Background").await?;
        fixture.until_gone(PODS, pod).await?;
    }
    Ok(())
}
