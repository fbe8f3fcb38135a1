//! Service account tokens: audiences, expiry, bound objects and signing keys.

use std::fs;

use anyhow::{Result, ensure};
use http::Method;
use serde_json::{Value, json};

use super::super::session::Reply;
use super::{BOOTSTRAP, Client, TOKEN, expect_user, jwt};
use crate::support::stack::Stack;

const DEFAULT: &str = "/api/v1/namespaces/default";
const GROUPS: [&str; 2] = ["system:serviceaccounts", "system:serviceaccounts:default"];
const ROBOT: &str = "system:serviceaccount:default:robot";

async fn request_token(admin: &mut Client, account: &str, spec: &Value) -> Result<Reply> {
    let path = format!("{DEFAULT}/serviceaccounts/{account}/token");
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
    admin.0.request(Method::POST, &path, "application/json", request.to_string().into()).await
}

async fn token(admin: &mut Client, spec: &Value) -> Result<String> {
    token_of(admin, "robot", spec).await
}

/// Requests a token of an account in the namespace `default`.
pub async fn token_of(admin: &mut Client, account: &str, spec: &Value) -> Result<String> {
    let response = request_token(admin, account, spec).await?;
    let created = response.json();
    ensure!(response.status == 201, "{spec}: {} {created}", response.status);
    Ok(created["status"]["token"].as_str().unwrap_or_default().to_owned())
}

pub async fn run(stack: &Stack, admin: &mut Client, anonymous: &mut Client) -> Result<()> {
    admin.0.create(&format!("{DEFAULT}/serviceaccounts"), &json!({"metadata": {"name": "robot"}})).await?;
    let plain = token(admin, &json!({})).await?;
    let user = anonymous.bearer(&plain).await?;
    expect_user(&user, ROBOT, &GROUPS)?;
    let id = jwt::claims(&plain)?["jti"].as_str().unwrap_or_default().to_owned();
    ensure!(user["extra"]["authentication.kubernetes.io/credential-id"] == json!([format!("JTI={id}")]), "{user}");
    check_invalid_requests(admin).await?;
    check_forged_tokens(stack, anonymous, &plain).await?;
    audiences(admin, anonymous).await?;
    check_bound_tokens(admin, anonymous).await?;
    admin.delete(&format!("{DEFAULT}/serviceaccounts/robot")).await?;
    anonymous.wait_until_rejected(&plain, "belongs to a deleted account").await?;
    admin.0.create(&format!("{DEFAULT}/serviceaccounts"), &json!({"metadata": {"name": "robot"}})).await?;
    anonymous.wait_until_rejected(&plain, "belongs to a recreated account").await
}

async fn check_invalid_requests(admin: &mut Client) -> Result<()> {
    let pod = |uid: &str| json!({"boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "none", "uid": uid}});
    for (spec, status, part) in [
        (json!({"expirationSeconds": 599}), 422, "may not specify a duration less than 10 minutes"),
        (json!({"expirationSeconds": 1i64 << 33}), 422, "may not specify a duration larger than 2^32 seconds"),
        (json!({"boundObjectRef": {"kind": "ConfigMap", "name": "x"}}), 400, "cannot bind token to object of type"),
        (pod(""), 404, "pods \"none\" not found"),
    ] {
        let response = request_token(admin, "robot", &spec).await?;
        let message = response.json()["message"].as_str().unwrap_or_default().to_owned();
        ensure!(response.status == status && message.contains(part), "{spec}: {} {message}", response.status);
    }
    Ok(())
}

/// Tries tokens with one altered claim, signed with the cluster's key or a foreign one.
async fn check_forged_tokens(stack: &Stack, anonymous: &mut Client, good: &str) -> Result<()> {
    let own = fs::read_to_string(stack.path("sa.key"))?;
    let stranger = pki::service_account_key()?;
    let kid = jwt::kid(good)?;
    let signed = |key: &str, claim: &str, value: Value| -> Result<String> {
        let mut claims = jwt::claims(good)?;
        claims[claim] = value;
        jwt::sign(key, &kid, &claims)
    };
    let again = signed(&own, "iat", json!(jwt::now()))?;
    expect_user(&anonymous.bearer(&again).await?, ROBOT, &GROUPS)?;
    for (claim, value) in [
        ("exp", json!(jwt::now() - 120)),
        ("nbf", json!(jwt::now() + 600)),
        ("aud", json!(["vault"])),
        ("iss", json!("https://elsewhere.example.com")),
        ("sub", json!("system:serviceaccount:kube-system:robot")),
    ] {
        let reason = format!("has {claim} {value}");
        anonymous.wait_until_rejected(&signed(&own, claim, value)?, &reason).await?;
    }
    let theirs = signed(stranger.private_pem(), "iat", json!(jwt::now()))?;
    anonymous.wait_until_rejected(&theirs, "was signed by an unknown key").await
}

/// A token for another audience is rejected; a TokenReview reports its audiences.
async fn audiences(admin: &mut Client, anonymous: &mut Client) -> Result<()> {
    let vault = token(admin, &json!({"audiences": ["vault"], "expirationSeconds": 600})).await?;
    anonymous.wait_until_rejected(&vault, "has another audience").await?;
    let claims = jwt::claims(&vault)?;
    let lifetime = claims["exp"].as_i64().unwrap_or_default() - claims["iat"].as_i64().unwrap_or_default();
    ensure!(claims["aud"] == json!(["vault"]) && lifetime == 600, "{claims}");
    for (audiences, good) in [(json!(["vault", "other"]), true), (json!(["other"]), false), (Value::Null, false)] {
        let review = json!({"spec": {"token": vault, "audiences": audiences}});
        let status = admin.0.create("/apis/authentication.k8s.io/v1/tokenreviews", &review).await?["status"].clone();
        let right = if good {
            status["authenticated"] == true
                && status["audiences"] == json!(["vault"])
                && status["user"]["username"] == ROBOT
        } else {
            status["authenticated"] != true && status["error"].is_string()
        };
        ensure!(right, "reviewed for {audiences}: {status}");
    }
    Ok(())
}

/// A token is invalid once its bound object is deleted, even if the name is reused.
async fn check_bound_tokens(admin: &mut Client, anonymous: &mut Client) -> Result<()> {
    let pod = json!({"metadata": {"name": "b"}, "spec": {"serviceAccountName": "robot", "containers": [{"name": "c", "image": "i"}]}});
    let plain = json!({"metadata": {"name": "b"}});
    for (kind, path, object) in [
        ("Pod", format!("{DEFAULT}/pods"), &pod),
        ("Secret", format!("{DEFAULT}/secrets"), &plain),
        ("Node", "/api/v1/nodes".to_owned(), &plain),
    ] {
        let created = admin.0.create(&path, object).await?;
        let spec = json!({"boundObjectRef": {"kind": kind, "apiVersion": "v1", "name": "b", "uid": created["metadata"]["uid"]}});
        let token = token(admin, &spec).await?;
        let user = anonymous.bearer(&token).await?;
        expect_user(&user, ROBOT, &GROUPS)?;
        let key = format!("authentication.kubernetes.io/{}-uid", kind.to_lowercase());
        let is_reported = kind == "Secret" || user["extra"][key] == json!([created["metadata"]["uid"]]);
        ensure!(is_reported, "the user info lacks the bound {kind}: {user}");
        admin.delete(&format!("{path}/b")).await?;
        anonymous.wait_until_rejected(&token, &format!("is bound to a deleted {kind}")).await?;
        admin.0.create(&path, object).await?;
        anonymous.wait_until_rejected(&token, &format!("is bound to a recreated {kind}")).await?;
        let response = request_token(admin, "robot", &spec).await?;
        ensure!(response.status == 409, "a {kind} of another uid: {}", response.status);
        admin.delete(&format!("{path}/b")).await?;
    }
    Ok(())
}

/// After key rotation, old tokens stay valid while the old public key is configured.
pub async fn rotation(stack: &mut Stack) -> Result<()> {
    let (mut admin, _) = open(stack).await?;
    let old = token(&mut admin, &json!({})).await?;
    ensure!(published_key_ids(&mut admin).await? == [jwt::kid(&old)?], "expected only the old key to be published");
    let [old_file, new_key, new_file] = ["old.pub", "sa.key", "sa.pub"].map(|name| stack.path(name));
    fs::rename(&new_file, &old_file)?;
    let key = pki::service_account_key()?;
    fs::write(new_key, key.private_pem())?;
    fs::write(new_file, key.public_pem())?;
    let flag = format!("--service-account-key-file={}", old_file.display());
    restart_api(stack, |arguments| {
        arguments.push(flag.clone());
        arguments.retain(|argument| argument != BOOTSTRAP);
    })
    .await?;
    let (mut admin, mut anonymous) = open(stack).await?;
    let new = token(&mut admin, &json!({})).await?;
    let kids = published_key_ids(&mut admin).await?;
    let expected = [jwt::kid(&new)?, jwt::kid(&old)?];
    ensure!(expected[0] != expected[1] && kids == expected, "{kids:?} are published, not {expected:?}");
    for token in [&old, &new] {
        expect_user(&anonymous.bearer(token).await?, ROBOT, &GROUPS)?;
    }
    anonymous.wait_until_rejected(TOKEN, "needs the disabled bootstrap authenticator").await?;
    let configuration = admin.0.get("/.well-known/openid-configuration").await?.json();
    let issuer = jwt::claims(&new)?["iss"].as_str().unwrap_or_default().to_owned();
    let right =
        configuration["issuer"] == issuer.as_str() && configuration["jwks_uri"] == format!("{issuer}/openid/v1/jwks");
    ensure!(right, "{configuration}");
    restart_api(stack, |arguments| arguments.retain(|argument| *argument != flag)).await?;
    let (mut admin, mut anonymous) = open(stack).await?;
    ensure!(published_key_ids(&mut admin).await? == [jwt::kid(&new)?], "the old key is still published");
    anonymous.wait_until_rejected(&old, "was signed by a removed key").await?;
    expect_user(&anonymous.bearer(&new).await?, ROBOT, &GROUPS)
}

async fn open(stack: &Stack) -> Result<(Client, Client)> {
    let anonymous = super::Session::open(stack.api_address(), &stack.tls_anonymous()?).await?;
    Ok((Client::of(stack, "root", &["system:masters"]).await?, Client(anonymous)))
}

async fn restart_api(stack: &mut Stack, change: impl FnOnce(&mut Vec<String>)) -> Result<()> {
    let ended = tokio::task::block_in_place(|| stack.stop_api())?;
    ensure!(ended.success(), "the API server did not exit cleanly: {ended}");
    change(stack.api_arguments());
    stack.run_api().await
}

/// Returns the published key IDs, the signing key first.
async fn published_key_ids(admin: &mut Client) -> Result<Vec<String>> {
    let keys = admin.0.get("/openid/v1/jwks").await?.json();
    let names = keys["keys"].as_array().into_iter().flatten().filter_map(|key| key["kid"].as_str());
    Ok(names.map(str::to_owned).collect())
}
