//! Builds the CRI container configuration. Pure except for subPath mounts.

use std::collections::HashMap;
use std::path::Path;

use cri_api::v1;

use super::error::ContainerConfigError;
use super::images::LocalImage;
use super::{plan, security};
use crate::allowance::Allowance;
use crate::expansion::expand;
use crate::observed::labels;
use crate::pod::{Container, Pod, VolumeMount};
use crate::resources;
use crate::runtime::Version;
use crate::signal;
use crate::volumes::{self, Mounted, Source, sub_path};

/// Inputs to the container configuration besides the spec.
#[derive(Debug)]
pub struct ContainerInput<'a> {
    /// Restarts before this instance.
    pub attempt: u32,
    pub image: &'a LocalImage,
    pub env: &'a [(String, String)],
    pub mounted: &'a Mounted,
    pub hosts_file: &'a Path,
    pub message_file: &'a Path,
    pub node: resources::NodeResources,
    pub security: &'a security::NodeSecurity,
    /// ID of the container whose PID namespace an ephemeral container joins.
    pub target: Option<&'a str>,
    /// Runtime support for recursive read-only mounts.
    pub recursive_read_only: bool,
    /// Needed only for image volumes.
    pub runtime: &'a Version,
    /// Directory for subPath bind mounts.
    pub sub_paths: &'a Path,
}

pub fn config(
    pod: &Pod,
    container: &Container,
    parts: &ContainerInput<'_>,
) -> Result<v1::ContainerConfig, ContainerConfigError> {
    let values: HashMap<&str, &str> = parts.env.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let get = |name: &str| values.get(name).map(|value| (*value).to_owned());
    let allowance = Allowance::for_process("the command");
    let expanded = |list: &[String]| list.iter().map(|t| expand(t, &get, &allowance)).collect::<Result<Vec<_>, _>>();
    Ok(v1::ContainerConfig {
        metadata: Some(v1::ContainerMetadata { name: container.name.clone(), attempt: parts.attempt }),
        image: Some(v1::ImageSpec {
            image: parts.image.id.clone(),
            user_specified_image: container.image.clone(),
            ..Default::default()
        }),
        command: expanded(&container.command)?,
        args: expanded(&container.args)?,
        working_dir: container.working_dir.clone(),
        envs: parts.env.iter().map(|(key, value)| v1::KeyValue { key: key.clone(), value: value.clone() }).collect(),
        mounts: mounts(pod, container, parts, &get)?,
        devices: devices(pod, container, parts)?,
        labels: HashMap::from([
            (labels::CONTAINER_NAME.to_owned(), container.name.clone()),
            (labels::POD_NAME.to_owned(), pod.metadata.name.clone()),
            (labels::POD_NAMESPACE.to_owned(), pod.metadata.namespace.clone()),
            (labels::POD_UID.to_owned(), pod.metadata.uid.clone()),
        ]),
        annotations: annotations(pod, container, parts.attempt),
        log_path: format!("{}/{}.log", container.name, parts.attempt),
        stdin: container.stdin,
        stdin_once: container.stdin_once,
        tty: container.tty,
        stop_signal: container.stop_signal().map_or(Ok(0), signal::to_cri)?,
        linux: Some(v1::LinuxContainerConfig {
            resources: Some(resources::resources(pod, container, &parts.node)),
            security_context: Some(security::context(pod, container, &parts.image.user, parts.security, parts.target)),
        }),
        ..Default::default()
    })
}

/// Returns `terminationMessagePath` or its default.
pub fn message_path(container: &Container) -> &str {
    if container.termination_message_path.is_empty() {
        "/dev/termination-log"
    } else {
        &container.termination_message_path
    }
}

fn annotations(pod: &Pod, container: &Container, attempt: u32) -> HashMap<String, String> {
    let policy =
        if container.termination_message_policy.is_empty() { "File" } else { &container.termination_message_policy };
    HashMap::from([
        (labels::CONTAINER_HASH.to_owned(), plan::spec_hash(container)),
        (labels::RESTART_COUNT.to_owned(), attempt.to_string()),
        (labels::MESSAGE_PATH.to_owned(), message_path(container).to_owned()),
        (labels::MESSAGE_POLICY.to_owned(), policy.to_owned()),
        (labels::GRACE_PERIOD.to_owned(), pod.grace_period().to_string()),
    ])
}

fn mounts(
    pod: &Pod,
    container: &Container,
    parts: &ContainerInput<'_>,
    get: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<v1::Mount>, ContainerConfigError> {
    let mut list = Vec::new();
    for (index, mount) in container.volume_mounts.iter().enumerate() {
        let volume = parts
            .mounted
            .get(&mount.name)
            .ok_or_else(|| ContainerConfigError::UnknownVolume { name: mount.name.clone() })?;
        let sub =
            if mount.sub_path_expr.is_empty() { mount.sub_path.clone() } else { resolved(&mount.sub_path_expr, get)? };
        if sub.starts_with('/') {
            return Err(ContainerConfigError::AbsoluteSubPath { sub_path: sub });
        }
        if sub.split('/').any(|part| part == "..") {
            return Err(ContainerConfigError::SubPathBacksteps { sub_path: sub });
        }
        let recursive = recursive(mount, parts.recursive_read_only)?;
        list.push(match volume {
            Source::Path(path) => {
                let host = if sub.is_empty() {
                    path.clone()
                } else {
                    let target = parts.sub_paths.join(&mount.name).join(&container.name).join(index.to_string());
                    sub_path::bind(path, &sub, &target).map_err(|error| {
                        tracing::warn!(pod = %pod.full_name(), container = container.name, %error, "subPath rejected");
                        ContainerConfigError::PrepareSubPath {
                            mount: mount.name.clone(),
                            container: container.name.clone(),
                        }
                    })?
                };
                let host_path = host.to_string_lossy().into_owned();
                v1::Mount { host_path, recursive_read_only: recursive, ..one_mount(pod, mount) }
            }
            Source::Image(_) if !parts.runtime.mounts_images() => {
                let runtime = parts.runtime.to_string();
                return Err(ContainerConfigError::ImageVolumeUnsupported { name: mount.name.clone(), runtime });
            }
            Source::Image(_) if !sub.is_empty() && !parts.runtime.mounts_image_sub_paths() => {
                let runtime = parts.runtime.to_string();
                return Err(ContainerConfigError::ImageSubPathUnsupported { name: mount.name.clone(), sub, runtime });
            }
            Source::Image(id) => v1::Mount {
                image: Some(volume_image(pod, &mount.name, id)),
                image_sub_path: sub,
                readonly: true,
                ..one_mount(pod, mount)
            },
            Source::Device(path) => {
                return Err(ContainerConfigError::MountOfBlockDevice {
                    name: mount.name.clone(),
                    path: path.to_owned(),
                });
            }
        });
    }
    if !list.iter().any(|m| m.container_path == "/etc/hosts") {
        list.push(file_mount("/etc/hosts", parts.hosts_file));
    }
    list.push(file_mount(message_path(container), parts.message_file));
    Ok(list)
}

/// Resolves `recursiveReadOnly` against runtime support (KEP-3857).
fn recursive(mount: &VolumeMount, possible: bool) -> Result<bool, ContainerConfigError> {
    match mount.recursive_read_only.as_deref() {
        Some("Enabled") if !possible => {
            Err(ContainerConfigError::RecursiveReadOnlyUnsupported { name: mount.name.clone() })
        }
        Some("Enabled") => Ok(true),
        Some("IfPossible") => Ok(possible),
        _ => Ok(false),
    }
}

/// Builds a mount without its source.
fn one_mount(pod: &Pod, mount: &VolumeMount) -> v1::Mount {
    let absolute =
        if mount.mount_path.starts_with('/') { mount.mount_path.clone() } else { format!("/{}", mount.mount_path) };
    let propagation = match mount.mount_propagation.as_deref() {
        Some("HostToContainer") => v1::MountPropagation::PropagationHostToContainer,
        Some("Bidirectional") => v1::MountPropagation::PropagationBidirectional,
        _ => v1::MountPropagation::PropagationPrivate,
    };
    v1::Mount {
        container_path: absolute,
        readonly: mount.read_only || volumes::is_read_only(pod, &mount.name),
        propagation: propagation.into(),
        ..Default::default()
    }
}

fn devices(
    pod: &Pod,
    container: &Container,
    parts: &ContainerInput<'_>,
) -> Result<Vec<v1::Device>, ContainerConfigError> {
    let one = |device: &crate::pod::VolumeDevice| match parts.mounted.get(&device.name) {
        Some(Source::Device(path)) => Ok(v1::Device {
            container_path: device.device_path.clone(),
            host_path: path.to_string_lossy().into_owned(),
            permissions: if volumes::is_read_only(pod, &device.name) { "r" } else { "mrw" }.into(),
        }),
        _ => Err(ContainerConfigError::UnknownBlockVolume { name: device.name.clone() }),
    };
    container.volume_devices.iter().map(one).collect()
}

/// Expands a `subPathExpr`, where an unknown or empty variable is an error: it could expose the whole volume.
fn resolved(expression: &str, get: &dyn Fn(&str) -> Option<String>) -> Result<String, ContainerConfigError> {
    let missing = std::cell::RefCell::new(None);
    let required = |name: &str| {
        let value = get(name).filter(|value| !value.is_empty());
        if value.is_none() {
            missing.replace(Some(name.to_owned()));
        }
        value
    };
    let text = expand(expression, &required, &Allowance::for_process("subPathExpr"))?;
    match missing.into_inner() {
        Some(name) => Err(ContainerConfigError::UndefinedVariable { name }),
        None => Ok(text),
    }
}

fn file_mount(container_path: &str, host: &Path) -> v1::Mount {
    v1::Mount {
        container_path: container_path.to_owned(),
        host_path: host.to_string_lossy().into_owned(),
        ..Default::default()
    }
}

/// Describes the image of a volume. CRI-O needs its name as well as its ID, to look up the policy for its signature.
fn volume_image(pod: &Pod, name: &str, id: &str) -> v1::ImageSpec {
    let source = pod.spec.volumes.iter().find(|volume| volume.name == name).and_then(|volume| volume.image.as_ref());
    let user_specified_image = source.map(|source| source.reference.clone()).unwrap_or_default();
    v1::ImageSpec { image: id.to_owned(), user_specified_image, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::path::PathBuf;

    fn build(container: serde_json::Value) -> Result<v1::ContainerConfig, ContainerConfigError> {
        build_for(container, false, "containerd")
    }

    fn build_for(
        container: serde_json::Value,
        recursive_read_only: bool,
        runtime: &str,
    ) -> Result<v1::ContainerConfig, ContainerConfigError> {
        let pod = Pod::from_value(&json!({
            "metadata": {"name": "p", "namespace": "n", "uid": "u"},
            "spec": {"containers": [container], "volumes": [{"name": "m", "configMap": {"name": "m"}}, {"name": "e", "emptyDir": {}},
                {"name": "b", "persistentVolumeClaim": {"readOnly": true}}]},
        }))
        .unwrap();
        let path = |text: &str| Source::Path(PathBuf::from(text));
        let mounted = Mounted::from([
            ("m".into(), path("/v/m")),
            ("e".into(), path("/v/e")),
            ("i".into(), Source::Image("sha256:2".into())),
            ("b".into(), Source::Device("/dev/vdb".into())),
        ]);
        let parts = ContainerInput {
            attempt: 2,
            image: &LocalImage { id: "sha256:1".into(), user: security::ImageUser::default() },
            env: &[("A".into(), "x".into()), ("EMPTY".into(), String::new())],
            mounted: &mounted,
            hosts_file: Path::new("/p/etc-hosts"),
            message_file: Path::new("/p/msg"),
            node: resources::NodeResources::default(),
            security: &security::NodeSecurity::default(),
            target: None,
            recursive_read_only,
            runtime: &Version { name: runtime.into(), number: "2.2.0".into() },
            sub_paths: Path::new("/p/subpaths"),
        };
        config(&pod, &pod.spec.containers[0], &parts)
    }

    #[test]
    fn commands_are_expanded_and_instances_labelled() {
        let config = build(json!({"name": "c", "image": "i", "command": ["run", "$(A)"], "args": ["$(B)"]})).unwrap();
        assert_eq!((config.command, config.args), (vec!["run".to_owned(), "x".into()], vec!["$(B)".to_owned()]));
        assert_eq!((config.log_path.as_str(), config.stop_signal), ("c/2.log", 0));
        assert_eq!(config.annotations[labels::RESTART_COUNT], "2");
        assert_eq!(config.labels[labels::POD_UID], "u");
        let paths: Vec<&str> = config.mounts.iter().map(|m| m.container_path.as_str()).collect();
        assert_eq!(paths, ["/etc/hosts", "/dev/termination-log"]);
    }

    #[test]
    fn stop_signal_is_passed_to_runtime_or_rejected() {
        let with = |signal: &str| build(json!({"name": "c", "lifecycle": {"stopSignal": signal}}));
        assert_eq!(with("SIGUSR1").unwrap().stop_signal, v1::Signal::Sigusr1 as i32);
        assert!(with("SIGNOPE").unwrap_err().to_string().starts_with("lifecycle.stopSignal"));
    }

    #[test]
    fn generated_volumes_are_read_only_and_unknown_ones_rejected() {
        let mounts = json!([{"name": "m", "mountPath": "/m"}, {"name": "e", "mountPath": "e"}, {"name": "m", "mountPath": "/etc/hosts"}]);
        let config = build(json!({"name": "c", "volumeMounts": mounts})).unwrap();
        assert!(config.mounts[0].readonly && !config.mounts[1].readonly);
        assert_eq!(config.mounts[1].container_path, "/e");
        assert_eq!(config.mounts.iter().filter(|m| m.container_path == "/etc/hosts").count(), 1);
        assert!(
            build(json!({"name": "c", "volumeMounts": [{"name": "z", "mountPath": "/z"}]}))
                .unwrap_err()
                .to_string()
                .contains("no such volume")
        );
        let expr = json!([{"name": "e", "mountPath": "/e", "subPathExpr": "$(NOPE)"}]);
        assert!(build(json!({"name": "c", "volumeMounts": expr})).unwrap_err().to_string().contains("NOPE"));
        let expr = json!([{"name": "e", "mountPath": "/e", "subPathExpr": "$(EMPTY)"}]);
        assert!(build(json!({"name": "c", "volumeMounts": expr})).unwrap_err().to_string().contains("EMPTY"));
    }

    #[test]
    fn the_image_of_a_volume_has_its_name() {
        let volumes = json!([{"name": "i", "image": {"reference": "a.io/b:1"}}]);
        let pod: Pod = serde_json::from_value(json!({"spec": {"volumes": volumes}})).unwrap();
        assert_eq!(volume_image(&pod, "i", "sha256:2").user_specified_image, "a.io/b:1");
    }

    #[test]
    fn images_and_block_devices_are_volumes_of_their_own_kind() {
        let config = build(json!({"name": "c", "volumeMounts": [{"name": "i", "mountPath": "/i", "subPath": "d"}],
            "volumeDevices": [{"name": "b", "devicePath": "/dev/x"}]}))
        .unwrap();
        let mount = &config.mounts[0];
        assert_eq!((mount.image.as_ref().unwrap().image.as_str(), mount.image_sub_path.as_str()), ("sha256:2", "d"));
        assert_eq!(config.devices[0].permissions, "r");
        assert!(mount.readonly && mount.host_path.is_empty());
        assert_eq!(
            (config.devices[0].host_path.as_str(), config.devices[0].container_path.as_str()),
            ("/dev/vdb", "/dev/x")
        );
        assert!(build(json!({"name": "c", "volumeMounts": [{"name": "b", "mountPath": "/b"}]})).is_err());
    }

    #[test]
    fn an_image_volume_is_refused_on_docker() {
        let container = json!({"name": "c", "volumeMounts": [{"name": "i", "mountPath": "/i"}]});
        assert!(build_for(container.clone(), false, "another").is_ok());
        let error = build_for(container, false, "docker").unwrap_err().to_string();
        assert_eq!(error, r#"volumeMount "i": the runtime docker://2.2.0 does not support image volumes"#);
    }

    #[test]
    fn mounts_are_recursively_read_only_if_the_runtime_can() {
        for (how, can, expected) in [
            ("Enabled", true, Some(true)),
            ("Enabled", false, None),
            ("IfPossible", true, Some(true)),
            ("IfPossible", false, Some(false)),
            ("Disabled", true, Some(false)),
        ] {
            let mounts = json!([{"name": "e", "mountPath": "/e", "readOnly": true, "recursiveReadOnly": how}]);
            let config = build_for(json!({"name": "c", "volumeMounts": mounts}), can, "containerd");
            assert_eq!(config.ok().map(|config| config.mounts[0].recursive_read_only), expected, "{how}, {can}");
        }
    }
}
