//! Runs the tables in `rules`: for each kind a valid object, and rows that each violate one rule. A row has the
//! operation (`create`, `update` or a subresource), a JSON pointer, the new value (`null` removes it), and after ` => `
//! an expected error or `ok`. A `-` for both pointer and value leaves the object unchanged.

use std::fmt::Write;
use std::path::Path;

use serde_json::Value;

use super::Strategy;
use super::{
    autoscaling, batch, certificate, config, csi, device, endpoints, event, extension, flow, misc, namespace, network,
    node, pod, quota, rbac, service, volume, workload,
};
use crate::errors::FieldError;

fn kind(name: &str) -> &'static Strategy {
    match name {
        "Pod" => &pod::POD,
        "Service" => &service::SERVICE,
        "Deployment" => &workload::DEPLOYMENT,
        "StatefulSet" => &workload::STATEFUL_SET,
        "DaemonSet" => &workload::DAEMON_SET,
        "Job" => &batch::JOB,
        "CronJob" => &batch::CRON_JOB,
        "PersistentVolume" => &volume::PERSISTENT_VOLUME,
        "PersistentVolumeClaim" => &volume::PERSISTENT_VOLUME_CLAIM,
        "StorageClass" => &volume::STORAGE_CLASS,
        "CSIDriver" => &csi::CSI_DRIVER,
        "Node" => &node::NODE,
        "Namespace" => &namespace::NAMESPACE,
        "Ingress" => &network::INGRESS,
        "NetworkPolicy" => &network::NETWORK_POLICY,
        "ServiceCIDR" => &network::SERVICE_CIDR,
        "HorizontalPodAutoscaler" => &autoscaling::AUTOSCALER_V2,
        "PodDisruptionBudget" => &misc::POD_DISRUPTION_BUDGET,
        "RoleBinding" => &rbac::ROLE_BINDING,
        "CertificateSigningRequest" => &certificate::CERTIFICATE_SIGNING_REQUEST,
        "ResourceQuota" => &quota::RESOURCE_QUOTA,
        "LimitRange" => &quota::LIMIT_RANGE,
        "Secret" => &config::SECRET,
        "ConfigMap" => &config::CONFIG_MAP,
        "FlowSchema" => &flow::FLOW_SCHEMA,
        "PriorityLevelConfiguration" => &flow::PRIORITY_LEVEL,
        "ValidatingWebhookConfiguration" => &extension::VALIDATING_WEBHOOKS,
        "EndpointSlice" => &endpoints::ENDPOINT_SLICE,
        "Endpoints" => &endpoints::ENDPOINTS,
        "Event" => &event::EVENT,
        "DeviceClass" => &device::DEVICE_CLASS,
        "DeviceTaintRule" => &device::DEVICE_TAINT_RULE,
        "ResourceClaim" => &device::RESOURCE_CLAIM,
        "ResourceClaimTemplate" => &device::RESOURCE_CLAIM_TEMPLATE,
        "ResourceSlice" => &device::RESOURCE_SLICE,
        other => panic!("no kind {other}"),
    }
}

/// Sets the value at a JSON pointer, creating missing parents.
fn put(object: &mut Value, pointer: &str, value: Value) {
    let (parent, last) = pointer.rsplit_once('/').expect("a pointer");
    let mut here = object;
    for part in parent.split('/').skip(1) {
        here = match (part.parse::<usize>(), here.is_array()) {
            (Ok(i), true) => &mut here[i],
            _ => &mut here[part.replace("~1", "/")],
        };
    }
    match (last.parse::<usize>(), here) {
        (Ok(i), Value::Array(list)) if i == list.len() => list.push(value),
        (Ok(i), Value::Array(list)) => list[i] = value,
        (_, Value::Object(map)) if value.is_null() => drop(map.remove(&last.replace("~1", "/"))),
        (_, here) => here[last.replace("~1", "/")] = value,
    }
}

/// Runs a row and describes its failure, if any.
fn run_row(kind: &Strategy, valid: &Value, row: &str) -> Option<String> {
    let (case, want) = row.split_once(" => ").expect("an arrow");
    let mut parts = case.splitn(3, ' ');
    let verb = parts.next()?;
    let pointer = parts.next()?;
    let value = parts.next()?.trim();
    let mut object = valid.clone();
    if pointer != "-" {
        put(&mut object, pointer, serde_json::from_str(value).unwrap_or_else(|e| panic!("{row}: {e}")));
    }
    let errors = match verb {
        "create" => kind.validate_create(&object),
        "update" => kind.validate_update(None, &object, valid),
        sub => kind.validate_update(Some(sub), &object, valid),
    };
    // A diff may follow the first line.
    let first = |e: &FieldError| e.to_string().lines().next().unwrap_or_default().to_owned();
    let found: Vec<String> = errors.iter().map(first).collect();
    let matches = if want == "ok" { found.is_empty() } else { found.iter().any(|e| e == want) };
    (!matches).then(|| format!("{row}\n    found {found:#?}\n"))
}

#[test]
fn validation_rule_table() {
    let folder = Path::new(env!("CARGO_WORKSPACE_DIR")).join("lib/kube/api-resources/src/strategy/rules");
    let mut rows = 0;
    let mut failures = String::new();
    for file in std::fs::read_dir(folder).expect("the tables") {
        let path = file.expect("a file").path();
        let mut of = &pod::POD;
        let mut valid = Value::Null;
        for line in std::fs::read_to_string(&path).expect("text").lines().map(str::trim) {
            if line.is_empty() {
                continue;
            }
            if let Some(name) = line.strip_prefix("# ") {
                of = kind(name);
            } else if line.starts_with('{') {
                valid = serde_json::from_str(line).unwrap_or_else(|e| panic!("{line}: {e}"));
                (of.defaults)(&mut valid);
                let errors: Vec<String> = of.validate_create(&valid).iter().map(ToString::to_string).collect();
                if !errors.is_empty() {
                    let _ = writeln!(failures, "{}: not valid: {line}\n    {errors:#?}", path.display());
                }
            } else {
                rows += 1;
                failures.extend(run_row(of, &valid, line));
            }
        }
    }
    assert!(failures.is_empty(), "{failures}");
    assert!(rows > 100, "{rows} rows");
}
