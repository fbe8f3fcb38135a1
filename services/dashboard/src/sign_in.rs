//! Turns credentials into a session. A user can sign in with a one-time link from `cortenctl dashboard`, with a
//! Kubernetes token, or through an OpenID provider. Only OpenID sessions can be renewed.

use std::net::IpAddr;
use std::path::PathBuf;

use machine_api::v1::SignIn;
use prost::Message as _;
use serde::Deserialize;

use crate::auth::Authenticator;
use crate::oidc::Provider;
use crate::peers::Peers;
use crate::reply::HttpError;
use crate::session::Session;

/// The number of hexadecimal digits in the code of a link.
const CODE_LENGTH: usize = 32;

/// The body of a request to sign in.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub enum Credentials {
    /// The code in a link from `cortenctl dashboard`.
    Link(String),
    Token(String),
    /// The authorization code from the OpenID provider, with the PKCE verifier and the redirect URI.
    Code {
        code: String,
        verifier: String,
        redirect: String,
    },
    /// An encrypted session whose ID token has expired.
    Renew(String),
}

/// The directory, on tmpfs, in which machined (the machine API's daemon) stores a file for each link. The file's name
/// is the link's code, and its content is the user's certificates.
pub struct Links(pub PathBuf);

impl Links {
    /// Redeems a link, which works only once: among concurrent callers, only the one that removes the file succeeds.
    pub fn take(&self, code: &str) -> Option<SignIn> {
        // The code comes from an unauthenticated client, and must not name any other file.
        if code.len() != CODE_LENGTH || !code.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        let file = self.0.join(code);
        let content = std::fs::read(&file).ok()?;
        std::fs::remove_file(&file).ok()?;
        SignIn::decode(&*content).ok().filter(|link| link.link_expires > pki::now())
    }
}

/// Signs in with a one-time link. If this machine does not have the link, the other machines (`peers`) are asked.
pub async fn by_link(code: &str, links: &Links, peers: &Peers, client_ip: IpAddr) -> Result<Session, HttpError> {
    let link = match links.take(code) {
        None => peers.take_link(code).await,
        found => found,
    };
    let reason = "this link was already used or has expired: run cortenctl dashboard again";
    let link = link.ok_or(HttpError::unauthorized(reason))?;
    tracing::info!("{:?} has signed in with a link, from {client_ip}", link.user);
    // The prefix keeps users of the machine API apart from Kubernetes users of the same name.
    let session = Session::new(&format!("os:{}", link.user));
    Ok(Session { expires: link.expires, certificates: Some(link), ..session })
}

pub async fn by_token(token: String, authenticator: &Authenticator, client_ip: IpAddr) -> Result<Session, HttpError> {
    let user = authenticator.with_token(&token)?.user(client_ip).await?;
    Ok(Session { token, ..Session::new(&user) })
}

/// Signs in with an OAuth grant: the form fields with an authorization code or a refresh token.
pub async fn by_grant(
    grant: &[(&str, &str)],
    provider: &Provider,
    authenticator: &Authenticator,
    client_ip: IpAddr,
) -> Result<Session, HttpError> {
    let tokens = provider.tokens(grant).await?;
    Ok(Session { refresh_token: tokens.refresh, ..by_token(tokens.id, authenticator, client_ip).await? })
}

/// Gets a new ID token for a session. The session keeps its ID and its expiry.
pub async fn renew(
    old: Session,
    provider: &Provider,
    authenticator: &Authenticator,
    client_ip: IpAddr,
) -> Result<Session, HttpError> {
    if old.refresh_token.is_empty() {
        return Err(HttpError::unauthorized("your token is no longer valid"));
    }
    let grant = [("grant_type", "refresh_token"), ("refresh_token", &old.refresh_token)];
    let Session { token, refresh_token, .. } = by_grant(&grant, provider, authenticator, client_ip).await?;
    // Not every provider replaces the refresh token.
    Ok(if refresh_token.is_empty() { Session { token, ..old } } else { Session { token, refresh_token, ..old } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_works_once_and_only_if_it_is_unexpired_and_well_formed() {
        let directory = tempfile::tempdir().unwrap();
        let links = Links(directory.path().into());
        // The first link is valid, the second has expired, and the code of the third is not hexadecimal.
        for (code, link_expires, works) in
            [("a".repeat(32), i64::MAX, true), ("b".repeat(32), 1, false), ("x".repeat(32), i64::MAX, false)]
        {
            std::fs::write(links.0.join(&code), SignIn { link_expires, ..SignIn::default() }.encode_to_vec()).unwrap();
            assert_eq!(links.take(&code).is_some(), works, "{code}");
            assert!(links.take(&code).is_none(), "{code}");
        }
    }
}
