//! Tests the parsing of command lines, and the table that says how Corten treats each setting of a Kubernetes
//! component. A row of that table describes one setting, which has a flag, a field in a configuration file, or both.

use std::collections::BTreeSet;

use serde_json::json;

use crate::*;

/// Parses the space-separated `args` as the command line of `component`.
fn read(component: Component, args: &str) -> Result<CommandLine, SettingError> {
    CommandLine::new(component, ["program"].into_iter().chain(args.split(' ')))
}

#[test]
fn no_flag_or_field_has_two_rows() {
    for component in COMPONENTS {
        let mut seen = BTreeSet::new();
        for (_, setting) in component.settings() {
            if let Some(name) = setting.flag {
                assert!(seen.insert(("flag", name)), "{setting:?}");
            }
            if let Some(path) = setting.field {
                assert!(seen.insert(("field", path)), "{setting:?}");
            }
        }
    }
}

#[test]
fn command_lines_are_read_as_in_go() {
    // Columns: the component, its command line, and the normalized arguments. Flags that Corten ignores, such as
    // `--profiling`, are dropped. `STORE` is Corten's etcd.
    for (component, given, expected) in [
        (API_SERVER, "--anonymous-auth=False --profiling -v 2", "--anonymous-auth=false"),
        (API_SERVER, "--help --anonymous_auth", "--anonymous-auth=true --help"),
        // The last value wins. Numbers use Go's syntax: `0x1_0` is hexadecimal, and `010` in the next row is octal.
        (API_SERVER, "--secure-port 1 --secure-port=0x1_0", "--secure-port=16"),
        (API_SERVER, "--audit-log-maxage=010 --audit-log-maxsize=0", "--audit-log-maxage=8 --audit-log-maxsize=0"),
        // The values of a repeated list flag are joined, and an empty list is dropped.
        (API_SERVER, "--api-audiences=a,b --api-audiences c --disable-admission-plugins=", "--api-audiences=a,b,c"),
        (
            API_SERVER,
            "--service-account-issuer=b --service-account-issuer a",
            "--service-account-issuer=b --service-account-issuer=a",
        ),
        (CONTROLLER_MANAGER, "--controllers -ttl,* --kube-api-qps 100", "--controllers=-ttl,*"),
        (PROXY, "--metrics-bind-address= --oom-score-adj -998", "--metrics-bind-address="),
        (STORE, "-experimental-max-learners 2 --quota-backend-bytes=-1", "--max-learners=2 --quota-backend-bytes=-1"),
    ] {
        assert_eq!(read(component, given).unwrap().args[1..].join(" "), expected);
    }
    assert_eq!(read(KUBELET, "--max-pods").unwrap_err().to_string(), "--max-pods: expected a value");
}

#[test]
fn verdicts_depend_on_the_value() {
    // The last column is the start of the error message, or the verdict: `Followed` (passed on), `Ignored` (dropped
    // silently), `NotFollowed` (dropped with a warning) or `Managed` (only Corten may set it). A value that asks for
    // what Corten does anyway causes neither a warning nor an error.
    for (component, name, value, expected) in [
        (API_SERVER, "profiling", "false", "Ignored"),
        (API_SERVER, "profiling", "nein", "expected true or false"),
        (API_SERVER, "goaway-chance", "0.0", "Ignored"),
        (API_SERVER, "goaway-chance", ".001", "NotFollowed"),
        (API_SERVER, "kubelet-preferred-address-types", "InternalIP,Hostname", "Ignored"),
        (API_SERVER, "kubelet-preferred-address-types", "Hostname,InternalIP", "NotFollowed"),
        (API_SERVER, "allow-privileged", "1", "Ignored"),
        (API_SERVER, "allow-privileged", "0", "is not supported: use Pod Security"),
        (API_SERVER, "token-auth-file", "", "Ignored"),
        (API_SERVER, "authorization-mode", "Node,Webhook,RBAC", "Webhook is not supported; use Node or RBAC"),
        (API_SERVER, "enable-admission-plugins", "NodeRestriction, AlwaysPullImages", "Followed"),
        (API_SERVER, "enable-admission-plugins", "ImagePolicyWebhook", "ImagePolicyWebhook is not supported; use"),
        (API_SERVER, "enable-admission-plugins", "Priorty", "unknown admission plugin Priorty (did you mean Priority"),
        (API_SERVER, "disable-admission-plugins", "AlwaysDeny,PodSecurity", "Followed"),
        (API_SERVER, "disable-admission-plugins", "NodeRestriction", "NodeRestriction is required"),
        (API_SERVER, "emulated-version", apimachinery::level::RELEASE, "Ignored"),
        (API_SERVER, "emulated-version", "1.34", "is not supported: only the API of"),
        (SCHEDULER, "tls-curve-preferences", "23, 29", "Followed"),
        (SCHEDULER, "tls-curve-preferences", "X25519", "expected whole numbers"),
        (CONTROLLER_MANAGER, "concurrent-service-syncs", "1", "is not supported: Kubernetes has removed it"),
        (KUBELET, "containerd", "/run/a.sock", "is not supported: Kubernetes has removed it"),
        (KUBELET, "housekeeping-interval", "10s", "Ignored"),
        (CONTROLLER_MANAGER, "node-startup-grace-period", "60s", "Ignored"),
        (CONTROLLER_MANAGER, "node-startup-grace-period", "60", "expected a duration"),
        (KUBELET, "max-pod", "1", "unknown flag (did you mean max-pods?)"),
        (KUBELET, "max-pods", "0x-1", "expected a whole number"),
        (KUBELET, "anonymous-auth", "false", "Followed"),
        (KUBELET, "anonymous_auth", "true", "Managed"),
        (KUBELET, "client-ca-file", "", "Managed"),
        (STORE, "experimental-data-dir", "/x", "Managed"),
    ] {
        let outcome = component.judge_flag(name, &[value.to_owned()]);
        let found = outcome.map_or_else(|error| error.to_string(), |verdict| format!("{verdict:?}"));
        assert!(found.starts_with(expected), "{name}={value}: {found}");
    }
}

#[test]
fn flags_override_the_fields_of_the_configuration_file() {
    let file = json!({"kubeReserved": {"pid": "1"}, "port": 1, "syncFrequency": "1m", "logging": {"verbosity": 4}});
    let mut fields = KUBELET.followed_fields(&file).unwrap();
    let flags = "--kube-reserved=cpu=1 --kube-reserved=memory=1Gi --eviction-hard= --eviction-soft=pid.available<5% \
                 --anonymous-auth=f --reserved-memory=0:memory=1Gi;1:memory=2Gi --registry-qps=9";
    read(KUBELET, flags).unwrap().override_fields(&mut fields);
    // `syncFrequency`, `logging` and `--registry-qps` are ignored. `--kube-reserved` replaces the file's whole map.
    let expected = json!({
        "authentication": {"anonymous": {"enabled": false}},
        "evictionHard": {},
        "evictionSoft": {"pid.available": "5%"},
        "kubeReserved": {"cpu": "1", "memory": "1Gi"},
        "port": 1,
        "reservedMemory": [{"numaNode": 0, "limits": {"memory": "1Gi"}}, {"numaNode": 1, "limits": {"memory": "2Gi"}}],
    });
    assert_eq!(fields, expected);
}
