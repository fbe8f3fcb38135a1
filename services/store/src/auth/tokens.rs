//! Issued tokens with their expiry. Pure: time is an argument.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Time after the last use at which a token expires; etcd's default.
const TTL: Duration = Duration::from_secs(300);
/// Maximum number of tokens. If there are more, the one that expires first is dropped.
const MAX_TOKENS: usize = 1 << 16;

/// Users and expiry times by token.
#[derive(Debug, Default)]
pub struct Tokens(HashMap<String, (String, Instant)>);

impl Tokens {
    pub fn insert(&mut self, token: &str, user: &str, now: Instant) {
        if self.0.len() >= MAX_TOKENS {
            self.0.retain(|_, (_, end)| *end > now);
        }
        if self.0.len() >= MAX_TOKENS
            && let Some(first) = self.0.iter().min_by_key(|(_, (_, end))| *end).map(|(token, _)| token.clone())
        {
            self.0.remove(&first);
        }
        self.0.insert(token.to_owned(), (user.to_owned(), now + TTL));
    }

    /// Finds the user of a token and extends its life.
    pub fn user(&mut self, token: &str, now: Instant) -> Option<String> {
        let (user, end) = self.0.get_mut(token).filter(|(_, end)| *end > now)?;
        *end = now + TTL;
        Some(user.clone())
    }

    /// Drops the tokens of these users.
    pub fn revoke(&mut self, users: &[String]) {
        if !users.is_empty() {
            self.0.retain(|_, (user, _)| !users.contains(user));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_ttl_is_refreshed_on_use() {
        let mut tokens = Tokens::default();
        let start = Instant::now();
        tokens.insert("t", "ann", start);
        tokens.insert("u", "bob", start);
        let nearly = TTL - Duration::from_secs(1);
        assert_eq!(tokens.user("t", start + nearly).as_deref(), Some("ann"));
        assert_eq!(tokens.user("t", start + 2 * nearly).as_deref(), Some("ann"));
        assert_eq!(tokens.user("u", start + TTL), None);
        assert_eq!(tokens.user("other", start), None);
        tokens.revoke(&["ann".to_owned()]);
        assert_eq!(tokens.user("t", start + 2 * nearly), None);
    }
}
