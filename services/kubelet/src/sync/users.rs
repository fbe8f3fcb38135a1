//! User namespaces (KEP-127): each pod with `hostUsers: false` maps to its own unprivileged range of host IDs.

use std::fs;
use std::path::Path;

use cri_api::v1;
use daemon::fs::{WriteOptions, write_atomic};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::error::{SandboxError, UserNamespaceError};
use crate::path_error::PathError;
use crate::pod::Pod;
use crate::volumes;

/// Number of IDs per pod.
const LENGTH: u32 = 65_536;
/// Stored in the pod directory in upstream's format, so that either kubelet can take over.
const FILE: &str = "userns";
/// Serializes allocation so that two pods never get the same range.
static ALLOCATION_LOCK: Mutex<()> = Mutex::new(());

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserNamespace {
    uid_mappings: Vec<Mapping>,
    gid_mappings: Vec<Mapping>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mapping {
    host_id: u32,
    container_id: u32,
    length: u32,
}

impl UserNamespace {
    /// Loads or allocates the pod's ID mappings, if it needs any. They are stored in the pod directory, which must
    /// exist.
    pub async fn of(root: &Path, pod: &Pod) -> Result<Option<Self>, UserNamespaceError> {
        if pod.spec.host_users != Some(false) {
            return Ok(None);
        }
        let root = root.to_owned();
        let uid = pod.metadata.uid.clone();
        daemon::task::blocking(move || Self::load_or_allocate(&root, &uid)).await.map(Some)
    }

    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    fn load_or_allocate(root: &Path, pod_uid: &str) -> Result<Self, UserNamespaceError> {
        let _guard = ALLOCATION_LOCK.lock();
        if let Some(own) = read(root, pod_uid)? {
            return Ok(own);
        }
        let mut taken = Vec::new();
        for uid in volumes::pod_uids(root) {
            let mappings = read(root, &uid)?.map(|u| [u.uid_mappings, u.gid_mappings].concat());
            taken.extend(mappings.unwrap_or_default());
        }
        let host_id = free(&taken).ok_or(UserNamespaceError::Exhausted)?;
        let mapping = vec![Mapping { host_id, container_id: 0, length: LENGTH }];
        let own = Self { uid_mappings: mapping.clone(), gid_mappings: mapping };
        let path = volumes::pod_dir(root, pod_uid).join(FILE);
        let text = serde_json::to_vec(&own)?;
        write_atomic(&path, &text, WriteOptions::PUBLIC.durable()).map_err(|e| PathError::new(&path, e))?;
        Ok(own)
    }

    pub fn apply_to_sandbox(&self, config: &mut v1::PodSandboxConfig) {
        let context = config.linux.as_mut().and_then(|linux| linux.security_context.as_mut());
        self.enter(context.and_then(|context| context.namespace_options.as_mut()));
    }

    /// Applies the mappings to a container and its mounts, so that file ownership appears as on the host.
    pub fn apply_to_container(&self, config: &mut v1::ContainerConfig) {
        let context = config.linux.as_mut().and_then(|linux| linux.security_context.as_mut());
        self.enter(context.and_then(|context| context.namespace_options.as_mut()));
        // With mappings, containerd 2.1 fails to mount an image a second time, as for a restart.
        for mount in config.mounts.iter_mut().filter(|mount| mount.image.is_none()) {
            (mount.uid_mappings, mount.gid_mappings) = (to_cri(&self.uid_mappings), to_cri(&self.gid_mappings));
        }
    }

    fn enter(&self, options: Option<&mut v1::NamespaceOption>) {
        if let Some(options) = options {
            options.userns_options = Some(v1::UserNamespace {
                mode: v1::NamespaceMode::Pod.into(),
                uids: to_cri(&self.uid_mappings),
                gids: to_cri(&self.gid_mappings),
            });
        }
    }
}

/// Checks that the runtime handler supports user namespaces. The default handler has an empty name.
pub fn supported(handlers: &[v1::RuntimeHandler], name: &str) -> Result<(), SandboxError> {
    if handlers.is_empty() {
        return Err(SandboxError::RuntimeWithoutUserNamespaces);
    }
    let handler = handlers
        .iter()
        .find(|h| h.name == name)
        .ok_or_else(|| SandboxError::UnknownHandler { name: name.to_owned() })?;
    match handler.features {
        Some(features) if features.user_namespaces => Ok(()),
        _ => Err(SandboxError::HandlerWithoutUserNamespaces { name: name.to_owned() }),
    }
}

fn read(root: &Path, uid: &str) -> Result<Option<UserNamespace>, UserNamespaceError> {
    let path = volumes::pod_dir(root, uid).join(FILE);
    match fs::read(&path) {
        Ok(text) => serde_json::from_slice(&text).map(Some).map_err(|e| PathError::new(&path, e).into()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(PathError::new(&path, error).into()),
    }
}

/// Finds the first free range. The lowest one is reserved for the host.
fn free(taken: &[Mapping]) -> Option<u32> {
    let overlaps = |start: u32, other: &Mapping| {
        let start = u64::from(start);
        let other_start = u64::from(other.host_id);
        start < other_start + u64::from(other.length) && other_start < start + u64::from(LENGTH)
    };
    (1..u32::MAX / LENGTH).map(|range| range * LENGTH).find(|start| !taken.iter().any(|other| overlaps(*start, other)))
}

fn to_cri(mappings: &[Mapping]) -> Vec<v1::IdMapping> {
    let one = |m: &Mapping| v1::IdMapping { host_id: m.host_id, container_id: m.container_id, length: m.length };
    mappings.iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[tokio::test]
    async fn pods_get_distinct_stable_id_ranges() {
        let root = std::env::temp_dir().join(format!("kubelet-users-{}", std::process::id()));
        let of = async |uid: &str, host_users: bool| {
            fs::create_dir_all(volumes::pod_dir(&root, uid)).unwrap();
            let pod = json!({"metadata": {"uid": uid}, "spec": {"hostUsers": host_users}});
            let users = UserNamespace::of(&root, &Pod::from_value(&pod).unwrap()).await.unwrap();
            users.map(|users| users.uid_mappings[0].host_id)
        };
        let all = [of("a", false).await, of("node", true).await, of("b", false).await, of("a", false).await];
        assert_eq!(all, [Some(65_536), None, Some(131_072), Some(65_536)]);
        volumes::teardown(&root, "a").unwrap();
        let later = [of("c", false).await, of("d", false).await];
        assert_eq!(later, [Some(65_536), Some(196_608)], "the first pod's IDs are released");
        fs::write(volumes::pod_dir(&root, "b").join(FILE), "?").unwrap();
        let pod = Pod::from_value(&json!({"metadata": {"uid": "b"}, "spec": {"hostUsers": false}})).unwrap();
        assert!(
            UserNamespace::of(&root, &pod).await.unwrap_err().to_string().contains("pods/b/userns: "),
            "the error names the corrupt file"
        );
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn free_ranges_avoid_overlaps_and_can_run_out() {
        let all = [Mapping { host_id: 0, container_id: 0, length: u32::MAX }];
        assert_eq!(free(&all), None);
        // An unaligned range, as another kubelet might have allocated.
        assert_eq!(free(&[Mapping { host_id: 70_000, container_id: 0, length: 70_000 }]), Some(196_608));
    }

    #[test]
    fn handlers() {
        let handler = |name: &str, user_namespaces| v1::RuntimeHandler {
            name: name.into(),
            features: Some(v1::RuntimeHandlerFeatures { user_namespaces, ..Default::default() }),
        };
        let all = [handler("", true), handler("gvisor", false)];
        supported(&all, "").unwrap();
        for (handlers, name, expected) in [
            (&all[..0], "", "can't set `spec.hostUsers: false`, runtime does not support user namespaces"),
            (&all, "gvisor", "RuntimeClass handler \"gvisor\" does not support user namespaces"),
            (&all, "kata", "the handler \"kata\" is not known"),
        ] {
            assert_eq!(supported(handlers, name).unwrap_err().to_string(), expected);
        }
    }
}
