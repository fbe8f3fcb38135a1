//! `cortenctl health` in a cluster that outgrows its limits, and the documents' recipes for that. These steps spoil
//! their cluster, so they end the scenario `pod_subnets`.

use anyhow::{Result, ensure};
use qemu::kubectl::cortenctl;
use serde_json::{Value, json};

use super::documents::follow_recipe;
use super::health;
use crate::context::Context;

/// The smallest that a cluster can have.
pub const SERVICE_SUBNET: &str = "10.96.0.0/24";

/// Takes a cluster of two machines with [`SERVICE_SUBNET`], in which nothing is scarce.
pub fn outgrow(pair: &Context) -> Result<()> {
    println!("  running out of Service addresses");
    let service = json!({"apiVersion": "v1", "kind": "Service", "spec": {"ports": [{"port": 80}]}});
    create(pair, "filler", std::iter::repeat_n(service, 205))?;
    health::expect(pair, "capacity", "Warning", "of 256 IPv4 Service addresses are used: create another ServiceCIDR")?;
    follow_recipe(pair, "cluster/sizing.md", "ServiceCIDR")?;
    health::expect(pair, "capacity", "OK", "are used")?;

    println!("  200 machines that do not answer");
    add_dead_workers(pair, 200)?;
    pair.eventually("a summary", || is_summarised(pair))?;

    println!("  raising the store's quota");
    follow_recipe(pair, "cluster/sizing.md", "quota-backend-bytes")?;
    health::expect(pair, "store", "OK", "of its quota of 12288 MiB")
}

/// Creates Nodes from `dead-1` on, and returns their addresses. Those are on loopback, so no call leaves this host.
pub fn add_dead_workers(context: &Context, count: u8) -> Result<Vec<String>> {
    let addresses: Vec<String> = (1..=count).map(|number| format!("127.49.0.{number}")).collect();
    let node = |address: &String| {
        let status = json!({"addresses": [{"type": "InternalIP", "address": address}]});
        json!({"apiVersion": "v1", "kind": "Node", "status": status})
    };
    create(context, "dead", addresses.iter().map(node))?;
    Ok(addresses)
}

fn create(context: &Context, prefix: &str, objects: impl Iterator<Item = Value>) -> Result<()> {
    let named = |(mut object, number): (Value, u32)| {
        object["metadata"] = json!({"name": format!("{prefix}-{number}")});
        object
    };
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects.zip(1..).map(named).collect::<Value>()});
    context.kubectl_with_stdin(&["create", "--validate=false", "-f", "-"], &list.to_string()).map(drop)
}

fn is_summarised(pair: &Context) -> Result<()> {
    // Without -e, the machines would be the two that the context lists.
    let endpoint = pair.node().machine_endpoint();
    let health = |format: &str| {
        cortenctl(&pair.cluster, &pair.artifacts.cortenctl()).args(["-e", &endpoint, "health", "-o", format]).output()
    };
    let said = health("table")?;
    let (table, error) = (String::from_utf8(said.stdout)?, String::from_utf8(said.stderr)?);
    ensure!(!said.status.success() && error.contains("no answer from 200 of 202 machines"), "{error}");
    for row in [["machine-api", "Failed", "200"], ["certificates", "OK", "2"], ["capacity", "Warning", "1"]] {
        ensure!(table.lines().any(|line| line.split_whitespace().take(3).eq(row)), "no row {row:?}:\n{table}");
    }
    ensure!(table.lines().count() < 40 && !error.contains("127.49."), "the machines are listed:\n{table}{error}");
    let rows: Vec<Value> = serde_json::from_slice(&health("json")?.stdout)?;
    let silent = rows.iter().filter(|row| row["check"] == "machine-api").count();
    ensure!(silent == 200, "-o json names {silent} machines without an answer");
    Ok(())
}
