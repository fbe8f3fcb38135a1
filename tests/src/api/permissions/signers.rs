//! Who may ask for a pod's certificate, answer the request, and publish a signer's anchors.

use anyhow::{Result, ensure};
use apimachinery::{meta, patch, time};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use serde_json::{Value, json};

use super::super::session::Session;
use crate::support::stack::Stack;

pub const REQUESTS: &str = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";
const BUNDLES: &str = "/apis/certificates.k8s.io/v1/clustertrustbundles";
const CORE: &str = "/api/v1/namespaces/default";
pub const SIGNER: &str = "example.com/mounted";

/// Returns a true request for the pod that has the name of its node and its service account.
pub async fn request(admin: &mut Session, node: &str) -> Result<Value> {
    let stub = STANDARD.encode(pki::PodKey::generate("ED25519")?.stub_request);
    let mut spec = json!({"signerName": SIGNER, "stubPKCS10Request": stub});
    for (party, path) in [
        ("node", "/api/v1/nodes".into()),
        ("pod", format!("{CORE}/pods")),
        ("serviceAccount", format!("{CORE}/serviceaccounts")),
    ] {
        spec[format!("{party}Name")] = node.into();
        spec[format!("{party}UID")] = meta::uid(&admin.get(&format!("{path}/{node}")).await?.json()).into();
    }
    Ok(json!({"metadata": {"generateName": "r-"}, "spec": spec}))
}

/// Posts or patches, and expects a refusal with this text, or success if that is empty.
async fn expect(session: &mut Session, method: Method, path: &str, body: &Value, refusal: &str) -> Result<()> {
    let media = if method == Method::POST { "application/json" } else { "application/merge-patch+json" };
    let response = session.request(method, path, media, body.to_string().into()).await?;
    let message = response.json()["message"].as_str().unwrap_or_default().to_owned();
    ensure!((response.status < 300) == refusal.is_empty() && message.contains(refusal), "{body}: {message}");
    Ok(())
}

/// Gives a user the rules, and returns a session of that user once they hold.
async fn user_with(
    stack: &Stack,
    admin: &mut Session,
    (user, group): (&str, &str),
    mut rules: Vec<Value>,
) -> Result<Session> {
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let metadata = json!({"name": user});
    rules.iter_mut().for_each(|rule| rule["apiGroups"] = json!(["certificates.k8s.io"]));
    admin.create(&format!("{rbac}/clusterroles"), &json!({"metadata": metadata, "rules": rules})).await?;
    let binding = json!({"metadata": metadata, "roleRef": {"kind": "ClusterRole", "name": user},
        "subjects": [{"kind": "User", "name": user}]});
    admin.create(&format!("{rbac}/clusterrolebindings"), &binding).await?;
    // A consistent list waits for the cache that the authorizer reads.
    for plural in ["clusterroles", "clusterrolebindings"] {
        admin.get(&format!("{rbac}/{plural}")).await?;
    }
    Session::open(stack.api_address(), &stack.tls_of(user, &[group])?).await
}

pub async fn run(stack: &Stack, admin: &mut Session) -> Result<()> {
    nodes_ask_only_for_what_their_pods_mount(stack, admin).await?;
    only_a_signer_answers_and_attests(stack, admin).await?;
    a_pod_has_few_certificates(stack).await
}

async fn nodes_ask_only_for_what_their_pods_mount(stack: &Stack, admin: &mut Session) -> Result<()> {
    let verb = "request-serviceaccounts-podcertificate-signer";
    let rule = json!({"verbs": [verb], "resources": ["example.com:granted"], "resourceNames": ["n1"]});
    let mut node = user_with(stack, admin, ("system:node:n1", "system:nodes"), vec![rule]).await?;
    let own = request(admin, "n1").await?;
    let other = request(admin, "other").await?["spec"].take();
    let others = |party: &str| {
        let [name, uid] = ["Name", "UID"].map(|part| format!("{party}{part}"));
        json!({&name: other[&name], &uid: other[&uid]})
    };
    for metadata in [json!({"finalizers": ["example.com/hold"]}), json!({"labels": {"a": "b"}})] {
        let pinned = patch::merge(own.clone(), &json!({"metadata": metadata}))?;
        expect(&mut node, Method::POST, REQUESTS, &pinned, "no annotations, finalizers or labels").await?;
    }
    for change in [json!({"uid": other["podUID"]}), json!({"kind": "Secret"}), json!({"blockOwnerDeletion": true})] {
        let owner =
            json!({"apiVersion": "v1", "kind": "Pod", "name": own["spec"]["podName"], "uid": own["spec"]["podUID"]});
        let owned =
            patch::merge(own.clone(), &json!({"metadata": {"ownerReferences": [patch::merge(owner, &change)?]}}))?;
        expect(&mut node, Method::POST, REQUESTS, &owned, "may be owned only by its pod").await?;
    }
    for (change, refusal) in [
        (json!({}), ""),
        (other.clone(), "which is not the requesting node \"n1\""),
        (others("pod"), "is not running on node \"n1\""),
        (others("serviceAccount"), "contains serviceAccountName (\"other\") that differs"),
        (json!({"podName": "none"}), "not found"),
        (json!({"podUID": "old"}), "contains pod UID (\"old\")"),
        (json!({"nodeUID": "old"}), "names node UID \"old\""),
        (json!({"serviceAccountUID": "old"}), "names service account UID \"old\""),
        (json!({"signerName": "example.com/another"}), "does not mount a podCertificate projected volume"),
        (json!({"signerName": "example.com/granted"}), ""),
    ] {
        expect(&mut node, Method::POST, REQUESTS, &patch::merge(own.clone(), &json!({"spec": change}))?, refusal)
            .await?;
    }
    Ok(())
}

async fn only_a_signer_answers_and_attests(stack: &Stack, admin: &mut Session) -> Result<()> {
    let write =
        json!({"verbs": ["create", "patch"], "resources": ["clustertrustbundles", "podcertificaterequests/status"]});
    let speak = json!({"verbs": ["attest", "sign"], "resources": ["signers"], "resourceNames": ["example.com/*"]});
    let mut writer = user_with(stack, admin, ("writer", "users"), vec![write.clone()]).await?;
    let mut signer = user_with(stack, admin, ("signer", "users"), vec![write, speak]).await?;
    let denied = json!({"status": {"conditions": [
        {"type": "Denied", "status": "True", "reason": "No", "message": "", "lastTransitionTime": time::now_rfc3339()},
    ]}});
    let status = format!("{REQUESTS}/n1/status");
    expect(&mut writer, Method::PATCH, &status, &denied, "User \"writer\" is not permitted to \"sign\"").await?;
    expect(&mut signer, Method::PATCH, &status, &denied, "").await?;
    let ca = pki::Ca::generate("anchor")?;
    let bundle = |name: &str, signer: &str| json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": ca.cert_pem()}});
    let refusal = "user not permitted to attest for signerName \"example.com/mounted\"";
    let attested = bundle("example.com:mounted:1", SIGNER);
    expect(&mut writer, Method::POST, BUNDLES, &bundle("plain", ""), "").await?;
    expect(&mut writer, Method::POST, BUNDLES, &attested, refusal).await?;
    expect(&mut signer, Method::POST, BUNDLES, &attested, "").await?;
    for (metadata, refusal) in
        [(json!({"labels": {"a": "b"}}), refusal), (json!({"finalizers": ["example.com/f"]}), "")]
    {
        let path = format!("{BUNDLES}/example.com:mounted:1");
        expect(&mut writer, Method::PATCH, &path, &json!({"metadata": metadata}), refusal).await?;
    }
    Ok(())
}

async fn a_pod_has_few_certificates(stack: &Stack) -> Result<()> {
    let tls = stack.tls_of("system:serviceaccount:kube-system:job-controller", &[])?;
    let mut controller = Session::open(stack.api_address(), &tls).await?;
    for (count, refusal) in [(17, "it has 17 podCertificate sources of 16"), (16, "")] {
        let source = |n: usize| json!({"podCertificate": {"signerName": SIGNER, "keyType": "RSA4096", "keyPath": n.to_string()}});
        let volume = json!({"name": "v", "projected": {"sources": (0..count).map(source).collect::<Vec<_>>()}});
        let spec =
            json!({"serviceAccountName": "n1", "containers": [{"name": "c", "image": "i"}], "volumes": [volume]});
        let pod = json!({"metadata": {"name": "many"}, "spec": spec});
        expect(&mut controller, Method::POST, &format!("{CORE}/pods"), &pod, refusal).await?;
    }
    Ok(())
}
