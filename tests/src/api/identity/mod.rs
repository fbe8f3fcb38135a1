//! Authentication by client certificate, service account token, bootstrap token, OpenID Connect and front proxy, plus
//! impersonation. Each method is tested with valid and invalid credentials.

mod accounts;
mod expiry;
mod issuer;
mod jwt;

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};

use super::session::{Reply, Session};
use crate::support::stack::Stack;
use issuer::Issuer;

/// API server flags; `{folder}` expands to the stack's directory.
pub const ARGUMENTS: &[&str] = &[
    "--authentication-config={folder}/authentication.yaml",
    BOOTSTRAP,
    "--requestheader-client-ca-file={folder}/front-ca.crt",
    "--requestheader-allowed-names=front",
];
pub const BOOTSTRAP: &str = "--enable-bootstrap-token-auth";
/// Timeout for a change to a file, role or bound object to take effect.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(60);
const REVIEW: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
const TOKEN: &str = "abcdef.0123456789abcdef";

pub async fn run(mut stack: Stack) -> Result<()> {
    let mut admin = Client::of(&stack, "root", &["system:masters"]).await?;
    let mut anonymous = Client(Session::open(stack.api_address(), &stack.tls_anonymous()?).await?);
    let issuer = Issuer::start(&stack).await?;
    issuer.check_tokens(&stack, &mut anonymous).await.context("OpenID Connect")?;
    certificates(&stack).await.context("certificates")?;
    front_proxy(&stack, &mut anonymous).await.context("front proxy")?;
    impersonation(&stack, &mut admin).await.context("impersonation")?;
    bootstrap(&mut admin, &mut anonymous).await.context("bootstrap tokens")?;
    accounts::run(&stack, &mut admin, &mut anonymous).await.context("tokens of service accounts")?;
    expiry::run(&stack, &mut admin).await.context("credential expiry on open connections")?;
    expiry::terminating(&mut admin, &mut anonymous).await.context("a pod that hangs in Terminating")?;
    signing(&stack, &mut admin).await.context("certificate signing requests")?;
    issuer.check_rotation(&mut anonymous).await.context("OpenID Connect key rotation")?;
    accounts::rotation(&mut stack).await.context("service account key rotation")
}

/// A session that asks the server for its authenticated identity.
pub struct Client(Session);

impl Client {
    /// Connects with a client certificate.
    async fn of(stack: &Stack, user: &str, groups: &[&str]) -> Result<Self> {
        Ok(Self(Session::open(stack.api_address(), &stack.tls_of(user, groups)?).await?))
    }

    async fn self_review(&mut self, headers: &[(&str, &str)]) -> Result<Reply> {
        let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
        let mut all = vec![("content-type", "application/json")];
        all.extend(headers);
        self.0.request_with(Method::POST, REVIEW, &all, body.to_string().into()).await
    }

    /// Returns the user that these headers authenticate as.
    async fn user_info(&mut self, headers: &[(&str, &str)]) -> Result<Value> {
        let response = self.self_review(headers).await?;
        let text = || String::from_utf8_lossy(&response.body).into_owned();
        ensure!(response.status == 201, "{headers:?}: {} {}", response.status, text());
        Ok(response.json()["status"]["userInfo"].clone())
    }

    /// Returns the user that this token authenticates as.
    async fn bearer(&mut self, token: &str) -> Result<Value> {
        self.user_info(&[("authorization", &format!("Bearer {token}"))]).await
    }

    /// Waits until the token is rejected.
    async fn wait_until_rejected(&mut self, token: &str, reason: &str) -> Result<()> {
        let header = format!("Bearer {token}");
        let deadline = Instant::now() + PROPAGATION_TIMEOUT;
        loop {
            let status = self.self_review(&[("authorization", &header)]).await?.status;
            if status == 401 {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "a token that {reason} got status {status}");
        }
    }

    /// Retries until the response has this status, for at most [`PROPAGATION_TIMEOUT`].
    async fn until(&mut self, status: u16, headers: &[(&str, &str)]) -> Result<()> {
        let deadline = Instant::now() + PROPAGATION_TIMEOUT;
        loop {
            let response = self.self_review(headers).await?;
            if response.status == status {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "{headers:?}: {} {}, not {status}", response.status, response.json());
        }
    }

    async fn patch(&mut self, path: &str, patch: &Value) -> Result<()> {
        let media = "application/merge-patch+json";
        let response = self.0.request(Method::PATCH, path, media, patch.to_string().into()).await?;
        ensure!(response.status == 200, "PATCH {path}: {} {}", response.status, response.json());
        Ok(())
    }

    /// Deletes at once, which must succeed.
    async fn delete(&mut self, path: &str) -> Result<()> {
        let response = self
            .0
            .request(Method::DELETE, &format!("{path}?gracePeriodSeconds=0"), "application/json", Bytes::new())
            .await?;
        ensure!(response.status == 200, "DELETE {path}: {} {}", response.status, response.json());
        Ok(())
    }
}

/// Asserts the user's name and groups, allowing for groups that the server adds.
fn expect_user(user: &Value, name: &str, groups: &[&str]) -> Result<()> {
    let found: Vec<&str> = user["groups"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let all = [groups, &["system:authenticated"]].concat();
    ensure!(user["username"] == name && found == all, "{name} of {all:?} was authenticated as {user}");
    Ok(())
}

/// The common name becomes the user, organizations become groups, and the certificate is the credential ID.
async fn certificates(stack: &Stack) -> Result<()> {
    let user = Client::of(stack, "jane", &["dev"]).await?.user_info(&[]).await?;
    expect_user(&user, "jane", &["dev"])?;
    let pem = std::fs::read_to_string(stack.path("jane.crt"))?;
    let der = pki::certificates_from_pem(&pem)?.into_iter().next().context("a certificate")?;
    let id = json!([format!("X509SHA256={}", pki::fingerprint(&der))]);
    ensure!(user["extra"]["authentication.kubernetes.io/credential-id"] == id, "{user}");
    let strange = stack.tls_untrusted("root", &["system:masters"])?;
    let status = Client(Session::open(stack.api_address(), &strange).await?).self_review(&[]).await?.status;
    ensure!(status == 401, "a certificate of another authority: {status}");
    Ok(())
}

/// No certificate is issued for an unchecked name, and the legacy all-purpose signer is not available.
async fn signing(stack: &Stack, admin: &mut Client) -> Result<()> {
    let path = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let request = |subject: &str, signer: &str| -> Result<Bytes> {
        let make = r#"openssl req -new -subj "$0" -key "$1" | base64 -w0"#;
        let generated = Command::new("sh").args(["-c", make, subject]).arg(stack.path("admin.key")).output()?;
        ensure!(!generated.stdout.is_empty(), "openssl: {}", String::from_utf8_lossy(&generated.stderr));
        let request = String::from_utf8(generated.stdout)?;
        let spec = json!({"signerName": signer, "usages": ["digital signature", "client auth"], "request": request});
        Ok(json!({"metadata": {"generateName": "signing-"}, "spec": spec}).to_string().into())
    };
    let mut node = Client::of(stack, "system:node:a", &["system:nodes"]).await?;
    let client = "kubernetes.io/kube-apiserver-client";
    let kubelet = "kubernetes.io/kube-apiserver-client-kubelet";
    let masters = "/O=dev/O=system:masters/CN=jane";
    for (is_node, subject, signer, status, part) in [
        (
            false,
            "/CN=jane",
            "kubernetes.io/legacy-unknown",
            422,
            "the legacy signerName is not allowed via this API version",
        ),
        (false, masters, client, 403, "signer with system:masters group is not allowed"),
        (
            true,
            "/O=system:nodes/CN=system:node:a/CN=system:node:b",
            kubelet,
            403,
            "can only create a node CSR with CN=system:node:a",
        ),
        (true, "/O=system:nodes/CN=system:node:b/CN=system:node:a", kubelet, 201, ""),
    ] {
        let who = if is_node { &mut node } else { &mut *admin };
        let response = who.0.request(Method::POST, path, "application/json", request(subject, signer)?).await?;
        let body = String::from_utf8_lossy(&response.body);
        ensure!(response.status == status && body.contains(part), "{subject} for {signer}: {} {body}", response.status);
    }
    Ok(())
}

/// Front proxy headers are trusted only together with the proxy's certificate.
async fn front_proxy(stack: &Stack, anonymous: &mut Client) -> Result<()> {
    let word = [
        ("x-remote-user", "jane"),
        ("x-remote-uid", "7"),
        ("x-remote-group", "dev"),
        ("x-remote-group", "ops"),
        ("x-remote-extra-example.org%2fteam", "blue"),
    ];
    let mut front = Client(Session::open(stack.api_address(), &stack.tls_front_proxy("front")?).await?);
    let user = front.user_info(&word).await?;
    expect_user(&user, "jane", &["dev", "ops"])?;
    ensure!(user["uid"] == "7" && user["extra"] == json!({"example.org/team": ["blue"]}), "{user}");
    ensure!(front.self_review(&[]).await?.status == 401, "a front proxy request without a user must be rejected");
    let mut other = Client(Session::open(stack.api_address(), &stack.tls_front_proxy("other")?).await?);
    ensure!(other.self_review(&word).await?.status == 401, "a proxy of another name");
    ensure!(anonymous.self_review(&word).await?.status == 401, "headers without a certificate");
    let user = Client::of(stack, "jim", &[]).await?.user_info(&word).await?;
    expect_user(&user, "jim", &[])
}

/// Each impersonation header needs its own permission.
async fn impersonation(stack: &Stack, admin: &mut Client) -> Result<()> {
    let headers = [
        ("impersonate-user", "jane"),
        ("impersonate-uid", "7"),
        ("impersonate-group", "dev"),
        ("impersonate-extra-example.org%2fteam", "blue"),
    ];
    let permissions = [
        ("", "users", "jane"),
        ("authentication.k8s.io", "uids", "7"),
        ("", "groups", "dev"),
        ("authentication.k8s.io", "userextras/example.org/team", "blue"),
    ];
    let roles = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
    let role = |rules: &[(&str, &str, &str)]| {
        let rule = |(group, resource, name): &(&str, &str, &str)| json!({"verbs": ["impersonate"], "apiGroups": [group], "resources": [resource], "resourceNames": [name]});
        json!({"metadata": {"name": "act"}, "rules": rules.iter().map(rule).collect::<Value>()})
    };
    admin.0.create(roles, &role(&[])).await?;
    let group = "rbac.authorization.k8s.io";
    let binding = json!({"metadata": {"name": "act"}, "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "act"},
        "subjects": [{"apiGroup": group, "kind": "User", "name": "jim"}]});
    admin.0.create("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", &binding).await?;
    let mut jim = Client::of(stack, "jim", &[]).await?;
    for (i, (group, resource, name)) in permissions.iter().enumerate() {
        let response = jim.self_review(&headers[..=i]).await?;
        let message = response.json()["message"].as_str().unwrap_or_default().to_owned();
        let expected = match i {
            0 => "cannot impersonate-on:user-info:create resource \"selfsubjectreviews\"".to_owned(),
            _ => format!("cannot impersonate resource \"{resource}\" in API group \"{group}\""),
        };
        ensure!(
            response.status == 403 && message.contains(&expected),
            "{name}: {} {message}, not {expected}",
            response.status
        );
        admin.patch(&format!("{roles}/act"), &role(&permissions[..=i])).await?;
        jim.until(201, &headers[..=i]).await?;
    }
    let user = jim.user_info(&headers).await?;
    expect_user(&user, "jane", &["dev"])?;
    ensure!(user["uid"] == "7" && user["extra"] == json!({"example.org/team": ["blue"]}), "{user}");
    let masters = [headers[0], ("impersonate-group", "system:masters")];
    ensure!(jim.self_review(&masters).await?.status == 403, "a group that was not granted");
    let user = admin.user_info(&[("impersonate-user", "system:serviceaccount:default:robot")]).await?;
    expect_user(
        &user,
        "system:serviceaccount:default:robot",
        &["system:serviceaccounts", "system:serviceaccounts:default"],
    )?;
    let alone = admin.self_review(&headers[2..3]).await?;
    ensure!(alone.status == 400, "a group without a user: {}", alone.status);
    impersonation_on_public_paths(&mut jim, admin).await
}

/// Impersonation also applies to public paths.
async fn impersonation_on_public_paths(jim: &mut Client, admin: &mut Client) -> Result<()> {
    let get = async |client: &mut Client, path: &str, user: &str| {
        let headers = [("impersonate-user", user)];
        client.0.request_with(Method::GET, path, if user.is_empty() { &[] } else { &headers }, Bytes::new()).await
    };
    for path in ["/version", "/healthz", "/livez", "/readyz"] {
        let refused = get(jim, path, "root").await?;
        ensure!(refused.status == 403, "{path} as a user that jim may not impersonate: {}", refused.status);
        let own = get(admin, path, "").await?;
        let others = get(admin, path, "jane").await?;
        let schema = |response: &Reply| response.headers.get("x-kubernetes-pf-flowschema-uid").cloned();
        ensure!((own.status, others.status) == (200, 200), "{path}: {}, as jane {}", own.status, others.status);
        ensure!(schema(&own) != schema(&others), "{path} as jane counts as the administrator's request");
    }
    let own = get(admin, "/livez/ping", "").await?;
    let others = get(admin, "/livez/ping", "jane").await?;
    ensure!((own.status, others.status) == (200, 403), "a single check: {}, as jane {}", own.status, others.status);
    Ok(())
}

/// A bootstrap token needs its Secret, and each field of the Secret can invalidate it.
async fn bootstrap(admin: &mut Client, anonymous: &mut Client) -> Result<()> {
    let secrets = "/api/v1/namespaces/kube-system/secrets";
    let good = json!({"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true",
        "expiration": "2999-01-01T00:00:00Z", "auth-extra-groups": "system:bootstrappers:worker,system:bootstrappers:rack-1"});
    let secret = json!({"metadata": {"name": "bootstrap-token-abcdef"}, "type": "bootstrap.kubernetes.io/token", "stringData": good});
    anonymous.wait_until_rejected(TOKEN, "has no secret yet").await?;
    admin.0.create(secrets, &secret).await?;
    let groups = ["system:bootstrappers", "system:bootstrappers:worker", "system:bootstrappers:rack-1"];
    expect_user(&anonymous.bearer(TOKEN).await?, "system:bootstrap:abcdef", &groups)?;
    anonymous.wait_until_rejected("abcdef.0123456789abcdee", "has another secret").await?;
    let own = format!("{secrets}/bootstrap-token-abcdef");
    for (key, value) in [
        ("expiration", "2020-01-01T00:00:00Z"),
        ("usage-bootstrap-authentication", "false"),
        ("auth-extra-groups", "system:masters"),
        ("token-id", "ghijkl"),
    ] {
        admin.patch(&own, &json!({"stringData": {key: value}})).await?;
        anonymous.wait_until_rejected(TOKEN, &format!("has {key} {value}")).await?;
        admin.patch(&own, &json!({"stringData": {key: good[key]}})).await?;
        anonymous.until(201, &[("authorization", &format!("Bearer {TOKEN}"))]).await?;
    }
    Ok(())
}
