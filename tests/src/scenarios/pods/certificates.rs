//! Certificates in pods: trust bundles, a signer that the test plays, and mutual TLS by the built-in signer, with
//! openssl at both ends. These are the counterparts of upstream's conformance tests that start containers.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context as _, Result, ensure};
use apimachinery::{meta, time, tree};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pki::{Ca, CertInfo, PodKey, Requested, Uses};
use serde_json::{Value, json};

use crate::context::Context;
use crate::support::openssl;

const IMAGE: &str = "corten.local/openssl:3";
const BUILT_IN: &str = "corten.dev/spiffe";
const OWN: &str = "example.com/own";
const LABEL: &str = "scenario=certificates";
const SERVE: &str = "s_server -accept 8443 -www -cert /tls/chain -key /tls/key -CAfile /tls/ca -Verify 1 \
    -verify_return_error";

pub fn run(context: &Context) -> Result<()> {
    import(context)?;
    mutual_tls(context).context("mutual TLS")?;
    trust_bundles(context).context("trust bundles")?;
    outside_signer(context).context("another signer")?;
    silent_signer(context).context("a silent signer")?;
    context.kubectl(&format!("delete pods,configmaps,serviceaccounts,clustertrustbundles -l {LABEL} --wait=false"))?;
    context.eventually("the end of the pods and their requests", || {
        let left = context.kubectl(&format!("get pods -l {LABEL} -o name"))?;
        let left = left + &context.kubectl("get podcertificaterequests -o name")?;
        ensure!(left.trim().is_empty(), "{left}");
        Ok(())
    })?;
    Ok(())
}

fn import(context: &Context) -> Result<()> {
    let found = image::with_libraries(&["openssl"], &["usr/bin/openssl"], "usr/lib/ssl/private")?;
    let files = found.into_iter().map(|(path, file)| Ok((path, 0o755, fs::read(file)?))).collect::<Result<Vec<_>>>()?;
    let archive = context.cluster.folder.join("openssl.tar");
    fs::write(&archive, image::oci::of_files(arch::NATIVE, IMAGE, "/usr/bin/openssl", &[], &files)?)?;
    context.cortenctl(&["image", "import", &archive.display().to_string()]).map(drop)
}

fn create(context: &Context, mut items: Vec<Value>) -> Result<()> {
    for item in &mut items {
        meta::set_label(item, "scenario", "certificates");
    }
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    context.kubectl_with_stdin(&["create", "-f", "-"], &list.to_string()).map(drop)
}

/// Returns a pod with a projected volume at each of the named folders.
fn pod(name: &str, volumes: &[(&str, Value)]) -> Value {
    let mounts: Vec<Value> =
        volumes.iter().map(|(name, _)| json!({"name": name, "mountPath": format!("/{name}")})).collect();
    let volumes = volumes.iter().map(|(name, sources)| json!({"name": name, "projected": {"sources": sources}}));
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "c", "image": "corten.local/test-web:v1", "args": ["sleep"], "volumeMounts": mounts}],
        "volumes": volumes.collect::<Vec<_>>(),
    }})
}

fn cat(context: &Context, pod: &str, file: &str) -> Result<String> {
    context.kubectl(&format!("exec {pod} -c c -- /test-web cat {file}"))
}

fn of_signer(signer: &str, path: &str) -> Value {
    json!({"clusterTrustBundle": {"signerName": signer, "labelSelector": {}, "path": path}})
}

fn expect_event(context: &Context, name: &str, reason: &str, message: &str) -> Result<()> {
    let uid = meta::uid(&context.get(&format!("pod {name}"))?).to_owned();
    context.eventually(&format!("the event {reason} of {name}"), || {
        let events = context.get(&format!("events --field-selector involvedObject.uid={uid},reason={reason}"))?;
        ensure!(
            tree::items(&events, &["items"]).iter().any(|e| tree::str_at(e, &["message"]).contains(message)),
            "{events}"
        );
        Ok(())
    })?;
    Ok(())
}

/// Waits for a warning about a pod, which must not have started.
fn expect_stuck(context: &Context, name: &str, reason: &str, message: &str) -> Result<()> {
    expect_event(context, name, reason, message)?;
    let status = &context.get(&format!("pod {name}"))?["status"];
    ensure!(status["phase"] == "Pending", "{status}");
    Ok(())
}

/// Returns a service account and a pod of it, which also has a TLS server and the further `sources`.
fn peer(name: &str, sources: &[Value]) -> [Value; 2] {
    let own = json!({"podCertificate": {"signerName": BUILT_IN, "keyType": "ECDSAP256", "keyPath": "key",
        "certificateChainPath": "chain"}});
    let mut pod = pod(name, &[("tls", [&[own, of_signer(BUILT_IN, "ca")][..], sources].concat().into())]);
    let reader = pod["spec"]["containers"][0].clone();
    let server = json!({"name": "openssl", "image": IMAGE, "args": SERVE.split_whitespace().collect::<Vec<_>>(),
        "volumeMounts": reader["volumeMounts"]});
    pod["spec"]["containers"] = json!([server, reader]);
    pod["spec"]["serviceAccountName"] = name.into();
    [json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name}}), pod]
}

/// "should allow server and client pods to establish an mTLS connection", "should issue certificate with default life
/// time (24h) …" and "… with specified duration (1h) …".
fn mutual_tls(context: &Context) -> Result<()> {
    let of_type = |key_type| {
        json!({"podCertificate": {"signerName": BUILT_IN, "keyType": key_type, "credentialBundlePath": key_type,
            "maxExpirationSeconds": 3600}})
    };
    let mut sources = PodKey::TYPES.map(of_type).to_vec();
    sources.push(of_signer("kubernetes.io/kube-apiserver-serving", "api"));
    create(context, [peer("till", &[]), peer("buyer", &sources)].concat())?;
    context.kubectl("wait --for=condition=Ready pod/till pod/buyer --timeout=120s")?;
    let run = |words: &str| {
        let words = format!("exec -i buyer -c openssl -- /usr/bin/openssl {words}");
        context.kubectl_with_stdin(&words.split_whitespace().collect::<Vec<_>>(), "GET / HTTP/1.0\r\n\r\n")
    };
    let address = tree::str_at(&context.get("pod till")?, &["status", "podIP"]).to_owned();
    let connect = format!("s_client -connect {address}:8443 -CAfile /tls/ca -verify_return_error -ign_eof");
    let mut page = String::new();
    for key_type in PodKey::TYPES {
        context.eventually(&format!("a connection with {key_type}"), || {
            // The page describes the client's certificate.
            page = run(&format!("{connect} -cert /tls/{key_type}"))?;
            ensure!(page.contains("URI:spiffe://cluster.local/ns/default/sa/buyer\n"), "{page}");
            Ok(())
        })?;
    }
    fs::write(context.cluster.folder.join("till.crt"), &page)?;
    let names = openssl::run(&context.cluster.folder, "x509 -in till.crt -noout -ext subjectAltName")?;
    ensure!(names.trim().ends_with("critical\n    URI:spiffe://cluster.local/ns/default/sa/till"), "{names}");
    ensure!(!run(&connect).is_ok_and(|page| page.contains("200 ok")), "the server took a client without a certificate");
    run("verify -x509_strict -CAfile /tls/ca /tls/chain")?;
    ensure!(run("verify -CAfile /tls/api /tls/chain").is_err(), "the cluster's CA vouches for a pod");
    let root = context.get("configmap kube-root-ca.crt")?;
    ensure!(cat(context, "buyer", "/tls/api")?.trim() == tree::str_at(&root, &["data", "ca.crt"]).trim());
    for (file, seconds) in [("/tls/chain", 86_400), ("/tls/ED25519", 3600)] {
        let leaf = CertInfo::from_pem(&cat(context, "buyer", file)?)?;
        ensure!(leaf.not_after - leaf.not_before == seconds, "{file}: {leaf:?}");
    }
    let table = context.kubectl("get podcertificaterequests --field-selector spec.podName=till")?;
    let cells: Vec<&str> = table.lines().last().unwrap_or_default().split_whitespace().skip(1).collect();
    ensure!(matches!(cells[..], ["till", "till", _, BUILT_IN, "Issued"]), "{table}");
    Ok(())
}

/// The nine tests of "[FeatureGate:ClusterTrustBundleProjection]" that mount bundles.
fn trust_bundles(context: &Context) -> Result<()> {
    let anchors = (0..102).map(|n| Ok(Ca::generate(&n.to_string())?.cert_pem().to_owned()));
    let anchors = anchors.collect::<Result<Vec<String>>>()?;
    let bundle = |n: usize| {
        json!({"apiVersion": "certificates.k8s.io/v1", "kind": "ClusterTrustBundle",
            "metadata": {"name": format!("example.com:own:{n}"), "labels": {"few": (n < 3).to_string()}},
            "spec": {"signerName": OWN, "trustBundle": anchors[n]}})
    };
    let named = |name: &str, path: &str| json!({"clusterTrustBundle": {"name": name, "path": path}});
    let selected = |selector: Value, optional: bool, path: &str| json!({"clusterTrustBundle": {"signerName": OWN, "labelSelector": selector, "optional": optional, "path": path}});
    let few = |value: &str| json!({"matchLabels": {"few": value}});
    let sources = json!([
        of_signer(OWN, "all"),
        selected(few("true"), false, "few"),
        selected(few("neither"), true, "unmatched"),
        selected(Value::Null, true, "unselected"),
    ]);
    let each = (0..101).map(|n| named(&format!("example.com:own:{n}"), &n.to_string())).collect();
    let pods = [
        pod("anchors", &[("selected", sources), ("named", each)]),
        pod("no-match", &[("v", json!([selected(few("neither"), false, "p")]))]),
        pod("no-bundle", &[("v", json!([named("example.com:own:101", "p")]))]),
    ];
    create(context, (0..101).map(bundle).chain(pods).collect())?;
    context.kubectl("wait --for=condition=Ready pod/anchors --timeout=120s")?;
    let holds = |file: &str, expected: &[String]| {
        let text = cat(context, "anchors", file)?;
        let found: Vec<String> = pki::pem_blocks(&text).map(|block| pki::certificate_pem(block.contents())).collect();
        ensure!(found.len() == expected.len(), "{file} has {} certificates", found.len());
        ensure!(BTreeSet::from_iter(&found) == BTreeSet::from_iter(expected), "{file}: {text}");
        Ok(())
    };
    context.eventually("all bundles", || holds("/selected/all", &anchors[..101]))?;
    holds("/selected/few", &anchors[..3])?;
    holds("/selected/unmatched /selected/unselected", &[])?;
    holds("/named/100", &anchors[100..101])?;
    expect_stuck(context, "no-match", "FailedMount", "matched zero ClusterTrustBundles")?;
    expect_stuck(context, "no-bundle", "FailedMount", "\"example.com:own:101\" not found")?;
    create(context, vec![bundle(101)])?;
    context.kubectl("wait --for=condition=Ready pod/no-bundle --timeout=120s")?;
    context.eventually("the new bundle", || holds("/selected/all", &anchors)).map(drop)
}

/// "should honor UserAnnotations for SPIFFE URI path", and a denial.
fn outside_signer(context: &Context) -> Result<()> {
    let asking = |name: &str, signer: &str| {
        let source = json!({"signerName": signer, "keyType": "ED25519", "credentialBundlePath": "both",
            "userAnnotations": {"example.com/path": "/custom"}});
        let beside = json!({"configMap": {"name": "beside", "optional": true}});
        pod(name, &[("tls", json!([{"podCertificate": source}, beside]))])
    };
    create(context, vec![asking("signed", OWN), asking("denied", BUILT_IN)])?;
    let mut request = Value::Null;
    context.eventually("the request", || {
        request =
            context.get(&format!("podcertificaterequests --field-selector spec.signerName={OWN}"))?["items"][0].take();
        ensure!(request.is_object());
        Ok(())
    })?;
    let spec = &request["spec"];
    ensure!(spec["unverifiedUserAnnotations"] == json!({"example.com/path": "/custom"}), "{spec}");
    let stub = Requested::from_der(&STANDARD.decode(tree::str_at(spec, &["stubPKCS10Request"]))?)?;
    let requested = Requested { uris: vec!["spiffe://example.com/custom".into()], ..stub };
    let ca = Ca::generate("own")?;
    let now = pki::now();
    let chain = ca.grant_between(&requested, Uses::default(), now, now + 3600)? + ca.cert_pem();
    let at = |seconds: i64| jiff::Timestamp::from_second(now + seconds).map(time::rfc3339);
    let condition =
        json!({"type": "Issued", "status": "True", "reason": "Test", "message": "", "lastTransitionTime": at(0)?});
    let status = json!({"status": {"conditions": [condition], "certificateChain": chain,
        "notBefore": at(0)?, "beginRefreshAt": at(1800)?, "notAfter": at(3600)?}});
    let patch = format!("patch podcertificaterequest {} --subresource=status --type=merge -p", meta::name(&request));
    context.kubectl_args(&patch.split(' ').chain([status.to_string().as_str()]).collect::<Vec<_>>())?;
    context.kubectl("wait --for=condition=Ready pod/signed --timeout=120s")?;
    let both = cat(context, "signed", "/tls/both")?;
    ensure!(both.starts_with("-----BEGIN PRIVATE KEY-----") && both.trim().ends_with(chain.trim()), "{both}");
    pki::Issued { cert_pem: chain, key_pem: both }.checked()?;
    expect_stuck(context, "denied", "Denied", "was denied, reason=\"InvalidUnverifiedUserAnnotations\"")
}

/// A new kubelet asks again. While nobody signs, the pod keeps its certificate, and the rest of the volume stays fresh.
fn silent_signer(context: &Context) -> Result<()> {
    let before = cat(context, "signed", "/tls/both")?;
    context.cortenctl(&["services", "restart", "kubelet"])?;
    let data = json!({"word": "fresh"});
    create(
        context,
        vec![json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "beside"}, "data": data})],
    )?;
    expect_event(context, "signed", "FailedMount", "keeps its old certificate")?;
    context.eventually("the new file", || cat(context, "signed", "/tls/word").map(drop))?;
    ensure!(cat(context, "signed", "/tls/both")? == before, "the certificate has changed");
    Ok(())
}
