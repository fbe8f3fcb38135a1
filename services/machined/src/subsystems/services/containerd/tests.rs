//! Tests of the files that are rendered for containerd from the registries' settings.

use std::time::Duration;

use machine_config::{ClientIdentity, Registry};

use super::*;

// The values of the argument `skip_fallback` of `mirror`.
const SKIP_FALLBACK: bool = true;
const WITH_FALLBACK: bool = false;

/// Builds a mirror with an endpoint for each host. `override_path` is set along with `skip_fallback`, to cover both.
fn mirror(hosts: &[&str], skip_fallback: bool) -> Mirror {
    let endpoint = |host: &&str| MirrorEndpoint { url: format!("https://{host}/x"), host: (*host).to_owned() };
    let endpoints = hosts.iter().map(endpoint).collect();
    Mirror { endpoints, override_path: skip_fallback, skip_fallback, dial_timeout: Duration::from_millis(1500) }
}

/// Builds settings in which `a.io` has the mirrors `one` and `two:5000`, and all other registries have the mirror
/// `all`. Only `two:5000` and Docker Hub have credentials and TLS settings.
fn registries() -> Registries {
    let client_identity = Some(ClientIdentity { cert: "CERT".into(), key: "KEY".into() });
    let private = Registry {
        auth: Some(Credentials::Password { username: "u".into(), password: "p\"\\\n".into() }),
        tls: Some(RegistryTls { ca: Some("CA".into()), client_identity, insecure_skip_verify: false }),
    };
    let hub = Registry {
        auth: Some(Credentials::IdentityToken("t".into())),
        tls: Some(RegistryTls { ca: None, client_identity: None, insecure_skip_verify: true }),
    };
    Registries {
        mirrors: [
            ("*".into(), mirror(&["all"], WITH_FALLBACK)),
            ("a.io".into(), mirror(&["one", "two:5000"], SKIP_FALLBACK)),
        ]
        .into(),
        config: [("two:5000".into(), private), ("registry-1.docker.io".into(), hub)].into(),
        peers_enabled: false,
    }
}

fn file(path: &str) -> Entry {
    files(&registries(), &RuntimeHandlers::default(), false).into_iter().find(|entry| entry.path == path).expect(path)
}

#[test]
fn without_fallback_the_last_endpoint_is_the_server() {
    let expected = r#"server = "https://two:5000/x"
capabilities = ["pull", "resolve"]
override_path = true
ca = "/run/containerd/tls/two:5000/ca.crt"
client = [["/run/containerd/tls/two:5000/client.crt", "/run/containerd/tls/two:5000/client.key"]]

[host]

[host."https://one/x"]
capabilities = ["pull", "resolve"]
override_path = true
dial_timeout = "1500ms"
"#;
    assert_eq!(file("/run/containerd/certs.d/a.io/hosts.toml").content, expected);
}

#[test]
fn tls_settings_do_not_hide_the_mirror_for_all_registries() {
    let all =
        "\n[host]\n\n[host.\"https://all/x\"]\ncapabilities = [\"pull\", \"resolve\"]\ndial_timeout = \"1500ms\"\n";
    assert_eq!(file("/run/containerd/certs.d/_default/hosts.toml").content, all);
    assert_eq!(file("/run/containerd/certs.d/docker.io/hosts.toml").content, format!("skip_verify = true\n{all}"));
}

#[test]
fn peers_come_before_all_mirrors_and_never_resolve_tags() {
    let peers = format!(
        "\n[host]\n\n[host.\"http://127.0.0.1:10264\"]\ncapabilities = [\"pull\"]\nheader = {{ x-corten-secret = \"{}\" }}\n",
        *registry::SECRET
    );
    let with_mirrors = Registries { peers_enabled: true, ..registries() };
    for name in ["a.io", "docker.io", Registries::ANY] {
        assert_eq!(hosts(&with_mirrors, name), hosts(&registries(), name).replace(HOST_TABLE, &peers), "{name}");
    }
    let alone = files(&Registries { peers_enabled: true, ..Registries::default() }, &RuntimeHandlers::default(), false);
    assert!(alone.contains(&Entry::secret(format!("{HOSTS}/_default/hosts.toml"), peers)));
}

#[test]
fn credentials_are_bound_to_their_host_and_kept_secret() {
    assert!(file(logins::FILE).secret && file("/run/containerd/tls/two:5000/client.key").secret);
    assert!(!file(CONFIG).content.contains("two:5000"));
    let mut registries = registries();
    // Describes each login for a registry as its server, followed by its user name or token.
    let logins_of = |registries: &Registries, name: &str| -> Vec<String> {
        let text = |auth: &AuthConfig| format!("{} {}{}", auth.server_address, auth.username, auth.identity_token);
        logins(registries)[name].iter().map(text).collect()
    };
    assert_eq!(logins_of(&registries, "a.io"), ["https://two:5000 u"]);
    assert_eq!(logins_of(&registries, "docker.io"), ["https://registry-1.docker.io t"]);
    assert!(logins_of(&registries, logins::ANY).is_empty());
    registries.mirrors.insert("*".into(), mirror(&["two:5000"], WITH_FALLBACK));
    assert_eq!(logins_of(&registries, "docker.io"), ["https://two:5000 u", "https://registry-1.docker.io t"]);
    registries.mirrors.insert("*".into(), mirror(&["two:5000"], SKIP_FALLBACK));
    assert_eq!(logins_of(&registries, "docker.io"), logins_of(&registries, logins::ANY));
}

/// containerd enables NRI unless its configuration says otherwise.
#[test]
fn nri_is_disabled_explicitly() {
    assert!(file(CONFIG).content.contains("[plugins.\"io.containerd.nri.v1.nri\"]\ndisable = true\n"));
}

#[test]
fn containerd_looks_where_the_hosts_are_written() {
    assert!(file(CONFIG).content.contains(&format!("config_path = \"{HOSTS}\"")));
}

/// With `restrict_oom_score_adj`, no container gets a lower score than containerd. If containerd's score were too high,
/// the scores of sandboxes and critical pods would be raised on real machines.
#[test]
fn containerd_has_a_lower_oom_score_than_any_container() {
    // The `oom_score_adj` of a pod's sandbox, which is the lowest of any container.
    const SANDBOX: i32 = -998;
    let containerd = node_services::SERVICES.iter().find(|spec| spec.name == "containerd").unwrap();
    assert!(containerd.oom_score_adj < SANDBOX);
}
