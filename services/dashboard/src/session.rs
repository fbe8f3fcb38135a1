//! Sessions, and their encryption ("sealing"). The server stores no sessions: the browser keeps the sealed session and
//! sends it with each request.
//!
//! The session is sent in a header rather than in a cookie. A browser sends cookies to every port of a host, which
//! includes the node ports of any tenant.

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
    /// The ID has the form `TENANT-RANDOM`, where `TENANT` is a hash of the user or, for a service account, of its
    /// namespace.
    #[prost(string, tag = "1")]
    pub id: String,
    /// When the session expires, in Unix seconds.
    #[prost(int64, tag = "2")]
    pub expires: i64,
    /// The client certificates of a user who has signed in with a link. A session without certificates uses `token`.
    #[prost(message, optional, tag = "3")]
    pub certificates: Option<SignIn>,
    #[prost(string, tag = "4")]
    pub token: String,
    #[prost(string, tag = "5")]
    pub refresh_token: String,
}

impl Session {
    /// Starts a session without credentials. All service accounts of a namespace count as one tenant, since the
    /// namespace's owner can create any number of them.
    pub fn new(user: &str) -> Session {
        let owner = match user.rsplit_once(':') {
            Some((namespace, _)) if user.starts_with("system:serviceaccount:") => namespace,
            _ => user,
        };
        let tenant = pki::fingerprint(owner.as_bytes());
        // The ID begins with the first 16 characters of the hash.
        let id = format!("{tenant:.16}-{}", hex::encode(rand::random::<[u8; 8]>()));
        Session { id, expires: pki::now() + SESSION_SECONDS, ..Session::default() }
    }
}

/// Returns the first part of a session's ID, which is the same for all sessions of a tenant.
pub fn tenant(id: &str) -> &str {
    id.split_once('-').map_or(id, |(tenant, _)| tenant)
}

/// What a message is sealed for. It becomes the cipher's associated data, so a message cannot be opened for another
/// purpose.
#[derive(Clone, Copy)]
pub enum Purpose<'a> {
    Session,
    /// The list of sessions that have signed out.
    Ended,
    /// A request to the dashboard on another control-plane machine (a peer) to redeem a sign-in link.
    LinkWanted,
    /// The peer's response. It is bound to the sealed request, so it cannot be replayed for another request.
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

/// Encrypts and authenticates protobuf messages with the key that all control planes share.
pub struct Sealer(RandomizedNonceKey);

impl Sealer {
    pub fn new(secret: &[u8]) -> Result<Self, Unspecified> {
        RandomizedNonceKey::new(&AES_256_GCM, digest(&SHA256, secret).as_ref()).map(Self)
    }

    /// Encrypts a message. The result is base64url, which is valid in a header and in the name of a WebSocket
    /// subprotocol.
    pub fn seal(&self, purpose: Purpose, message: &impl Message) -> Result<String, HttpError> {
        let mut bytes = message.encode_to_vec();
        let nonce = self.0.seal_in_place_append_tag(purpose.label(), &mut bytes);
        bytes.extend(nonce.map_err(|_| HttpError::unavailable("encryption has failed"))?.as_ref());
        Ok(URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Decrypts a message. Returns `None` if it was changed, or sealed with another key or for another purpose.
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
    fn a_message_opens_only_if_its_text_key_and_purpose_are_unchanged() {
        let (own, other) = (Sealer::new(b"own").unwrap(), Sealer::new(b"other").unwrap());
        let session = Session { token: "secret".into(), ..Session::new("jane") };
        let sealed = own.seal(Purpose::Session, &session).unwrap();
        let answer = own.seal(Purpose::LinkFound(b"question"), &session).unwrap();
        assert_eq!(own.open(Purpose::Session, sealed.as_bytes()), Some(session));
        for (sealer, purpose, text) in [
            // The key is that of another cluster.
            (&other, Purpose::Session, &sealed[..]),
            // The purpose differs.
            (&own, Purpose::Ended, &sealed),
            // The response belongs to another request.
            (&own, Purpose::LinkFound(b"another"), &answer),
            // The text is truncated or empty.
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
