//! The rows of `cluster.dashboard`.

use super::{KEY, PEM, Row, row};

pub(super) const ABOUT: &str = "Only control-plane machines use this section. See [the dashboard](../observability/dashboard.md).";

pub(super) const ROWS: &[Row] = &[
    row("cluster.dashboard.disabled", "boolean", Some("`false`"), "Whether to switch the web page off.", "false"),
    row(
        "cluster.dashboard.name",
        "DNS name",
        Some("the address at which `cortenctl` reaches the machine"),
        "The host in the links of `cortenctl ui`. The default certificate has it too.",
        "cluster.example.com",
    ),
    row(
        "cluster.dashboard.certificate.crt",
        "PEM in base64",
        None,
        "A certificate with its chain, to serve instead of one from the cluster's CA. You must renew it yourself.",
        PEM,
    ),
    row("cluster.dashboard.certificate.key", "PEM in base64", None, "Its private key.", KEY),
    row(
        "cluster.dashboard.oidc.clientID",
        "string",
        None,
        "Offers to sign in at the provider whose tokens the API server accepts for this audience.",
        "kubernetes",
    ),
    row(
        "cluster.dashboard.oidc.clientSecret",
        "string",
        Some("none: a public client"),
        "The client's secret, if the provider asks for one.",
        "secret",
    ),
    row(
        "cluster.dashboard.oidc.scopes",
        "list of strings",
        Some("`email` and `profile`"),
        "The scopes to ask for besides `openid`.",
        "[email, groups, offline_access]",
    ),
];
