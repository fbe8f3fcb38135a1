//! A step of the scenario `gateway`: the ownership of host names and the budget of a namespace, as far as they need
//! the API server. The rules themselves are tested in `services/gateway`.

use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::gateway_annotations::ask;
use crate::context::Context;
use crate::scenarios::config::apply::contains;

pub fn run(context: &Context) -> Result<()> {
    let address = crate::scenarios::network::load_balancer::address(context, "gateway-ingress -n kube-system")?;
    let gateway = SocketAddr::new(address.parse()?, 80);
    context.kubectl("create namespace owner")?;
    context.kubectl("create namespace guest")?;
    ownership(context, gateway)?;
    budget(context)?;
    served_by(context, gateway, "/", "owner")?;
    context.kubectl("delete namespace owner guest --wait=false").map(drop)
}

/// Makes an Ingress that redirects to the name of its namespace, and so needs no pod.
fn ingress(namespace: &str, name: &str, host: &str, paths: &[&str]) -> Value {
    let backend = json!({"service": {"name": "none", "port": {"number": 80}}});
    let paths: Value =
        paths.iter().map(|path| json!({"path": path, "pathType": "Prefix", "backend": backend})).collect();
    let annotations = json!({"nginx.ingress.kubernetes.io/temporal-redirect": format!("http://{namespace}/")});
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": name, "namespace": namespace, "annotations": annotations},
        "spec": {"ingressClassName": "corten", "rules": [{"host": host, "http": {"paths": paths}}]}})
}

fn served_by(context: &Context, gateway: SocketAddr, path: &str, namespace: &str) -> Result<()> {
    let check = || contains(&ask(context, gateway, "owned", path, "")?, &format!("302 http://{namespace}/"));
    context.eventually(&format!("{path} from the {namespace}"), check).map(drop)
}

fn told(context: &Context, name: &str, text: &str) -> Result<()> {
    let words = format!("get events -n guest --field-selector involvedObject.name={name}");
    context.eventually(text, || contains(&context.kubectl(&words)?, text)).map(drop)
}

fn ownership(context: &Context, gateway: SocketAddr) -> Result<()> {
    let mut dormant = ingress("guest", "dormant", "owned.example", &["/dormant"]);
    dormant["spec"]["ingressClassName"] = "other".into();
    let mut edited = ingress("guest", "edited", "owned.example", &["/login"]);
    edited["metadata"]["annotations"]["corten.dev/hosts-claimed"] = "2000-01-01T00:00:00Z".into();
    for object in [
        ingress("guest", "edited", "guest.example", &["/"]),
        dormant,
        ingress("owner", "site", "owned.example", &["/"]),
        edited,
        ingress("guest", "dormant", "owned.example", &["/dormant"]),
    ] {
        context.apply(&object.to_string())?;
    }
    for name in ["edited", "dormant"] {
        told(context, name, "owned.example belongs to the namespace \"owner\"")?;
    }
    served_by(context, gateway, "/login", "owner")?;
    let file = context.cluster.folder.join("claims.yaml").display().to_string();
    std::fs::write(&file, context.kubectl("get ingresses,namespaces -A -o yaml")?)?;
    let refusal = context.cortenctl(&["check-ingress", &file]).err().context("a contested host has passed")?;
    contains(&format!("{refusal:#}"), "must be shared")?;
    context.cortenctl(&["check-ingress", "--no-host-ownership", &file])?;
    for (change, namespace) in [
        ("ingress site -n owner corten.dev/share-hosts-with=guest", "guest"),
        ("ingress site -n owner corten.dev/share-hosts-with-", "owner"),
        ("namespace guest corten.dev/allowed-hosts=owned.example", "guest"),
    ] {
        context.kubectl(&format!("annotate {change}"))?;
        served_by(context, gateway, "/login", namespace)?;
    }
    Ok(())
}

fn budget(context: &Context) -> Result<()> {
    let large = |name, paths| context.apply(&ingress("guest", name, "large.example", &vec!["/"; paths]).to_string());
    let file = context.cluster.folder.join("padding").display().to_string();
    std::fs::write(&file, "#".repeat(500_000))?;
    let mut secured = ingress("guest", "certified", "guest.example", &["/"]);
    secured["spec"]["tls"] = json!([{"secretName": "first"}, {"secretName": "second"}]);
    for name in ["first", "second"] {
        let content = format!("--type=kubernetes.io/tls --from-file=tls.crt={file} --from-literal=tls.key=none");
        context.kubectl(&format!("create secret generic {name} -n guest {content}"))?;
    }
    context.apply(&secured.to_string())?;
    large("large", 700)?;
    context.kubectl("label namespace guest corten.dev/budget-factor=0.03")?;
    told(context, "large", "Ingress objects of this namespace exceed its budget")?;
    told(context, "certified", "Secrets and ConfigMaps of this namespace exceed its budget")?;
    let refusal = large("more", 1).err().context("an Ingress beyond the budget was admitted")?;
    contains(&format!("{refusal:#}"), "corten.dev/budget-factor")?;
    large("large", 600).context("shrinking an Ingress").map(drop)
}
