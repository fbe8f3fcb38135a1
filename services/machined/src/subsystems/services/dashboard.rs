//! Renders the command line of the web dashboard, and the files with its session key, certificate and OpenID Connect
//! settings.

use apimachinery::tree::{items, str_at};
use machine_config::{ApiServer, Config, ControlPlane, Role};

use crate::host::files::Entry;
use crate::identity::credentials::{LOCAL_API, MACHINE_CA};
use crate::identity::discovery::REMEMBERED;
use crate::identity::revocations;

const SESSION_KEY: &str = "/etc/kubernetes/dashboard/sessions.secret";
const CERTIFICATE: &str = "/etc/kubernetes/dashboard/certificate.pem";
const OIDC_CA: &str = "/etc/kubernetes/dashboard/oidc-ca.pem";
const OIDC_SECRET: &str = "/etc/kubernetes/dashboard/oidc.secret";

/// An OpenID provider of the API server.
#[derive(Debug, Default, PartialEq)]
struct Provider {
    discovery_url: String,
    ca: Option<String>,
    ca_file: Option<String>,
}

/// Returns the dashboard's arguments. `pki` is the directory that contains the cluster's CA certificate.
pub(super) fn args(config: &Config, control_plane: &ControlPlane, pki: &str, bind_address: &str) -> Vec<String> {
    let mut args = vec![
        format!("--bind-address={bind_address}"),
        format!("--api-server={LOCAL_API}"),
        format!("--api-server-ca={pki}/ca.crt"),
        format!("--machine-ca={MACHINE_CA}"),
        format!("--session-key={SESSION_KEY}"),
        // In this file, machined remembers the control-plane machines that it has discovered.
        format!("--peers={REMEMBERED}"),
        format!("--revoked={}", revocations::FILE),
        format!("--cluster-name={}", config.cluster.name),
    ];
    let Some(dashboard) = &config.cluster.dashboard else { return args };
    if dashboard.certificate.is_some() {
        args.push(format!("--certificate={CERTIFICATE}"));
    }
    let Some(client) = &dashboard.oidc else { return args };
    args.push(format!("--oidc-client-id={}", client.id));
    if client.secret.is_some() {
        args.push(format!("--oidc-client-secret={OIDC_SECRET}"));
    }
    args.extend(client.scopes.iter().map(|scope| format!("--oidc-scope={scope}")));
    // If the API server has no OpenID provider for this client ID, the flags below are left out. The dashboard rejects
    // the incomplete flags when the configuration is checked, so the configuration is refused.
    if let Some(Provider { discovery_url, ca, ca_file }) = provider(&control_plane.api_server, &client.id) {
        args.push(format!("--oidc-discovery-url={discovery_url}"));
        if ca.is_some() {
            args.push(format!("--oidc-ca={OIDC_CA}"));
        } else if let Some(file) = ca_file {
            args.push(format!("--oidc-ca={file}"));
        }
    }
    args
}

pub(super) fn files(config: &Config) -> Vec<Entry> {
    let (Some(dashboard), Role::ControlPlane(control_plane)) = (&config.cluster.dashboard, &config.role) else {
        return Vec::new();
    };
    // All control-plane machines need the same session key. Deriving it from the service account key avoids a further
    // secret. Whitespace is removed, so that the layout of the PEM text does not matter, and `fingerprint` hashes it.
    let secret =
        format!("dashboard sessions {}", control_plane.service_account_key.split_whitespace().collect::<String>());
    let mut files = vec![Entry::secret(SESSION_KEY, pki::fingerprint(secret.as_bytes()))];
    if let Some((chain, key)) = &dashboard.certificate {
        files.push(Entry::secret(CERTIFICATE, format!("{chain}\n{key}")));
    }
    if let Some(client) = &dashboard.oidc {
        if let Some(secret) = &client.secret {
            files.push(Entry::secret(OIDC_SECRET, secret));
        }
        if let Some(Provider { ca: Some(ca), .. }) = provider(&control_plane.api_server, &client.id) {
            files.push(Entry::public(OIDC_CA, ca));
        }
    }
    files
}

/// Finds the provider from which the API server accepts tokens for the OAuth client ID `client`. It is configured
/// either by `oidc-*` flags or in an AuthenticationConfiguration.
fn provider(server: &ApiServer, client: &str) -> Option<Provider> {
    let well_known = |issuer: &str| format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
    let Some(config) = &server.authentication_config else {
        let flag = |name| server.extra_args.get(name).and_then(|values| values.last());
        if flag("oidc-client-id")? != client {
            return None;
        }
        let issuer = flag("oidc-issuer-url")?;
        return Some(Provider { discovery_url: well_known(issuer), ca: None, ca_file: flag("oidc-ca-file").cloned() });
    };
    let mut issuers = items(config, &["jwt"]).iter().map(|jwt| &jwt["issuer"]);
    let issuer = issuers.find(|issuer| items(issuer, &["audiences"]).iter().any(|audience| audience == client))?;
    let text = |name: &str| issuer[name].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let discovery_url = text("discoveryURL").unwrap_or_else(|| well_known(str_at(issuer, &["url"])));
    Some(Provider { discovery_url, ca: text("certificateAuthority"), ca_file: None })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_provider_is_selected_by_the_client_id() {
        let flags = [("oidc-issuer-url", "https://a/"), ("oidc-client-id", "a")];
        let extra_args = flags.map(|(name, value)| (name.to_owned(), vec![value.to_owned()])).into();
        let with_flags = ApiServer { extra_args, ..ApiServer::default() };
        let jwt = json!([
            {"issuer": {"url": "https://b", "audiences": ["x", "b"]}},
            {"issuer": {"url": "https://c", "discoveryURL": "https://inside/c", "audiences": ["c"]}},
        ]);
        let with_file = ApiServer { authentication_config: Some(json!({"jwt": jwt})), ..ApiServer::default() };
        // Columns: the API server's settings, the client ID, and the expected discovery URL.
        for (server, client, want) in [
            (&with_flags, "a", Some("https://a/.well-known/openid-configuration")),
            (&with_flags, "b", None),
            (&with_file, "b", Some("https://b/.well-known/openid-configuration")),
            (&with_file, "c", Some("https://inside/c")),
            (&with_file, "a", None),
        ] {
            assert_eq!(provider(server, client).map(|provider| provider.discovery_url).as_deref(), want);
        }
    }
}
