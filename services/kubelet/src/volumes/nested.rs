//! Mount points for volumes nested inside a generated volume. The runtime cannot create them because the outer volume
//! is read-only. Pure.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::pod::Pod;

/// Returns the mount points needed inside `volume`, as relative paths.
pub fn mount_points(pod: &Pod, volume: &str) -> BTreeSet<PathBuf> {
    let mut mount_points = BTreeSet::new();
    for container in pod.init_and_main_containers() {
        let own = container.volume_mounts.iter().filter(|mount| mount.name == volume);
        let own: BTreeSet<Vec<&str>> = own.map(|mount| components(&mount.mount_path)).collect();
        let mounts: BTreeSet<Vec<&str>> = container.volume_mounts.iter().map(|m| components(&m.mount_path)).collect();
        // In this order, each path follows those that contain it. It belongs to the innermost of them.
        let mut enclosing: Vec<&Vec<&str>> = Vec::new();
        for path in &mounts {
            while enclosing.pop_if(|outer| !path.starts_with(outer)).is_some() {}
            if let Some(outer) = enclosing.last().filter(|outer| own.contains(**outer)) {
                mount_points.insert(path[outer.len()..].iter().collect());
            }
            enclosing.push(path);
        }
    }
    mount_points
}

/// Splits a path, resolving `.` and `..` lexically.
fn components(path: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn nested_volumes_get_mount_points() {
        let mounts: Vec<_> = [("a", "/etc/app"), ("b", "/etc/app/tls/"), ("c", "/etc/app/tls/ca"), ("d", "/etc/apps")]
            .map(|(name, path)| json!({"name": name, "mountPath": path}))
            .into();
        let pod = Pod::from_value(&json!({"spec": {"containers": [{"volumeMounts": mounts}]}})).unwrap();
        let of = |volume: &str| mount_points(&pod, volume).into_iter().collect::<Vec<_>>();
        assert_eq!((of("a"), of("b")), (vec![PathBuf::from("tls")], vec![PathBuf::from("ca")]));
        assert!(of("c").is_empty() && of("d").is_empty());
        assert_eq!(components("/a/../../b/./c"), ["b", "c"]);
    }
}
