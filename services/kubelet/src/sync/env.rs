//! Builds a container's environment and expands variable references. Pure: the caller supplies ConfigMaps and Secrets.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use super::error::EnvError;
use crate::allowance::Allowance;
use crate::downward_api::{self, DownwardContext};
use crate::expansion::expand;
use crate::objects::{Kind, Lookup, data, keys};
use crate::pod::{Container, EnvSource, FileKeyRef, KeyRef, Pod};

/// More than fit in an environment, so that the rest need not be made.
const SERVICE_VARIABLES_MAX: usize = 1 << 16;

/// Reads a file by volume name and relative path; `None` if it does not exist.
pub type Files<'a> = dyn Fn(&str, &str) -> Result<Option<String>, EnvError> + Sync + 'a;

/// Ignores a ConfigMap's `binaryData`, which is only available in volumes.
fn text_of(kind: Kind, object: &Value, key: &str) -> Option<String> {
    object["data"].get(key)?;
    data(kind, object, key).map(|value| String::from_utf8_lossy(&value).into_owned())
}

/// Builds the environment from `envFrom`, then `env`, then the service variables that were not overridden.
pub fn environment(
    pod: &Pod,
    container: &Container,
    services: &BTreeMap<String, String>,
    context: &DownwardContext,
    lookup: &Lookup<'_>,
    files: &Files<'_>,
) -> Result<Vec<(String, String)>, EnvError> {
    let mut result = Variables::default();
    let allowance = Allowance::for_process("the environment, with the variables of enableServiceLinks,");
    for source in &container.env_from {
        let (kind, reference) = match (&source.config_map_ref, &source.secret_ref) {
            (Some(r), _) => (Kind::ConfigMap, r),
            (_, Some(r)) => (Kind::Secret, r),
            _ => continue,
        };
        let Some(object) = lookup(kind, &reference.name) else {
            if reference.optional {
                continue;
            }
            return Err(EnvError::ObjectNotFound { kind: kind.name(), name: reference.name.clone() });
        };
        for key in keys(kind, &object) {
            let name = format!("{}{key}", source.prefix);
            let value = text_of(kind, &object, &key);
            allowance.take(name.len() + value.as_ref().map_or(0, String::len))?;
            if let Some(value) = value {
                result.set(&name, value);
            }
        }
    }
    for variable in &container.env {
        let value = match (&variable.value_from, &variable.value) {
            (Some(source), _) => match from_source(pod, container, source, context, lookup, files)? {
                Some(value) => value,
                None => continue,
            },
            (None, Some(value)) => expand(value, &|name| result.get(name).or(services.get(name)).cloned(), &allowance)?,
            (None, None) => String::new(),
        };
        allowance.take(variable.name.len() + value.len())?;
        result.set(&variable.name, value);
    }
    for (name, value) in services {
        allowance.take(name.len() + value.len())?;
        if result.get(name).is_none() {
            result.set(name, value.clone());
        }
    }
    Ok(result.list)
}

/// Variables in the order of their first definitions.
#[derive(Default)]
struct Variables {
    list: Vec<(String, String)>,
    positions: BTreeMap<String, usize>,
}

impl Variables {
    fn get(&self, name: &str) -> Option<&String> {
        self.positions.get(name).map(|position| &self.list[*position].1)
    }

    fn set(&mut self, name: &str, value: String) {
        let position = *self.positions.entry(name.to_owned()).or_insert(self.list.len());
        match self.list.get_mut(position) {
            Some(variable) => variable.1 = value,
            None => self.list.push((name.to_owned(), value)),
        }
    }
}

fn from_source(
    pod: &Pod,
    container: &Container,
    source: &EnvSource,
    context: &DownwardContext,
    lookup: &Lookup<'_>,
    files: &Files<'_>,
) -> Result<Option<String>, EnvError> {
    if let Some(reference) = &source.file_key_ref {
        return from_file(reference, files);
    }
    if let Some(reference) = &source.field_ref {
        return Ok(Some(downward_api::field(pod, context, &reference.field_path)?));
    }
    if let Some(reference) = &source.resource_field_ref {
        return Ok(Some(downward_api::resource(pod, Some(container), context, reference)?));
    }
    if let Some(reference) = &source.config_map_key_ref {
        return key_of(Kind::ConfigMap, pod, reference, lookup);
    }
    if let Some(reference) = &source.secret_key_ref {
        return key_of(Kind::Secret, pod, reference, lookup);
    }
    Ok(Some(String::new()))
}

fn from_file(reference: &FileKeyRef, files: &Files<'_>) -> Result<Option<String>, EnvError> {
    let FileKeyRef { volume_name, path, key, optional } = reference;
    let found = match files(volume_name, path)? {
        Some(text) => super::env_file::find(&text, key)
            .map_err(|source| EnvError::InvalidFile { path: path.to_owned(), source })?,
        None => None,
    };
    match found {
        None if !*optional => Err(EnvError::KeyNotInFile { key: key.to_owned(), path: path.to_owned() }),
        found => Ok(found),
    }
}

fn key_of(kind: Kind, pod: &Pod, reference: &KeyRef, lookup: &Lookup<'_>) -> Result<Option<String>, EnvError> {
    let Some(object) = lookup(kind, &reference.name) else {
        return if reference.optional {
            Ok(None)
        } else {
            Err(EnvError::ObjectNotFound { kind: kind.name(), name: reference.name.clone() })
        };
    };
    match text_of(kind, &object, &reference.key) {
        Some(value) => Ok(Some(value)),
        None if reference.optional => Ok(None),
        None => {
            let namespace = &pod.metadata.namespace;
            Err(EnvError::KeyNotInObject {
                key: reference.key.clone(),
                kind: kind.title(),
                namespace: namespace.to_owned(),
                name: reference.name.clone(),
            })
        }
    }
}

/// Returns Docker-link-style variables for the `kubernetes` Service and, with `links`, for the namespace's Services.
pub fn service_variables(services: &[Arc<Value>], namespace: &str, links: bool) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    for service in services {
        if variables.len() > SERVICE_VARIABLES_MAX {
            break;
        }
        let name = text(service, "name");
        let own = text(service, "namespace") == namespace;
        let master = name == "kubernetes" && text(service, "namespace") == "default";
        if !(master || (links && own)) {
            continue;
        }
        let ip = service["spec"]["clusterIP"].as_str().unwrap_or_default();
        if matches!(ip, "" | "None") {
            continue;
        }
        one_service(
            &mut variables,
            name,
            ip,
            service["spec"]["ports"].as_array().map(Vec::as_slice).unwrap_or_default(),
        );
    }
    variables
}

fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object["metadata"][field].as_str().unwrap_or_default()
}

fn env_var_name(name: &str) -> String {
    name.to_uppercase().replace('-', "_")
}

fn one_service(variables: &mut BTreeMap<String, String>, name: &str, ip: &str, ports: &[Value]) {
    let prefix = env_var_name(name);
    let host = if ip.contains(':') { format!("[{ip}]") } else { ip.to_owned() };
    variables.insert(format!("{prefix}_SERVICE_HOST"), ip.to_owned());
    for (index, port) in ports.iter().enumerate() {
        let number = port["port"].as_u64().unwrap_or(0);
        let protocol = port["protocol"].as_str().unwrap_or("TCP");
        let url = format!("{}://{host}:{number}", protocol.to_lowercase());
        if index == 0 {
            variables.insert(format!("{prefix}_SERVICE_PORT"), number.to_string());
            variables.insert(format!("{prefix}_PORT"), url.clone());
        }
        if let Some(port_name) = port["name"].as_str().filter(|n| !n.is_empty()) {
            variables.insert(format!("{prefix}_SERVICE_PORT_{}", env_var_name(port_name)), number.to_string());
        }
        let long = format!("{prefix}_PORT_{number}_{}", protocol.to_uppercase());
        variables.insert(format!("{long}_PROTO"), protocol.to_lowercase());
        variables.insert(format!("{long}_PORT"), number.to_string());
        variables.insert(format!("{long}_ADDR"), ip.to_owned());
        variables.insert(long, url);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn references_are_expanded_and_escapes_kept() {
        let get = |name: &str| (name == "A").then(|| "1".to_owned());
        for (text, expected) in [
            ("$(A)-$(B)", "1-$(B)"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$A $", "$A $"),
            ("$(A", "$(A"),
            ("plain", "plain"),
        ] {
            assert_eq!(expand(text, &get, &Allowance::for_process("it")).unwrap(), expected, "{text}");
        }
    }

    fn run(container: Value, services: &BTreeMap<String, String>) -> Result<Vec<(String, String)>, EnvError> {
        let pod =
            Pod::from_value(&json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": [container]}}))
                .unwrap();
        let lookup = |kind: Kind, name: &str| match (kind, name) {
            (Kind::ConfigMap, "m") => {
                Some(Arc::new(json!({"data": {"x": "1", "y": "2"}, "binaryData": {"b": "AAE="}})))
            }
            (Kind::Secret, "s") => Some(Arc::new(json!({"data": {"k": "c2VjcmV0"}}))),
            _ => None,
        };
        let files = |volume: &str, path: &str| match (volume, path) {
            ("v", "vars") => Ok(Some("F='from file'".to_owned())),
            ("v", _) => Ok(None),
            _ => Err(EnvError::UnknownVolume { volume: volume.to_owned() }),
        };
        environment(&pod, &pod.spec.containers[0], services, &DownwardContext::default(), &lookup, &files)
    }

    #[test]
    fn env_is_read_from_volume_files() {
        let none = BTreeMap::new();
        let of = |reference: Value| run(json!({"env": [{"name": "A", "valueFrom": {"fileKeyRef": reference}}]}), &none);
        let found = of(json!({"volumeName": "v", "path": "vars", "key": "F"})).unwrap();
        assert_eq!(found, [("A".to_owned(), "from file".to_owned())]);
        let missing = of(json!({"volumeName": "v", "path": "other", "key": "F"})).unwrap_err().to_string();
        assert_eq!(missing, "environment variable key \"F\" not found in file \"other\"");
        assert!(of(json!({"volumeName": "v", "path": "vars", "key": "G", "optional": true})).unwrap().is_empty());
        assert!(of(json!({"volumeName": "w", "path": "vars", "key": "F"})).is_err());
    }

    #[test]
    fn later_sources_override_earlier_ones() {
        let services = BTreeMap::from([("H".to_owned(), "10.0.0.1".to_owned()), ("P_x".to_owned(), "svc".to_owned())]);
        let env = run(
            json!({"name": "c", "envFrom": [{"prefix": "P_", "configMapRef": {"name": "m"}}], "env": [
                {"name": "P_y", "value": "3"}, {"name": "U", "value": "http://$(H)/$(P_y)"},
                {"name": "S", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}},
                {"name": "O", "valueFrom": {"configMapKeyRef": {"name": "none", "key": "k", "optional": true}}},
            ]}),
            &services,
        )
        .unwrap();
        let expected = [("P_x", "1"), ("P_y", "3"), ("U", "http://10.0.0.1/3"), ("S", "secret"), ("H", "10.0.0.1")];
        assert_eq!(env, expected.map(|(n, v)| (n.to_owned(), v.to_owned())));
    }

    #[test]
    fn missing_references_are_reported() {
        let none = BTreeMap::new();
        let missing = |container| run(container, &none).unwrap_err().to_string();
        assert_eq!(missing(json!({"envFrom": [{"secretRef": {"name": "z"}}]})), "secret \"z\" not found");
        let key = json!({"env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "m", "key": "q"}}}]});
        assert_eq!(missing(key), "couldn't find key q in ConfigMap n/m");
        let binary = json!({"env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "m", "key": "b"}}}]});
        assert_eq!(missing(binary), "couldn't find key b in ConfigMap n/m");
    }

    #[test]
    fn service_link_variables() {
        let service = |name: &str, namespace: &str, ip: &str| {
            Arc::new(json!({"metadata": {"name": name, "namespace": namespace},
                "spec": {"clusterIP": ip, "ports": [{"name": "http", "port": 80, "protocol": "TCP"}]}}))
        };
        let all = [
            service("my-web", "n", "10.0.0.2"),
            service("kubernetes", "default", "10.0.0.1"),
            service("far", "m", "10.0.0.3"),
            service("less", "n", "None"),
        ];
        let variables = service_variables(&all, "n", true);
        assert_eq!(variables["MY_WEB_SERVICE_HOST"], "10.0.0.2");
        assert_eq!(variables["MY_WEB_SERVICE_PORT_HTTP"], "80");
        assert_eq!(variables["MY_WEB_PORT_80_TCP"], "tcp://10.0.0.2:80");
        assert_eq!(variables["KUBERNETES_PORT"], "tcp://10.0.0.1:80");
        assert!(!variables.keys().any(|k| k.starts_with("FAR") || k.starts_with("LESS")));
        assert!(!service_variables(&all, "n", false).contains_key("MY_WEB_SERVICE_HOST"));
    }
}
