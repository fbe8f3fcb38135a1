//! Private images are pulled from a real registry with the Secrets that kubectl makes.

pub(super) mod registries;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::context::Context;
use crate::support::docker_save;
use crate::support::inspector::{self, with_inspector};
use Secret::{Config, DockerHub, Legacy, Login, Right, Wrong};
use registries::{HOSTS, Registries};

enum Secret {
    /// From `kubectl create secret docker-registry`, without a server.
    DockerHub,
    /// The same for a server, with the right or a wrong password.
    Right(&'static str),
    Wrong(&'static str),
    /// From the file of `skopeo login`.
    Login,
    /// From the text of a `config.json` or a `.dockercfg`.
    Config(&'static str),
    Legacy(&'static str),
}

/// Each pod's name, the registry of its image, and its Secrets.
const PULLED: &[(&str, &str, &[Secret])] = &[
    ("host", "private.test/", &[Right("private.test")]),
    ("url", "private.test/", &[Right("https://private.test/v2/team")]),
    ("wildcard", "private.test/", &[Right("*.test")]),
    ("hub", "", &[DockerHub]),
    ("hub-alias", "index.docker.io/", &[Right("docker.io")]),
    ("rotated", "private.test/", &[Wrong("private.test"), Right("private.test")]),
    ("login", "private.test/", &[Login]),
    ("legacy", "private.test/", &[Legacy(r#"{"private.test": {"Auth": "dXNlcjpyaWdodA"}}"#)]),
    ("token", "private.test:5000/", &[Right("private.test:5000")]),
    (
        "identity",
        "private.test:5000/",
        &[Config(r#"{"auths": {"*.test:5000": {"auth": "dTo=", "identitytoken": "right"}}}"#)],
    ),
    ("mirror", "mirrored.test/", &[Right("mirrored.test")]),
    ("machine", "machine.test/", &[]),
    ("machine-after-secret", "machine.test/", &[Wrong("machine.test")]),
    ("mirror-of-machine", "cached.test/", &[Wrong("cached.test")]),
    ("file-of-node", "file.test/", &[]),
    ("second-mirror", "chained.test/", &[]),
];
/// Pods that get no image from `private.test`, each with words of its Event.
const REFUSED: &[(&str, &str, &[Secret])] = &[
    ("other-path", "no basic auth credentials", &[Right("private.test/others")]),
    ("wrong", "401 Unauthorized", &[Wrong("private.test")]),
    ("helper", "credsStore", &[Config(r#"{"auths": {"private.test": {}}, "credsStore": "desktop"}"#)]),
];

pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2epull", 1.into(), |context| {
        context.driver().prepare(&context.cluster, &context.artifacts)?;
        let registries = Registries::start(context)?;
        context.patch_configs(&settings(&registries))?;
        context.boot_again()?;
        write_login_of_node(context, &registries.login.replace("private.test", "file.test"))?;
        let refused = REFUSED.iter().map(|(name, _, secrets)| (*name, "private.test/", *secrets));
        let mut pods = Vec::new();
        for (name, registry, secrets) in PULLED.iter().copied().chain(refused) {
            let create = |(i, secret)| create(context, &format!("{name}-{i}"), secret, &registries);
            let secrets = secrets.iter().enumerate().map(create).collect::<Result<Value>>()?;
            // Without a tag, every pod asks the registry.
            let container = json!({"name": "c", "image": format!("{registry}team/web"), "args": ["exit", "0"]});
            let spec = json!({"restartPolicy": "Never", "imagePullSecrets": secrets, "containers": [container]});
            pods.push(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}));
        }
        pods.push(with_image_volume());
        let list = json!({"apiVersion": "v1", "kind": "List", "items": pods}).to_string();
        context.eventually("the default service account", || context.apply(&list).map(drop))?;
        context.eventually("the pulls", || check(context))?;
        imports_outlast_pulls(context)
    })
}

/// An imported image stays usable and pinned, whether a pod pulls the same image or the same name.
fn imports_outlast_pulls(context: &Context) -> Result<()> {
    const NAME: &str = "machine.test/team/web:latest";
    let run = |name: &str, image: &str, policy: &str| {
        context
            .kubectl(&format!("run {name} --image={image} --image-pull-policy={policy} --restart=Never -- exit 0"))?;
        context.kubectl(&format!("wait --for=jsonpath={{.status.phase}}=Succeeded pod/{name} --timeout=120s"))
    };
    context.prepare()?;
    run("same-image", "corten.local/test-web:v1", "Never")?;

    let archive = context.cluster.folder.join("saved.tar");
    docker_save::convert(&context.artifacts.image.test_web, NAME, &archive)?;
    context.cortenctl(&["images", "import", &archive.to_string_lossy()])?;
    let listed = || anyhow::Ok(serde_json::from_str::<Vec<Value>>(&context.cortenctl(&["images", "-o", "json"])?)?);
    let imported = listed()?.into_iter().find(|row| row["image"] == NAME).context("the import is not listed")?;
    run("same-name", NAME, "Always")?;
    let is_pinned = || {
        let rows = listed()?;
        ensure!(rows.iter().any(|row| row["id"] == imported["id"] && row["pinned"] == "yes"), "{rows:?}");
        Ok(())
    };
    context.eventually("the pin of the imported image", is_pinned).map(drop)
}

fn write_login_of_node(context: &Context, login: &str) -> Result<()> {
    context.prepare()?;
    context
        .eventually("the ServiceAccount", || context.kubectl("get serviceaccount default -n kube-system").map(drop))?;
    with_inspector(context, || inspector::run(context, &["write", "/var/lib/kubelet/config.json", login]).map(drop))?;
    // The registries have the same image, whose layer must be pulled too.
    context.cortenctl(&["images", "remove", "corten.local/test-web:v1"]).map(drop)
}

/// Conformance: `[sig-node] ImageVolume should succeed with pod and pull policy of Always`.
fn with_image_volume() -> Value {
    let mount = json!({"name": "v", "mountPath": "/volume"});
    let args = ["stat", "/volume/test-web"];
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "volume"}, "spec": {
        "restartPolicy": "Never",
        "imagePullSecrets": [{"name": "host-0"}],
        "volumes": [{"name": "v", "image": {"reference": "private.test/team/web:latest", "pullPolicy": "Always"}}],
        "containers": [{"name": "c", "image": "machine.test/team/web", "args": args, "volumeMounts": [mount]}],
    }})
}

fn settings(registries: &Registries) -> Value {
    let trusted = json!({"tls": {"ca": STANDARD.encode(registries.ca.cert_pem())}});
    let mut config: Value =
        HOSTS.into_iter().chain(["private.test:5000"]).map(|host| (host, trusted.clone())).collect();
    config["machine.test"]["auth"] = json!({"username": "user", "password": "right"});
    let mirror = |url: &str| json!({"endpoints": [url], "skipFallback": true});
    config["stale.test"]["auth"] = json!({"username": "user", "password": "wrong"});
    let mirrors = json!({
        "mirrored.test": mirror("https://private.test"),
        "cached.test": mirror("https://machine.test"),
        "chained.test": {"endpoints": ["https://stale.test", "https://machine.test"], "skipFallback": true},
    });
    json!({"machine": {
        "registries": {"config": config, "mirrors": mirrors},
        "network": {"extraHostEntries": [{"ip": registries.address, "aliases": HOSTS}]},
    }})
}

/// Creates a Secret and returns a reference to it.
fn create(context: &Context, name: &str, secret: &Secret, registries: &Registries) -> Result<Value> {
    let typed =
        |rest: &str| context.kubectl(&format!("create secret docker-registry {name} --docker-username=user {rest}"));
    let from_text = |kind: &str, text: &str| {
        let literal = format!("--from-literal=.{kind}={text}");
        context.kubectl_args(&["create", "secret", "generic", name, &format!("--type=kubernetes.io/{kind}"), &literal])
    };
    match secret {
        DockerHub => typed("--docker-password=right"),
        Right(server) => typed(&format!("--docker-password=right --docker-server={server}")),
        Wrong(server) => typed(&format!("--docker-password=wrong --docker-server={server}")),
        Login => from_text("dockerconfigjson", &registries.login),
        Config(text) => from_text("dockerconfigjson", text),
        Legacy(text) => from_text("dockercfg", text),
    }?;
    Ok(json!({"name": name}))
}

fn check(context: &Context) -> Result<()> {
    let all = context.get("pods,events")?;
    let all = all["items"].as_array().context("no items")?;
    let has_run =
        |name: &str| all.iter().any(|pod| pod["metadata"]["name"] == name && pod["status"]["phase"] == "Succeeded");
    let events = |name: &str| {
        let own = all.iter().filter(|event| event["involvedObject"]["name"] == name);
        own.filter_map(|event| event["message"].as_str()).collect::<Vec<_>>().join("\n")
    };
    for (name, ..) in PULLED {
        ensure!(has_run(name), "{name} has not run: {}", events(name));
    }
    let pulled = r#"Successfully pulled image "private.test/team/web:latest""#;
    ensure!(has_run("volume") && events("volume").contains(pulled), "the volume: {}", events("volume"));
    for (name, words, _) in REFUSED {
        ensure!(!has_run(name) && events(name).contains(words), "{name} lacks {words:?}: {}", events(name));
    }
    Ok(())
}
