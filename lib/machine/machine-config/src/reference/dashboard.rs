//! The rows of `cluster.dashboard`.

use super::{KEY, PEM, Row, row};

pub(super) const ABOUT: &str =
    "This section configures the [web dashboard](../observability/dashboard.md). Only control plane nodes use it.";

pub(super) const ROWS: &[Row] = &[
    row("cluster.dashboard.disabled", "boolean", Some("`false`"), "Disables the web dashboard.", "false"),
    row(
        "cluster.dashboard.name",
        "DNS name",
        Some("the address at which `cortenctl` reaches the machine"),
        "The hostname in the sign-in links of `cortenctl dashboard`. The default certificate also includes this\n\
         name.",
        "cluster.example.com",
    ),
    row(
        "cluster.dashboard.certificate.crt",
        "PEM in base64",
        None,
        "A TLS certificate with its chain, which the dashboard serves instead of one from the cluster's CA. You\n\
         must renew it yourself.",
        PEM,
    ),
    row(
        "cluster.dashboard.certificate.key",
        "PEM in base64",
        None,
        "The private key of the dashboard's certificate.",
        KEY,
    ),
    row(
        "cluster.dashboard.oidc.clientID",
        "string",
        None,
        "The OpenID Connect (OIDC) client ID for single sign-on. The dashboard offers to sign in at the provider\n\
         whose tokens the API server accepts for this audience.",
        "kubernetes",
    ),
    row(
        "cluster.dashboard.oidc.clientSecret",
        "string",
        Some("none, for a public client"),
        "The OIDC client secret, if the provider requires one.",
        "secret",
    ),
    row(
        "cluster.dashboard.oidc.scopes",
        "list of strings",
        Some("`email` and `profile`"),
        "The OIDC scopes to request in addition to `openid`.",
        "[email, groups, offline_access]",
    ),
];
