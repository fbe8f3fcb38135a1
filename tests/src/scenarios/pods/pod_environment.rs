//! The view from inside a pod: host names, files, environment, privileges and namespaces, and updates while it runs.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::context::Context;
use crate::support::inspector;

const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: box, labels: {colour: blue}}
spec:
  terminationGracePeriodSeconds: 0
  hostname: box
  subdomain: shelf
  setHostnameAsFQDN: true
  shareProcessNamespace: true
  hostAliases: [{ip: 192.0.2.7, hostnames: [near.example, far.example]}]
  dnsPolicy: None
  dnsConfig: {nameservers: [192.0.2.53], searches: [shelf.example], options: [{name: ndots, value: "2"}]}
  resources: {limits: {memory: 64Mi}}
  securityContext:
    runAsUser: 1000
    runAsGroup: 1001
    fsGroup: 2000
    supplementalGroups: [3000]
    seccompProfile: {type: RuntimeDefault}
    sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "81"}]
  volumes:
  - {name: scratch, emptyDir: {}}
  - {name: memory, emptyDir: {medium: Memory}}
  - name: facts
    projected:
      defaultMode: 0440
      sources:
      - serviceAccountToken: {path: token, expirationSeconds: 600, audience: somebody}
      - downwardAPI: {items: [{path: memory, resourceFieldRef: {containerName: c, resource: limits.memory, divisor: 1Mi}}]}
  initContainers:
  - name: first
    image: corten.local/test-web:v1
    args: [write, /scratch/note, written by the init container]
    volumeMounts: [{name: scratch, mountPath: /scratch, subPathExpr: of-$(NAME)}]
    env: [{name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
  containers:
  - name: c
    image: corten.local/test-web:v1
    args: [sleep]
    env:
    - {name: WHERE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
    - {name: GREETING, value: "from $(WHERE), not $$(WHERE) or $(NOWHERE)"}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: {drop: [ALL], add: [NET_BIND_SERVICE]}
    volumeMounts:
    - {name: facts, mountPath: /facts}
    - {name: scratch, mountPath: /all, readOnly: true}
    - {name: scratch, mountPath: /part, subPath: of-box}
    - {name: memory, mountPath: /memory, subPath: new/part}
---
apiVersion: v1
kind: Service
metadata: {name: shelf}
spec: {clusterIP: None, selector: {colour: blue}}
---
apiVersion: v1
kind: Service
metadata: {name: library}
spec: {type: ExternalName, externalName: shelf.default.svc.cluster.local}
---
apiVersion: v1
kind: Pod
metadata: {name: guest}
spec:
  terminationGracePeriodSeconds: 0
  hostNetwork: true
  hostPID: true
  dnsPolicy: ClusterFirstWithHostNet
  dnsConfig: {searches: [guest.example]}
  containers:
  - {name: c, image: "corten.local/test-web:v1", args: [sleep], securityContext: {runAsGroup: 7}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: news}
data: {text: old map}
binaryData: {bytes: b2xkIGJ5dGVz}
---
apiVersion: v1
kind: Secret
metadata: {name: news}
stringData: {text: old secret}
---
apiVersion: v1
kind: Pod
metadata: {name: reader, labels: {news: old-label}}
spec:
  terminationGracePeriodSeconds: 0
  volumes:
  - {name: map, configMap: {name: news}}
  - {name: secret, secret: {secretName: news}}
  - {name: memory, emptyDir: {medium: Memory}}
  - {name: labels, downwardAPI: {items: [{path: text, fieldRef: {fieldPath: "metadata.labels['news']"}}]}}
  - name: all
    projected:
      sources:
      - configMap: {name: news, items: [{key: text, path: map}]}
      - secret: {name: news, items: [{key: text, path: secret}]}
      - downwardAPI: {items: [{path: label, fieldRef: {fieldPath: "metadata.labels['news']"}}]}
  containers:
  - name: c
    image: corten.local/test-web:v1
    args: [sleep]
    envFrom: [{configMapRef: {name: news}}]
    volumeMounts:
    - {name: map, mountPath: /map}
    - {name: secret, mountPath: /secret}
    - {name: labels, mountPath: /labels}
    - {name: labels, mountPath: /map/inside/labels}
    - {name: memory, mountPath: /memory}
    - {name: all, mountPath: /all}
---
apiVersion: v1
kind: Pod
metadata: {name: asked}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: well
    image: corten.local/test-web:v1
    args: [grpc, "9000"]
    readinessProbe: {grpc: {port: 9000}, periodSeconds: 1}
  - name: ill
    image: corten.local/test-web:v1
    args: [grpc, "9001"]
    readinessProbe: {grpc: {port: 9001, service: ill}, periodSeconds: 1}
  - name: sent
    image: corten.local/test-web:v1
    args: [serve, --port, "9002"]
    readinessProbe: {httpGet: {path: "redirect?healthz", port: 9002}, periodSeconds: 1}
  - name: astray
    image: corten.local/test-web:v1
    args: [sleep]
    readinessProbe: {httpGet: {path: "/redirect?missing", port: 9002}, periodSeconds: 1}
  - name: away
    image: corten.local/test-web:v1
    args: [sleep]
    readinessProbe: {httpGet: {path: "/redirect?http://192.0.2.1/", port: 9002}, periodSeconds: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: brief}
spec:
  restartPolicy: Never
  containers:
  - {name: said, image: "corten.local/test-web:v1", args: [write, /said, farewell], terminationMessagePath: /said}
  - {name: logged, image: "corten.local/test-web:v1", args: [cat, /none], terminationMessagePolicy: FallbackToLogsOnError}
  - {name: attached, image: "corten.local/test-web:v1", args: [echo], stdin: true, stdinOnce: true}
"#;

/// Pod, files in its container `c`, and their expected content.
const FILES: &[(&str, &[&str], &[&str])] = &[
    (
        "box",
        &["/etc/hosts", "/etc/resolv.conf"],
        &[
            "192.0.2.7\tnear.example\tfar.example",
            "\tbox.shelf.default.svc.cluster.local\tbox\n",
            "nameserver 192.0.2.53",
            "search shelf.example",
            "options ndots:2",
        ],
    ),
    (
        "box",
        &[
            "/proc/sys/kernel/hostname",
            "/proc/sys/net/ipv4/ip_unprivileged_port_start",
            "/facts/memory",
            "/proc/1/comm",
        ],
        // The container inherits the pod-level limit, and PID 1 is the sandbox's pause process.
        &["box.shelf.default.svc.cluster.local\n81\n64pause\n"],
    ),
    ("box", &["/facts/token"], &["."]),
    ("box", &["/all/of-box/note", "/part/note"], &["written by the init containerwritten by the init container"]),
    (
        "box",
        &["/proc/self/status"],
        &[
            "Uid:\t1000\t1000\t1000\t1000\nGid:\t1001\t1001\t1001\t1001\n",
            "2000 3000 \n",
            "CapBnd:\t0000000000000400\n",
            "NoNewPrivs:\t1\nSeccomp:\t2\n",
        ],
    ),
    ("guest", &["/proc/1/comm"], &["init\n"]),
    // The user comes from the image, and the node applies a default seccomp profile.
    ("guest", &["/proc/self/status"], &["Uid:\t65535\t65535\t65535\t65535\nGid:\t7\t7\t7\t7\n", "\nSeccomp:\t2\n"]),
    (
        "guest",
        &["/etc/resolv.conf"],
        &["search default.svc.cluster.local svc.cluster.local cluster.local", "guest.example"],
    ),
    ("reader", &["/map/text", "/map/bytes", "/secret/text", "/labels/text"], &["old mapold bytesold secretold-label"]),
];

/// Pod, and the expected mode, owner and group of files in its volumes.
const MODES: &[(&str, &[&str])] = &[
    ("box", &["/facts 3777 0 2000", "/facts/token 640 1000 2000", "/part 2777 0 2000", "/memory 3777 0 2000"]),
    ("reader", &["/map 777 0 0", "/map/text 644 0 0", "/secret 1777 0 0", "/labels 1777 0 0", "/memory 1777 0 0"]),
];

/// Paths that must not be writable, with the expected reason.
const CLOSED: &[(&str, &str)] = &[
    ("/new", "Read-only file system"),
    ("/all/new", "Read-only file system"),
    ("/facts/new", "Read-only file system"),
];

pub fn run(context: &Context) -> Result<()> {
    context.apply(PODS)?;
    context.kubectl("wait --for=condition=Ready pod/box pod/guest pod/reader --timeout=120s")?;
    for (pod, files, expected) in FILES {
        let found = cat(context, pod, files)?;
        for text in *expected {
            ensure!(found.contains(text), "{files:?} of {pod} lack {text:?}: {found:?}");
        }
    }
    dns(context)?;
    volumes(context)?;
    access_and_variables(context)?;
    updates(context)?;
    ephemeral_container(context)?;
    probes(context)?;
    short_lived_containers(context)?;
    super::runtime_features::in_pods(context)?;
    inspector::with_inspector(context, || {
        log_links(context)?;
        static_pod(context)
    })?;
    startup_events(context)?;
    context
        .kubectl("delete service/shelf service/library configmap/news secret/news --timeout=60s")
        .and_then(|_| context.kubectl("delete pod/box pod/guest pod/reader pod/asked pod/brief --timeout=60s"))
        .map(drop)
}

fn cat(context: &Context, pod: &str, files: &[&str]) -> Result<String> {
    context.kubectl_args(&[&["exec", pod, "-c", "c", "--", "/test-web", "cat"][..], files].concat())
}

/// Checks DNS from a regular pod and from a host-network pod.
fn dns(context: &Context) -> Result<()> {
    let text = |object: Value, path: &str| object.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned();
    let server = text(context.get("service kube-dns -n kube-system")?, "/spec/clusterIP");
    context.kubectl("delete service kube-dns -n kube-system")?;
    let address = text(context.get("pod box")?, "/status/podIP");
    for (question, expected) in [
        ("kube-dns.kube-system", server.as_str()),
        ("box.shelf", &address),
        ("library", &address),
        (&address, "box.shelf.default.svc.cluster.local"),
    ] {
        for pod in ["reader", "guest"] {
            // The pod's endpoint may not exist yet.
            context.eventually(&format!("the answer to {pod}"), || {
                let output = context.kubectl(&format!("exec {pod} -- /test-web resolve {question}"))?;
                ensure!(output.trim() == expected, "{question} is {output:?}, not {expected}");
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// Checks volume ownership and the size of memory-backed volumes.
fn volumes(context: &Context) -> Result<()> {
    for (pod, expected) in MODES {
        let places: Vec<&str> = expected.iter().filter_map(|line| line.split(' ').next()).collect();
        let found = context.kubectl(&format!("exec {pod} -c c -- /test-web stat {}", places.join(" ")))?;
        ensure!(found.lines().eq(expected.iter().copied()), "{pod} has {found}");
    }
    let node = context.get(&format!("node {}", context.node().name))?;
    let all = node["status"]["allocatable"]["memory"].as_str().and_then(|text| text.strip_suffix("Ki"));
    let all: u64 = all.context("allocatable memory")?.parse()?;
    // The kernel rounds up to whole pages.
    for (pod, size) in [("box", 65536), ("reader", all.next_multiple_of(4))] {
        let mounts = cat(context, pod, &["/proc/mounts"])?;
        let volume = mounts.lines().find(|line| line.contains(" /memory ")).unwrap_or_default();
        ensure!(volume.contains(&format!("size={size}k")), "the volume of {pod} has not {size} KiB: {volume}");
    }
    Ok(())
}

fn access_and_variables(context: &Context) -> Result<()> {
    for (place, expected) in CLOSED {
        let output = context.kubectl_fails(&format!("exec box -c c -- /test-web write {place} x"))?;
        ensure!(output.contains(expected), "{place}: {output}");
    }
    // Writable through the volume's fsGroup.
    context.kubectl("exec box -c c -- /test-web write /part/more x")?;
    let greeting = context.kubectl("exec box -c c -- /test-web env GREETING")?;
    let expected_greeting = format!("from {}, not $(WHERE) or $(NOWHERE)", context.node().name);
    ensure!(greeting.trim() == expected_greeting, "the variable is {greeting:?}");
    let variables = context.kubectl("exec reader -- /test-web env")?;
    ensure!(variables.contains("text=old map\n") && !variables.contains("bytes="), "variables: {variables}");
    let status = context.get("pod guest")?["status"].clone();
    ensure!(status["podIP"] == status["hostIP"], "{status}");
    Ok(())
}

/// Volume files follow changes to their sources.
fn updates(context: &Context) -> Result<()> {
    context.kubectl_args(&["patch", "configmap", "news", "-p", r#"{"data":{"text":"new map"}}"#])?;
    context.kubectl_args(&["patch", "secret", "news", "-p", r#"{"stringData":{"text":"new secret"}}"#])?;
    context.kubectl("label pod reader news=new-label --overwrite")?;
    let files = ["/map/text", "/secret/text", "/labels/text", "/all/map", "/all/secret", "/all/label"];
    context.eventually("the new content in every volume", || {
        let found = cat(context, "reader", &files)?;
        ensure!(found == "new mapnew secretnew-labelnew mapnew secretnew-label", "{found:?}");
        Ok(())
    })?;
    Ok(())
}

/// An ephemeral container shares the process namespace of its target.
fn ephemeral_container(context: &Context) -> Result<()> {
    let container = r#"{"name":"later","image":"corten.local/test-web:v1","args":["cat","/proc/1/comm"],"targetContainerName":"c"}"#;
    let patch = format!(r#"{{"spec":{{"ephemeralContainers":[{container}]}}}}"#);
    context.kubectl_args(&["patch", "pod", "reader", "--subresource=ephemeralcontainers", "-p", &patch])?;
    context.eventually("the ephemeral container to exit", || {
        let status = context.get("pod reader")?["status"].clone();
        let later = &status["ephemeralContainerStatuses"][0];
        ensure!(later["state"]["terminated"]["exitCode"] == 0, "{later}");
        ensure!(status["containerStatuses"][0]["ready"] == true, "{status}");
        Ok(())
    })?;
    let output = context.kubectl("logs reader -c later")?;
    ensure!(output == "test-web\n", "its first process is {output:?}");
    Ok(())
}

/// Probes: a healthy and an unhealthy gRPC service; HTTP redirects within the host, to a missing path and to another
/// host.
fn probes(context: &Context) -> Result<()> {
    context.eventually("three containers of five are ready", || {
        let status = context.get("pod asked")?["status"]["containerStatuses"].clone();
        for (name, expected) in [("well", true), ("ill", false), ("sent", true), ("astray", false), ("away", true)] {
            let container = status.as_array().into_iter().flatten().find(|s| s["name"] == name);
            ensure!(container.is_some_and(|c| c["ready"] == expected), "{name}: {status}");
        }
        let events = context.get("events --field-selector=involvedObject.name=asked")?;
        for (reason, message) in [
            ("Unhealthy", r#"Readiness probe failed: service unhealthy (responded with "NOT_SERVING")"#),
            ("Unhealthy", "Readiness probe failed: HTTP probe failed with statuscode: 404"),
            ("ProbeWarning", "Readiness probe warning: Probe terminated redirects, Response body: not found\n"),
        ] {
            let is_expected = |event: &Value| event["reason"] == reason && event["message"] == message;
            ensure!(events["items"].as_array().is_some_and(|all| all.iter().any(is_expected)), "{message}: {events}");
        }
        Ok(())
    })?;
    Ok(())
}

/// Short-lived containers: attach carries input and output, and each leaves a termination message.
fn short_lived_containers(context: &Context) -> Result<()> {
    context.eventually("the container to wait for input", || {
        let status = container(context, "attached")?;
        ensure!(status["state"]["running"].is_object(), "{status}");
        Ok(())
    })?;
    let received = context.kubectl_with_stdin(&["attach", "-i", "brief", "-c", "attached"], "is anybody there?\n")?;
    ensure!(received.contains("is anybody there?"), "attached: {received:?}");
    for (name, code, words) in [("said", 0, "farewell"), ("logged", 1, "/none: No such file"), ("attached", 0, "")] {
        context.eventually(&format!("the termination message of {name}"), || {
            let status = container(context, name)?;
            let end = &status["state"]["terminated"];
            let message = end["message"].as_str().unwrap_or_default();
            ensure!(end["exitCode"] == code && message.contains(words), "{status}");
            Ok(())
        })?;
    }
    Ok(())
}

fn container(context: &Context, name: &str) -> Result<Value> {
    let status = context.get("pod brief")?["status"].clone();
    let found = status["containerStatuses"].as_array().into_iter().flatten().find(|s| s["name"] == name);
    found.cloned().with_context(|| format!("{name} has no status: {status}"))
}

/// Log shippers find logs by pod, namespace and container.
fn log_links(context: &Context) -> Result<()> {
    let status = container(context, "logged")?;
    let (_, id) = status["containerID"].as_str().and_then(|id| id.split_once("://")).unwrap_or_default();
    let log = inspector::run(context, &["cat", &format!("/var/log/containers/brief_default_logged-{id}.log")])?;
    ensure!(log.contains("/none: No such file"), "the log behind the link: {log:?}");
    Ok(())
}

/// The kubelet's configuration, and a directory for manifests, as the inspector sees them.
const CONFIGURATION: &str = "/proc/1/root/etc/kubernetes/kubelet.yaml";
const MANIFESTS: &str = "/var/lib/manifests";
/// A hand-written manifest, with an octal number and a numeric quantity.
const STATIC: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: own}
spec:
  terminationGracePeriodSeconds: 0
  volumes: [{name: v, downwardAPI: {defaultMode: 0644, items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}}]
  containers: [{name: c, image: "corten.local/test-web:v1", args: [sleep], resources: {limits: {cpu: 1}}}]
"#;

/// A starting kubelet emits events about itself and the node's conditions.
fn startup_events(context: &Context) -> Result<()> {
    context.eventually("the events of a kubelet that started", || {
        let output = context.kubectl(&format!("describe node {}", context.node().name))?;
        for reason in ["Starting kubelet.", "NodeHasSufficientMemory", "NodeHasNoDiskPressure", "NodeHasSufficientPID"]
        {
            ensure!(output.contains(reason), "no {reason}: {output}");
        }
        Ok(())
    })?;
    Ok(())
}

/// A static pod has a mirror pod, and deleting the mirror does not stop it. An orphaned mirror pod is deleted at once,
/// even without a manifest directory.
fn static_pod(context: &Context) -> Result<()> {
    let spec = format!("spec: {{nodeName: {}, containers: [{{name: c, image: none}}]}}", context.node().name);
    let metadata = "metadata: {name: orphan, annotations: {kubernetes.io/config.mirror: none}}";
    context.apply(&format!("apiVersion: v1\nkind: Pod\n{metadata}\n{spec}\n"))?;
    context.kubectl("wait --for=delete pod/orphan --timeout=60s")?;
    let before = inspector::run(context, &["cat", CONFIGURATION])?;
    let with_folder = format!("{before}staticPodPath: {MANIFESTS}\n");
    inspector::run(context, &["write", CONFIGURATION, &with_folder])?;
    context.cortenctl(&["services", "restart", "kubelet"])?;
    let manifest = format!("{MANIFESTS}/own.yaml");
    context.eventually("a kubelet that looks for manifests", || {
        inspector::run(context, &["write", &manifest, STATIC]).map(drop)
    })?;
    let name = format!("own-{}", context.node().name);
    let running = |not: &str| -> Result<(String, String)> {
        let pod = context.get(&format!("pod {name}"))?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let container = &pod["status"]["containerStatuses"][0];
        let uid = text(&pod["metadata"]["uid"]);
        ensure!(container["ready"] == true && uid != not, "the mirror: {pod}");
        ensure!(pod["metadata"]["annotations"]["kubernetes.io/config.mirror"].is_string(), "no mirror: {pod}");
        Ok((uid, text(&container["containerID"])))
    };
    let mut first = Default::default();
    context.eventually("the static pod's mirror", || {
        first = running("")?;
        Ok(())
    })?;
    context.kubectl(&format!("delete pod/{name} --wait=false"))?;
    context.eventually("another mirror of the same pod", || {
        let (_, container) = running(&first.0)?;
        ensure!(container == first.1, "it is container {container}, not {}", first.1);
        Ok(())
    })?;
    inspector::run(context, &["remove", &manifest])?;
    context.kubectl(&format!("wait --for=delete pod/{name} --timeout=60s"))?;
    inspector::run(context, &["write", CONFIGURATION, &before])?;
    context.cortenctl(&["services", "restart", "kubelet"]).map(drop)
}
