//! The section `cluster.dashboard`: the web page of the control plane.

use crate::reader::{Field, Map};
use crate::values;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dashboard {
    /// The host name under which people open it.
    pub name: Option<String>,
    /// The owner's chain of certificates and its key, in PEM.
    pub certificate: Option<(String, String)>,
    pub oidc: Option<OidcClient>,
}

/// The dashboard's registration at a provider that the API server trusts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OidcClient {
    pub id: String,
    pub secret: Option<String>,
    /// Empty for the service's default.
    pub scopes: Vec<String>,
}

/// Returns `None` if it is switched off.
pub(crate) fn read(map: Map<'_>) -> Option<Dashboard> {
    let is_disabled = map.optional("disabled").and_then(|field| field.boolean()) == Some(true);
    let name = map.optional("name").and_then(|field| field.parse(values::dns_name));
    let certificate = map.optional("certificate").and_then(|field| certificate(field.map()));
    let oidc = map.optional("oidc").and_then(|field| oidc(field.map()));
    map.finish();
    (!is_disabled).then_some(Dashboard { name, certificate, oidc })
}

fn certificate(map: Map<'_>) -> Option<(String, String)> {
    let chain = map.required("crt").and_then(|field| field.parse_secret(values::certificate));
    let key = map.required("key").and_then(|field| field.parse_secret(values::private_key));
    map.finish();
    chain.zip(key)
}

fn oidc(map: Map<'_>) -> Option<OidcClient> {
    let id = map.required("clientID").and_then(|field| word(&field));
    let secret = map.optional("clientSecret").and_then(|field| field.parse_secret(|text| Ok(text.to_owned())));
    let scopes = map.items("scopes").iter().filter_map(word).collect();
    map.finish();
    Some(OidcClient { id: id?, secret, scopes })
}

fn word(field: &Field<'_>) -> Option<String> {
    let is_word = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic());
    field.parse(|text| if is_word(text) { Ok(text.to_owned()) } else { Err("must be one word in ASCII".into()) })
}
