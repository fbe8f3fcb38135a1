//! Builds and validates the claims of service account tokens. Pure.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::user::{CREDENTIAL_ID, UserInfo};
use api_resources::strategy::tree::{at, int_at, items, str_at};

/// Tolerated clock skew between machines, in seconds: tokens stay valid for this long after their expiry.
pub const LEEWAY: i64 = 60;
/// Lifetime requested by the ServiceAccount admission plugin. The kubelet refreshes such tokens accordingly, but they
/// stay valid for a year for clients that read the file only once.
const INJECTED_SECONDS: i64 = 3607;
const YEAR: i64 = 365 * 24 * 3600;
/// The longest lifetime that can be requested, in seconds. The controller that fills token secrets requests it.
pub const MAX_SECONDS: i64 = 1 << 32;

/// An object reference as (name, UID).
pub type Ref = (String, String);

/// The service account of a token and the objects that it is bound to. Deleting a bound object invalidates the token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bound {
    pub namespace: String,
    pub service_account: Ref,
    pub pod: Option<Ref>,
    /// The bound node or, if `pod` is set, that pod's node for information.
    pub node: Option<Ref>,
    pub secret: Option<Ref>,
}

#[derive(Clone, Copy, Debug)]
pub struct Lifetime {
    /// Requested lifetime in seconds.
    pub seconds: i64,
    /// Time of issue in Unix seconds.
    pub now: i64,
    /// Allows extending an injected token. Set if this server is the only audience.
    pub extend: bool,
}

/// A token whose signature, validity period and audience have been checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifiedToken {
    pub user: UserInfo,
    /// Intersection of the token's audiences and the requested ones.
    pub audiences: Vec<String>,
    pub namespace: String,
    pub service_account: String,
    pub sa_uid: String,
    /// The pod it is bound to.
    pub pod: Option<Ref>,
    /// The secret it is bound to.
    pub secret: Option<Ref>,
    /// The bound node, unless the token is bound to a pod.
    pub node: Option<Ref>,
    /// True if issued for a service account token secret, as recognized by the maximum lifetime.
    pub is_stored: bool,
}

/// Builds the claims of a new token.
pub fn build(issuer: &str, bound: &Bound, audiences: &[String], lifetime: Lifetime) -> Value {
    let object = |(name, uid): &Ref| json!({"name": name, "uid": uid});
    let mut private = json!({"namespace": bound.namespace, "serviceaccount": object(&bound.service_account)});
    for (key, target) in [("pod", &bound.pod), ("node", &bound.node), ("secret", &bound.secret)] {
        if let Some(target) = target {
            private[key] = object(target);
        }
    }
    let mut expiry = lifetime.now + lifetime.seconds;
    if lifetime.extend && lifetime.seconds == INJECTED_SECONDS && bound.pod.is_some() {
        private["warnafter"] = json!(expiry);
        expiry = lifetime.now + YEAR;
    }
    json!({
        "iss": issuer,
        "sub": user_name(&bound.namespace, &bound.service_account.0),
        "aud": audiences,
        "iat": lifetime.now,
        "nbf": lifetime.now,
        "exp": expiry,
        "jti": uuid::Uuid::new_v4().to_string(),
        "kubernetes.io": private,
    })
}

/// Returns the user name of a service account.
pub fn user_name(namespace: &str, name: &str) -> String {
    format!("system:serviceaccount:{namespace}:{name}")
}

/// Validates the claims of a token whose signature has been verified.
pub fn check(claims: &Value, issuers: &[String], audiences: &[String], now: i64) -> Result<VerifiedToken, String> {
    let issuer = str_at(claims, &["iss"]);
    if !issuers.iter().any(|i| i == issuer) {
        return Err(format!("the token's issuer {issuer:?} is not this cluster"));
    }
    match int_at(claims, &["exp"]) {
        Some(exp) if now <= exp + LEEWAY => {}
        _ => return Err("service account token has expired".into()),
    }
    if int_at(claims, &["nbf"]).is_some_and(|nbf| now + LEEWAY < nbf) {
        return Err("service account token is not valid yet".into());
    }
    let single = claims["aud"].as_str();
    let own: Vec<&str> = items(claims, &["aud"]).iter().filter_map(Value::as_str).chain(single).collect();
    let fitting: Vec<String> = audiences.iter().filter(|a| own.contains(&a.as_str())).cloned().collect();
    if fitting.is_empty() {
        return Err(format!("token audiences {own:?} is invalid for the target audiences {audiences:?}"));
    }
    let private = at(claims, &["kubernetes.io"]).ok_or("the token is not bound to a service account")?;
    let target =
        |key: &str| at(private, &[key]).map(|o| (str_at(o, &["name"]).to_owned(), str_at(o, &["uid"]).to_owned()));
    let namespace = str_at(private, &["namespace"]).to_owned();
    let (service_account, sa_uid) = target("serviceaccount").ok_or("the token names no service account")?;
    let name = user_name(&namespace, &service_account);
    if str_at(claims, &["sub"]) != name || namespace.is_empty() || service_account.is_empty() {
        return Err("the token's subject does not match its service account".into());
    }
    let pod = target("pod");
    let node = target("node");
    let secret = target("secret");
    let groups = ["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")];
    let mut user = UserInfo::authenticated(name, groups);
    user.uid.clone_from(&sa_uid);
    user.extra = extra(str_at(claims, &["jti"]), pod.as_ref(), node.as_ref());
    let node = node.filter(|_| pod.is_none());
    let is_stored =
        int_at(claims, &["exp"]).zip(int_at(claims, &["iat"])).is_some_and(|(end, begin)| end - begin >= MAX_SECONDS);
    Ok(VerifiedToken { user, audiences: fitting, namespace, service_account, sa_uid, pod, secret, node, is_stored })
}

fn extra(id: &str, pod: Option<&Ref>, node: Option<&Ref>) -> BTreeMap<String, Vec<String>> {
    let mut extra = BTreeMap::new();
    if !id.is_empty() {
        extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]);
    }
    for (kind, target) in [("pod", pod), ("node", node)] {
        if let Some((name, uid)) = target {
            extra.insert(format!("authentication.kubernetes.io/{kind}-name"), vec![name.clone()]);
            extra.insert(format!("authentication.kubernetes.io/{kind}-uid"), vec![uid.clone()]);
        }
    }
    extra
}
