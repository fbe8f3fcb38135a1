//! This node's WireGuard key. It is never written to a disk or the API; the file in /run survives a process restart.
//!
//! A new public key is published first, and used once the watch delivers it. The other nodes learn of it at that moment
//! too, and nothing changes while the API server is unreachable.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use aws_lc_rs::agreement::{PrivateKey, X25519};
use daemon::backoff::jitter;
use daemon::fs::{WriteOptions, with_path, write_atomic};
use netlink::wireguard::Key;

/// Jitter keeps machines that booted together from rotating together.
const LIFETIME: Duration = Duration::from_hours(24);
const JITTER: f64 = 0.1;

struct KeyPair {
    private: Key,
    public: Key,
}

impl KeyPair {
    fn new(private: Key) -> io::Result<KeyPair> {
        let public = PrivateKey::from_private_key(&X25519, &private).ok().and_then(|key| key.compute_public_key().ok());
        let public = public.and_then(|public| public.as_ref().try_into().ok());
        Ok(KeyPair { private, public: public.ok_or_else(|| io::Error::other("cannot derive a public key"))? })
    }

    fn generate() -> io::Result<KeyPair> {
        let mut private = Key::default();
        aws_lc_rs::rand::fill(&mut private).map_err(|_| io::Error::other("no random numbers for a key"))?;
        KeyPair::new(private)
    }
}

pub struct Keys {
    file: PathBuf,
    current: KeyPair,
    next: Option<KeyPair>,
    expires: Instant,
    /// The last request for a rotation that was seen.
    request: Option<String>,
}

impl Keys {
    /// Takes the key of an earlier process, or makes one.
    pub fn open(file: PathBuf) -> io::Result<Keys> {
        let current = match fs::read(&file).ok().and_then(|bytes| bytes.try_into().ok()) {
            Some(private) => KeyPair::new(private)?,
            None => {
                let pair = KeyPair::generate()?;
                write_atomic(&file, &pair.private, WriteOptions::PRIVATE).map_err(with_path(&file))?;
                pair
            }
        };
        let age = fs::metadata(&file)?.modified()?.elapsed().unwrap_or_default();
        let expires = Instant::now() + jitter(LIFETIME, JITTER).saturating_sub(age);
        Ok(Keys { file, current, next: None, expires, request: None })
    }

    pub fn private(&self) -> &Key {
        &self.current.private
    }

    /// Returns the public key to announce.
    pub fn announced(&self) -> Key {
        self.next.as_ref().unwrap_or(&self.current).public
    }

    /// Returns the time at which [`Keys::advance`] has work without any other change.
    pub fn due(&self) -> Option<Instant> {
        self.next.is_none().then_some(self.expires)
    }

    /// Ends a rotation whose key is `published`. Starts one if the key has expired or `request` has a new value.
    pub fn advance(&mut self, published: Option<Key>, request: &str, now: Instant) -> io::Result<()> {
        if let Some(next) = self.next.as_ref().filter(|next| Some(next.public) == published) {
            write_atomic(&self.file, &next.private, WriteOptions::PRIVATE).map_err(with_path(&self.file))?;
            self.current = KeyPair { ..*next };
            (self.next, self.expires) = (None, now + jitter(LIFETIME, JITTER));
        }
        let is_requested = self.request.replace(request.to_owned()).is_some_and(|last| last != request);
        if self.next.is_none() && (is_requested || self.expires <= now) {
            // A failure must not leave the timer due forever.
            self.expires = now + Duration::from_mins(1);
            self.next = Some(KeyPair::generate()?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// The first pair of RFC 7748, section 6.1.
    #[test]
    fn the_public_key_is_that_of_x25519() {
        let key = |text: &str| -> Key { hex::decode(text).unwrap().try_into().unwrap() };
        let pair = KeyPair::new(key("77076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c2a")).unwrap();
        assert_eq!(pair.public, key("8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a"));
    }

    #[test]
    fn a_key_is_used_only_after_it_is_published_and_outlasts_a_restart() {
        let file = std::env::temp_dir().join(format!("wireguard-{}.key", std::process::id()));
        let mut keys = Keys::open(file.clone()).unwrap();
        let start = Instant::now();
        let restarted = || Keys::open(file.clone()).unwrap().announced();
        let first = keys.announced();
        keys.advance(None, "before the start", start).unwrap();
        assert_eq!(keys.announced(), first);
        for (request, now) in [("new", start), ("new", start + 2 * LIFETIME)] {
            let private = *keys.private();
            let public = keys.announced();
            for _ in 0..2 {
                keys.advance(Some(public), request, now).unwrap();
            }
            let next = keys.announced();
            assert!(next != public && *keys.private() == private && keys.due().is_none() && restarted() == public);
            keys.advance(Some(next), request, now).unwrap();
            assert!(keys.announced() == next && *keys.private() != private && restarted() == next);
            assert!(keys.due().is_some_and(|due| due >= now + LIFETIME));
        }
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        fs::remove_file(file).unwrap();
    }
}
