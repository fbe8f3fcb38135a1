//! The files of ConfigMap, Secret, downward API and projected volumes. Pure.

use std::collections::HashMap;
use std::sync::Arc;

use serde_json::Value;

use super::Mounted;
use super::atomic::{File, Payload, is_safe};
use super::error::{TrustBundleError, VolumeError};
use crate::allowance::Allowance;
use crate::downward_api::{self, DownwardContext};
use crate::objects::{Kind, Lookup, data, keys};
use crate::pod::{
    Container, DownwardVolume, KeyToPath, Pod, ProjectedVolume, TokenProjection, TrustProjection, Volume,
};

const DEFAULT_MODE: u32 = 0o644;

/// Resolves a clusterTrustBundle projection to PEM.
pub type Anchors<'a> = dyn Fn(&TrustProjection) -> Result<Vec<u8>, TrustBundleError> + Sync + 'a;

/// Returns a file that the volume holds already.
pub type Written<'a> = dyn Fn(&str) -> Option<Vec<u8>> + 'a;

/// A pod's private key and its certificate chain, as PEM.
#[derive(Clone)]
pub struct Credential {
    pub key: String,
    pub chain: String,
}

/// By volume name and index of the podCertificate source.
pub type Credentials = HashMap<(String, usize), Result<Credential, Arc<dyn std::error::Error + Send + Sync>>>;

/// Inputs for setting up a pod's volumes.
pub struct Sources<'a> {
    pub pod: &'a Pod,
    pub allowance: Allowance,
    pub context: &'a DownwardContext,
    pub lookup: &'a Lookup<'a>,
    /// Bound PVs by pod volume name.
    pub volumes: &'a HashMap<String, Arc<Value>>,
    /// CSI and NFS volumes that are already mounted.
    pub prepared: &'a Mounted,
    pub anchors: &'a Anchors<'a>,
    /// Tokens by audience and lifetime.
    pub tokens: &'a HashMap<(String, i64), String>,
    pub credentials: &'a Credentials,
}

pub fn token_seconds(projection: &TokenProjection) -> i64 {
    projection.expiration_seconds.unwrap_or(3600)
}

/// Computes a generated volume's files, or returns `None` for other types.
pub fn payload(volume: &Volume, sources: &Sources<'_>, written: &Written<'_>) -> Result<Option<Payload>, VolumeError> {
    let mut files = Payload::new();
    if let Some(v) = &volume.config_map {
        object(&mut files, Kind::ConfigMap, &v.name, &v.items, v.default_mode, v.optional, sources)?;
    } else if let Some(v) = &volume.secret {
        object(&mut files, Kind::Secret, &v.secret_name, &v.items, v.default_mode, v.optional, sources)?;
    } else if let Some(v) = &volume.downward_api {
        downward(&mut files, v, v.default_mode, sources)?;
    } else if let Some(v) = &volume.projected {
        projected(&mut files, &volume.name, v, sources, written)?;
    } else {
        return Ok(None);
    }
    match files.keys().find(|p| !is_safe(p)) {
        Some(path) => Err(VolumeError::PathEscapes { volume: volume.name.clone(), path: path.to_owned() }),
        None => Ok(Some(files)),
    }
}

fn add(files: &mut Payload, path: String, file: File, sources: &Sources<'_>) -> Result<(), VolumeError> {
    sources.allowance.take_file(path.as_ref(), file.data.len())?;
    files.insert(path, file);
    Ok(())
}

fn object(
    files: &mut Payload,
    kind: Kind,
    name: &str,
    items: &[KeyToPath],
    mode: Option<u32>,
    optional: bool,
    sources: &Sources<'_>,
) -> Result<(), VolumeError> {
    let Some(object) = (sources.lookup)(kind, name) else {
        let kind_name = if kind == Kind::ConfigMap { "configmap" } else { "secret" };
        return if optional {
            Ok(())
        } else {
            Err(VolumeError::ObjectNotFound { kind: kind_name, name: name.to_owned() })
        };
    };
    let mode = mode.unwrap_or(DEFAULT_MODE);
    if items.is_empty() {
        for key in keys(kind, &object) {
            let content = data(kind, &object, &key).unwrap_or_default();
            add(files, key, File { data: content, mode, uid: None }, sources)?;
        }
        return Ok(());
    }
    for item in items {
        match data(kind, &object, &item.key) {
            Some(content) => {
                add(
                    files,
                    item.path.clone(),
                    File { data: content, mode: item.mode.unwrap_or(mode), uid: None },
                    sources,
                )?;
            }
            None if optional => {}
            None => {
                return Err(VolumeError::KeyNotFound {
                    kind: if kind == Kind::Secret { "secret" } else { "config" },
                    key: item.key.clone(),
                });
            }
        }
    }
    Ok(())
}

fn downward(
    files: &mut Payload,
    volume: &DownwardVolume,
    mode: Option<u32>,
    sources: &Sources<'_>,
) -> Result<(), VolumeError> {
    for item in &volume.items {
        let text = match (&item.field_ref, &item.resource_field_ref) {
            (Some(reference), _) => downward_api::field(sources.pod, sources.context, &reference.field_path)?,
            (_, Some(reference)) => downward_api::resource(sources.pod, None, sources.context, reference)?,
            _ => String::new(),
        };
        let mode = item.mode.or(mode).unwrap_or(DEFAULT_MODE);
        add(files, item.path.clone(), File { data: text.into_bytes(), mode, uid: None }, sources)?;
    }
    Ok(())
}

fn projected(
    files: &mut Payload,
    name: &str,
    volume: &ProjectedVolume,
    sources: &Sources<'_>,
    written: &Written<'_>,
) -> Result<(), VolumeError> {
    for (index, source) in volume.sources.iter().enumerate() {
        if let Some(source_type) = source.other.keys().next() {
            return Err(VolumeError::UnsupportedProjection { source_type: source_type.to_owned() });
        }
        if let Some(v) = &source.config_map {
            object(files, Kind::ConfigMap, &v.name, &v.items, volume.default_mode, v.optional, sources)?;
        }
        if let Some(v) = &source.secret {
            object(files, Kind::Secret, &v.name, &v.items, volume.default_mode, v.optional, sources)?;
        }
        if let Some(v) = &source.downward_api {
            downward(files, v, volume.default_mode, sources)?;
        }
        if let Some(token) = &source.service_account_token {
            let key = (token.audience.clone(), token_seconds(token));
            let text = sources.tokens.get(&key).ok_or(VolumeError::NoToken)?;
            let (mode, uid) = owner(sources.pod, volume.default_mode.unwrap_or(DEFAULT_MODE));
            add(files, token.path.clone(), File { data: text.clone().into_bytes(), mode, uid }, sources)?;
        }
        if let Some(bundle) = &source.cluster_trust_bundle {
            let (mode, uid) = owner(sources.pod, volume.default_mode.unwrap_or(DEFAULT_MODE));
            add(files, bundle.path.clone(), File { data: (sources.anchors)(bundle)?, mode, uid }, sources)?;
        }
        if let Some(certificate) = &source.pod_certificate {
            let found = sources.credentials.get(&(name.to_owned(), index)).ok_or(VolumeError::NoCredential)?;
            let (mode, uid) = owner(sources.pod, volume.default_mode.unwrap_or(DEFAULT_MODE));
            let found = found.as_ref();
            let contents = [
                (&certificate.credential_bundle_path, found.map(|it| format!("{}{}", it.key, it.chain))),
                (&certificate.key_path, found.map(|it| it.key.clone())),
                (&certificate.certificate_chain_path, found.map(|it| it.chain.clone())),
            ];
            for (path, text) in contents.into_iter().filter(|(path, _)| !path.is_empty()) {
                // After a restart of the kubelet, the pod goes on with its certificate until the signer gives another.
                let kept = |error| written(path).ok_or_else(|| VolumeError::Credential(Arc::clone(error)));
                add(
                    files,
                    path.clone(),
                    File { data: text.map(String::into_bytes).or_else(kept)?, mode, uid },
                    sources,
                )?;
            }
        }
    }
    Ok(())
}

/// Returns mode and owner for tokens, keys and trust bundles. They are private if all containers run as one user or
/// there is an fsGroup, whose access [`super::atomic`] adds.
fn owner(pod: &Pod, default_mode: u32) -> (u32, Option<u32>) {
    let user = |c: &Container| c.security_context.run_as_user.or(pod.spec.security_context.run_as_user);
    let mut users = pod.init_and_main_containers().map(user);
    let first = users.next().flatten();
    let owner = first.filter(|first| users.all(|u| u == Some(*first))).and_then(|u| u32::try_from(u).ok());
    let private = owner.is_some() || pod.spec.security_context.fs_group.is_some();
    (if private { 0o600 } else { default_mode }, owner)
}

/// Returns (path, content, mode) for assertions.
#[cfg(test)]
fn summary(files: &Payload) -> Vec<(String, String, u32)> {
    files.iter().map(|(p, f)| (p.clone(), String::from_utf8_lossy(&f.data).into_owned(), f.mode)).collect()
}

/// Lists (audience, lifetime in seconds) for each projected token.
pub fn token_requests(pod: &Pod) -> Vec<(String, i64)> {
    let projections = pod.spec.volumes.iter().filter_map(|v| v.projected.as_ref()).flat_map(|p| &p.sources);
    projections
        .filter_map(|s| s.service_account_token.as_ref())
        .map(|t| (t.audience.clone(), token_seconds(t)))
        .collect()
}

/// Parses a quantity as bytes; `None` unless it is positive.
pub fn size_limit(value: Option<&Value>) -> Option<i64> {
    match value {
        Some(Value::String(text)) => apimachinery::quantity::Quantity::parse(text).ok().map(|q| q.value()),
        Some(Value::Number(number)) => number.as_i64(),
        _ => None,
    }
    .filter(|n| *n > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn files(volume: Value) -> Result<Vec<(String, String, u32)>, VolumeError> {
        let pod = Pod::from_value(&json!({
            "metadata": {"name": "p", "namespace": "n", "labels": {"a": "b"}},
            "spec": {"containers": [{"name": "c", "securityContext": {"runAsUser": 1000}}], "volumes": [volume]},
        }))
        .unwrap();
        let lookup = |kind: Kind, name: &str| match (kind, name) {
            (Kind::ConfigMap, "m") => Some(Arc::new(json!({"data": {"x": "1", "y": "2"}}))),
            (Kind::Secret, "s") => Some(Arc::new(json!({"data": {"k": "dg=="}}))),
            _ => None,
        };
        let tokens = HashMap::from([((String::new(), 3600), "TOKEN".to_owned())]);
        let credential = Credential { key: "KEY".into(), chain: "CHAIN".into() };
        let credentials = Credentials::from([((String::new(), 4), Ok(credential))]);
        let context = DownwardContext::default();
        let volumes = HashMap::new();
        let prepared = Mounted::new();
        let sources = Sources {
            allowance: Allowance::for_volumes(),
            pod: &pod,
            context: &context,
            lookup: &lookup,
            volumes: &volumes,
            prepared: &prepared,
            anchors: &|bundle| bundle.name.clone().map(String::into_bytes).ok_or(TrustBundleError::NoMatch),
            tokens: &tokens,
            credentials: &credentials,
        };
        payload(&pod.spec.volumes[0], &sources, &|_| None).map(|p| summary(&p.unwrap()))
    }

    fn file(path: &str, data: &str, mode: u32) -> (String, String, u32) {
        (path.into(), data.into(), mode)
    }

    #[test]
    fn config_maps_give_all_keys_or_the_chosen_ones() {
        assert_eq!(files(json!({"configMap": {"name": "m"}})).unwrap(), [file("x", "1", 0o644), file("y", "2", 0o644)]);
        let some = json!({"configMap": {"name": "m", "defaultMode": 256, "items": [{"key": "y", "path": "d/z", "mode": 511}]}});
        assert_eq!(files(some).unwrap(), [file("d/z", "2", 0o777)]);
        assert_eq!(
            files(json!({"configMap": {"name": "none"}})).unwrap_err().to_string(),
            "configmap \"none\" not found"
        );
        assert!(files(json!({"configMap": {"name": "none", "optional": true}})).unwrap().is_empty());
    }

    #[test]
    fn projected_volumes_merge_their_sources() {
        let volume = json!({"projected": {"defaultMode": 420, "sources": [
            {"serviceAccountToken": {"path": "token"}}, {"secret": {"name": "s"}},
            {"downwardAPI": {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}},
            {"clusterTrustBundle": {"name": "roots", "path": "ca.pem"}},
            {"podCertificate": {"credentialBundlePath": "both", "certificateChainPath": "by"}},
        ]}});
        let expected = [
            file("both", "KEYCHAIN", 0o600),
            file("by", "CHAIN", 0o600),
            file("ca.pem", "roots", 0o600),
            file("k", "v", 0o644),
            file("labels", "a=\"b\"", 0o644),
            file("token", "TOKEN", 0o600),
        ];
        assert_eq!(files(volume).unwrap(), expected);
    }

    #[test]
    fn a_token_belongs_to_the_pods_user_and_group() {
        let of = |group: Value, users: &[Value]| {
            let containers: Vec<Value> = users.iter().map(|u| json!({"securityContext": {"runAsUser": u}})).collect();
            let spec = json!({"securityContext": {"fsGroup": group}, "containers": containers});
            owner(&Pod::from_value(&json!({"spec": spec})).unwrap(), 0o644)
        };
        let table = [
            (json!(null), vec![json!(1000), json!(1000)], (0o600, Some(1000))),
            (json!(2000), vec![json!(null)], (0o600, None)),
            (json!(2000), vec![json!(1000)], (0o600, Some(1000))),
            (json!(null), vec![json!(1000), json!(1)], (0o644, None)),
            (json!(null), vec![json!(null)], (0o644, None)),
        ];
        for (group, users, expected) in table {
            assert_eq!(of(group.clone(), &users), expected, "{group} {users:?}");
        }
    }

    #[test]
    fn unsupported_sources_are_reported() {
        let volume = json!({"projected": {"sources": [{"future": {}}]}});
        assert_eq!(files(volume).unwrap_err().to_string(), "projected source future is not supported by this kubelet");
    }

    #[test]
    fn paths_that_leave_the_volume_are_rejected() {
        let volume = json!({"name": "v", "configMap": {"name": "m", "items": [{"key": "x", "path": "../x"}]}});
        assert!(files(volume).unwrap_err().to_string().contains("not inside"));
    }
}
