//! The ways to a session: a link of `cortenctl ui`, a token, the OpenID provider, or an earlier session from there.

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

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub enum Credentials {
    Link(String),
    Token(String),
    Code {
        code: String,
        verifier: String,
        redirect: String,
    },
    /// A sealed session whose ID token has expired.
    Renew(String),
}

/// The directory in which machined leaves what the codes stand for.
pub struct Links(pub PathBuf);

impl Links {
    /// Of several callers, only the one who removes the file succeeds.
    pub fn take(&self, code: &str) -> Option<SignIn> {
        let file =
            (code.len() == 32 && code.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| self.0.join(code))?;
        let content = std::fs::read(&file).ok()?;
        std::fs::remove_file(&file).ok()?;
        SignIn::decode(&*content).ok().filter(|link| link.link_expires > pki::now())
    }
}

pub async fn by_link(code: &str, links: &Links, peers: &Peers, from: IpAddr) -> Result<Session, HttpError> {
    let link = match links.take(code) {
        None => peers.take_link(code).await,
        found => found,
    };
    let link = link.ok_or(HttpError::unauthorized("this link has been used or is too old: run cortenctl ui again"))?;
    tracing::info!("{:?} has signed in with a link, from {from}", link.user);
    let session = Session::new(&format!("os:{}", link.user));
    Ok(Session { expires: link.expires, certificates: Some(link), ..session })
}

pub async fn by_token(token: String, authenticator: &Authenticator, from: IpAddr) -> Result<Session, HttpError> {
    let user = authenticator.with_token(&token)?.user(from).await?;
    Ok(Session { token, ..Session::new(&user) })
}

pub async fn by_grant(
    grant: &[(&str, &str)],
    provider: &Provider,
    authenticator: &Authenticator,
    from: IpAddr,
) -> Result<Session, HttpError> {
    let tokens = provider.tokens(grant).await?;
    Ok(Session { refresh_token: tokens.refresh, ..by_token(tokens.id, authenticator, from).await? })
}

/// The new session has the ID and the end of the old one.
pub async fn renew(
    old: Session,
    provider: &Provider,
    authenticator: &Authenticator,
    from: IpAddr,
) -> Result<Session, HttpError> {
    if old.refresh_token.is_empty() {
        return Err(HttpError::unauthorized("your token is no longer valid"));
    }
    let grant = [("grant_type", "refresh_token"), ("refresh_token", &old.refresh_token)];
    let Session { token, refresh_token, .. } = by_grant(&grant, provider, authenticator, from).await?;
    // Not every provider replaces the refresh token.
    Ok(if refresh_token.is_empty() { Session { token, ..old } } else { Session { token, refresh_token, ..old } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_works_once_in_its_time_and_names_no_other_file() {
        let directory = tempfile::tempdir().unwrap();
        let links = Links(directory.path().into());
        for (code, link_expires, works) in
            [("a".repeat(32), i64::MAX, true), ("b".repeat(32), 1, false), ("x".repeat(32), i64::MAX, false)]
        {
            std::fs::write(links.0.join(&code), SignIn { link_expires, ..SignIn::default() }.encode_to_vec()).unwrap();
            assert_eq!([(); 2].map(|()| links.take(&code).is_some()), [works, false], "{code}");
        }
    }
}
