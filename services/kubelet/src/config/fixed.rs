//! KubeletConfiguration fields for which only one value is supported. Any other value is rejected rather than silently
//! ignored.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::ValidationError;

macro_rules! fixed {
    ($($field:ident = $name:literal: $($value:tt)|+),* $(,)?) => {
        #[derive(Clone, Debug, Default, Deserialize, Serialize)]
        #[serde(default)]
        #[allow(missing_docs)]
        pub struct Fixed {
            $(#[serde(rename = $name, skip_serializing_if = "Value::is_null")] pub $field: Value,)*
        }

        impl Fixed {
            pub fn check(&self) -> Result<(), ValidationError> {
                $(one($name, &self.$field, &[$(json!($value)),+])?;)*
                Ok(())
            }
        }
    };
}

fixed! {
    enable_server = "enableServer": true,
    pod_logs_dir = "podLogsDir": "/var/log/pods/" | "/var/log/pods" | "",
    static_pod_url = "staticPodURL": "",
    static_pod_url_header = "staticPodURLHeader": {},
    tls_cipher_suites = "tlsCipherSuites": [],
    tls_min_version = "tlsMinVersion": "VersionTLS12" | "",
    kubelet_cgroups = "kubeletCgroups": "",
    system_cgroups = "systemCgroups": "",
    cgroup_root = "cgroupRoot": "/" | "",
    system_reserved_cgroup = "systemReservedCgroup": "",
    kube_reserved_cgroup = "kubeReservedCgroup": "",
    qos_reserved = "qosReserved": {},
    run_once = "runOnce": false,
    cpu_cfs_quota_period = "cpuCFSQuotaPeriod": "100ms",
    enable_controller_attach_detach = "enableControllerAttachDetach": true,
    protect_kernel_defaults = "protectKernelDefaults": false,
    tracing = "tracing": {},
    local_storage_capacity_isolation = "localStorageCapacityIsolation": true,
    user_namespaces = "userNamespaces": {"idsPerPod": 65536} | {},
}

fn one(name: &str, value: &Value, allowed: &[Value]) -> Result<(), ValidationError> {
    if value.is_null() || allowed.contains(value) {
        return Ok(());
    }
    let known: Vec<String> = allowed.iter().filter(|a| **a != json!("")).map(Value::to_string).collect();
    let known = if known.is_empty() { "no value".to_owned() } else { known.join(" or ") };
    Err(ValidationError::FixedValue { field: name.to_owned(), value: value.to_string(), supported: known })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_supported_value_is_accepted() {
        let check = |text: Value| serde_json::from_value::<Fixed>(text).unwrap().check();
        assert_eq!(check(json!({"enableServer": true, "podLogsDir": "/var/log/pods", "userNamespaces": {}})), Ok(()));
        let refused = |text: Value| check(text).unwrap_err().to_string();
        assert_eq!(refused(json!({"runOnce": true})), "runOnce: true is not supported, only false");
        assert_eq!(refused(json!({"cgroupRoot": "/x"})), r#"cgroupRoot: "/x" is not supported, only "/""#);
        assert_eq!(refused(json!({"staticPodURL": "x"})), r#"staticPodURL: "x" is not supported, only no value"#);
    }
}
