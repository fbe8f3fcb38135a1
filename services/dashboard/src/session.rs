//! A session, and the sealing in which browsers keep it.
//!
//! It travels in a header and not in a cookie. A browser sends cookies to every port of a host, and so to any tenant's
//! node port.

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::error::Unspecified;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use machine_api::v1::SignIn;
use machine_api::web::SESSION_SECONDS;
use prost::Message;

use crate::reply::HttpError;

#[derive(Clone, PartialEq, Message)]
pub struct Session {
    /// Begins with its [`tenant`].
    #[prost(string, tag = "1")]
    pub id: String,
    /// Unix time.
    #[prost(int64, tag = "2")]
    pub expires: i64,
    /// From a link. Other sessions have a token.
    #[prost(message, optional, tag = "3")]
    pub certificates: Option<SignIn>,
    #[prost(string, tag = "4")]
    pub token: String,
    #[prost(string, tag = "5")]
    pub refresh_token: String,
}

impl Session {
    /// Begins one for a user of Kubernetes. The service accounts of a namespace are one tenant, as it can make many.
    pub fn new(user: &str) -> Session {
        let owner = user.strip_prefix("system:serviceaccount:").and_then(|_| user.rsplit_once(':'));
        let tenant = pki::fingerprint(owner.map_or(user, |(namespace, _)| namespace).as_bytes());
        let id = format!("{tenant:.16}-{:016x}", rand::random::<u64>());
        Session { id, expires: pki::now() + SESSION_SECONDS, ..Session::default() }
    }
}

/// Returns the part of a session's ID that it shares with all of the same tenant.
pub fn tenant(id: &str) -> &str {
    id.split_once('-').map_or(id, |(tenant, _)| tenant)
}

/// What is sealed for one purpose cannot be opened for another.
#[derive(Clone, Copy)]
pub enum Purpose<'a> {
    Session,
    Ended,
    LinkWanted,
    /// With the sealed question, so that a copy answers no other.
    LinkFound(&'a [u8]),
}

impl Purpose<'_> {
    fn label(self) -> Aad<Vec<u8>> {
        Aad::from(match self {
            Self::Session => b"session".to_vec(),
            Self::Ended => b"ended".to_vec(),
            Self::LinkWanted => b"wanted".to_vec(),
            Self::LinkFound(question) => [b"found", question].concat(),
        })
    }
}

pub struct Sealer(RandomizedNonceKey);

impl Sealer {
    pub fn new(secret: &[u8]) -> Result<Self, Unspecified> {
        RandomizedNonceKey::new(&AES_256_GCM, digest(&SHA256, secret).as_ref()).map(Self)
    }

    /// The result is fit for a header, and for the name of a WebSocket's protocol.
    pub fn seal(&self, purpose: Purpose, message: &impl Message) -> Result<String, HttpError> {
        let mut bytes = message.encode_to_vec();
        let nonce = self.0.seal_in_place_append_tag(purpose.label(), &mut bytes);
        bytes.extend(nonce.map_err(|_| HttpError::unavailable("encryption has failed"))?.as_ref());
        Ok(URL_SAFE_NO_PAD.encode(bytes))
    }

    pub fn open<M: Message + Default>(&self, purpose: Purpose, sealed: &[u8]) -> Option<M> {
        let mut bytes = URL_SAFE_NO_PAD.decode(sealed).ok()?;
        let (bytes, nonce) = bytes.split_last_chunk_mut::<NONCE_LEN>()?;
        M::decode(&*self.0.open_in_place(Nonce::from(&*nonce), purpose.label(), bytes).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seal_opens_only_unchanged_for_its_cluster_and_purpose() {
        let (own, other) = (Sealer::new(b"own").unwrap(), Sealer::new(b"other").unwrap());
        let session = Session { token: "secret".into(), ..Session::new("jane") };
        let sealed = own.seal(Purpose::Session, &session).unwrap();
        let answer = own.seal(Purpose::LinkFound(b"question"), &session).unwrap();
        assert_eq!(own.open(Purpose::Session, sealed.as_bytes()), Some(session));
        for (sealer, purpose, text) in [
            (&other, Purpose::Session, &sealed[..]),
            (&own, Purpose::Ended, &sealed),
            (&own, Purpose::LinkFound(b"another"), &answer),
            (&own, Purpose::Session, &sealed[4..]),
            (&own, Purpose::Session, ""),
        ] {
            assert_eq!(sealer.open::<Session>(purpose, text.as_bytes()), None);
        }
    }

    #[test]
    fn the_service_accounts_of_a_namespace_are_one_tenant() {
        let of = |user: &str| tenant(&Session::new(user).id).to_owned();
        assert_eq!(of("system:serviceaccount:a:x"), of("system:serviceaccount:a:y"));
        assert_ne!(of("system:serviceaccount:a:x"), of("system:serviceaccount:b:x"));
        assert_ne!(of("oidc:x"), of("oidc:y"));
    }
}
