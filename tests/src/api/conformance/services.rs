//! Services, their endpoints, and IP addresses.

use anyhow::{Context as _, Result, ensure};
use apimachinery::meta;
use client::resource::{ENDPOINTS, ENDPOINTSLICES, PODS, SERVICES};
use client::{ListParams, Resource};
use serde_json::{Value, json};

use super::fixture::{Fixture, Watch, expect_subset};
use super::{Test, table};

pub const TESTS: &[Test] = table! {
    "[sig-network] EndpointSlice should create and delete EndpointSlices for a Service with a selector that matches no pods" => selector_creates_endpoints(),
    "[sig-network] API Server should have Endpoints and EndpointSlices pointing to API Server" => api_server_endpoints(),
    "[sig-network] EndpointSliceMirroring should mirror a custom Endpoints resource through create update and delete" => endpoint_mirroring(),
    "[sig-network] EndpointsController should create and delete Endpoints for a Service with a selector that matches no pods" => selector_creates_endpoints(),
    "[sig-network] EndpointsController should create Endpoints for Pods matching a Service" => endpoints_of_pods(),
    "[sig-network] ServiceCIDR and IPAddress API should support ServiceCIDR API operations" => service_cidrs(),
    "[sig-network] API Server should provide secure master service" => api_server_endpoints(),
    "[sig-network] Services should find a service from listing all namespaces" => api_server_endpoints(),
};

const SERVICE_CIDRS: Resource = Resource::new("networking.k8s.io", "v1", "servicecidrs", "ServiceCIDR", false);

/// Selects the slices of a Service.
fn slices_of(service: &str) -> ListParams {
    ListParams { label_selector: format!("kubernetes.io/service-name={service}"), ..ListParams::default() }
}

async fn selector_creates_endpoints(fixture: Fixture) -> Result<()> {
    let service = json!({"metadata": {"name": "empty"},
                         "spec": {"selector": {"matches": "nothing"}, "ports": [{"name": "example", "port": 80}]}});
    fixture.create(SERVICES, &service).await?;
    fixture.until(ENDPOINTS, "empty", Value::is_object).await?;
    let slices = fixture.until_listed(ENDPOINTSLICES, slices_of("empty"), |slices| !slices.is_empty()).await?;
    let managed = meta::label(&slices[0], "endpointslice.kubernetes.io/managed-by");
    ensure!(managed == Some("endpointslice-controller.k8s.io"), "{}", slices[0]);
    ensure!(slices[0]["endpoints"].as_array().is_none_or(Vec::is_empty), "{}", slices[0]);
    fixture.delete(SERVICES, "empty").await?;
    fixture.until(ENDPOINTS, "empty", Value::is_null).await?;
    fixture.until_listed(ENDPOINTSLICES, slices_of("empty"), <[Value]>::is_empty).await.map(drop)
}

/// One Service names a port that only the first pod has, the other a port of both.
async fn endpoints_of_pods(fixture: Fixture) -> Result<()> {
    let port = |name: &str, number: u16| json!({"name": name, "containerPort": number});
    for (name, ports) in [("one", vec![port("own", 3000), port("shared", 3001)]), ("two", vec![port("shared", 3001)])] {
        let container = json!({"name": "c", "image": "example.com/c:1", "ports": ports});
        let pod = json!({"metadata": {"name": name, "labels": {"app": "web"}}, "spec": {"containers": [container]}});
        fixture.create(PODS, &pod).await?;
    }
    for (name, number, expected) in [("own", 3000, &["one"][..]), ("shared", 3001, &["one", "two"])] {
        let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": name}]});
        fixture.create(SERVICES, &json!({"metadata": {"name": name}, "spec": spec})).await?;
        let has_pods = |endpoints: &Value| {
            let subset = &endpoints["subsets"][0];
            let addresses = subset["addresses"].as_array().into_iter().flatten();
            let mut pods: Vec<_> = addresses.filter_map(|address| address["targetRef"]["name"].as_str()).collect();
            pods.sort_unstable();
            pods == expected && subset["ports"][0]["port"] == number
        };
        fixture.until(ENDPOINTS, name, has_pods).await?;
    }
    Ok(())
}

async fn api_server_endpoints(fixture: Fixture) -> Result<()> {
    let client = &fixture.client;
    let default = Some("default");
    let everywhere = client.list(SERVICES, None, &ListParams::default()).await?.items;
    let is_it = |service: &Value| meta::key(service) == "default/kubernetes";
    ensure!(everywhere.iter().any(is_it), "{} Services, but not the kubernetes Service", everywhere.len());
    client.get(SERVICES, default, "kubernetes").await?;
    let endpoints = client.get(ENDPOINTS, default, "kubernetes").await?;
    let slices = client.list(ENDPOINTSLICES, default, &slices_of("kubernetes")).await?.items;
    let subset = &endpoints["subsets"][0];
    let slice = slices.first().context("no slice")?;
    ensure!(subset["addresses"][0]["ip"].is_string(), "{endpoints}");
    ensure!(subset["addresses"][0]["ip"] == slice["endpoints"][0]["addresses"][0], "{endpoints} but {slice}");
    ensure!(subset["ports"][0]["port"] == slice["ports"][0]["port"], "{endpoints} but {slice}");
    Ok(())
}

async fn endpoint_mirroring(fixture: Fixture) -> Result<()> {
    let ports = json!([{"name": "example", "port": 80, "protocol": "TCP"}]);
    fixture.create(SERVICES, &json!({"metadata": {"name": "own"}, "spec": {"ports": ports}})).await?;
    let endpoints = |ip: &str| json!({"metadata": {"name": "own"}, "subsets": [{"ports": [{"port": 80}], "addresses": [{"ip": ip}]}]});
    let shows = |ip: &'static str| {
        move |slices: &[Value]| {
            let [slice] = slices else { return false };
            slice["ports"][0]["port"] == 80 && slice["endpoints"][0]["addresses"] == json!([ip])
        }
    };
    fixture.create(ENDPOINTS, &endpoints("10.1.2.3")).await?;
    fixture.until_listed(ENDPOINTSLICES, slices_of("own"), shows("10.1.2.3")).await?;
    // No resource version, so the update is unconditional.
    fixture.client.update(ENDPOINTS, fixture.scope(), "own", &endpoints("10.2.3.4")).await?;
    fixture.until_listed(ENDPOINTSLICES, slices_of("own"), shows("10.2.3.4")).await?;
    fixture.delete(ENDPOINTS, "own").await?;
    fixture.until_listed(ENDPOINTSLICES, slices_of("own"), <[Value]>::is_empty).await.map(drop)
}

async fn service_cidrs(fixture: Fixture) -> Result<()> {
    let default = fixture.get(SERVICE_CIDRS, "kubernetes").await?;
    let status = fixture.client.get_raw(&SERVICE_CIDRS.path(None, Some("kubernetes"), Some("status"))).await?;
    expect_subset(&status, &json!({"kind": "ServiceCIDR", "metadata": {"uid": meta::uid(&default)}}))?;
    ensure!(!fixture.list(SERVICE_CIDRS, "").await?.is_empty(), "no ServiceCIDR is listed");
    let first_event = Watch::start(&fixture.client, SERVICE_CIDRS, None, "", "").await?.next().await?;
    ensure!(first_event.object["kind"] == "ServiceCIDR", "{first_event:?}");
    Ok(())
}
