//! The credentials of a request, and the user that they stand for.

use std::collections::BTreeMap;

use apimachinery::tree;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use serde::Deserialize as _;
use serde_json::Value;

const ANONYMOUS: &str = "system:anonymous";
const AUTHENTICATED: &str = "system:authenticated";
const UNAUTHENTICATED: &str = "system:unauthenticated";

/// The sender of a request; upstream's `user.Info`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct User {
    pub name: String,
    pub(super) uid: String,
    pub(super) groups: Vec<String>,
    pub(super) extra: BTreeMap<String, Vec<String>>,
}

impl User {
    pub fn anonymous() -> Self {
        User { name: ANONYMOUS.into(), groups: vec![UNAUTHENTICATED.into()], ..User::default() }
    }

    pub(super) fn from_certificate(identity: pki::PeerIdentity) -> Self {
        User { name: identity.common_name, groups: identity.organizations, ..User::default() }.authenticated()
    }

    /// Reads `status.user` of a TokenReview.
    pub(super) fn from_user_info(info: &Value) -> Self {
        let strings = |list: &Value| Vec::<String>::deserialize(list).unwrap_or_default();
        let extra = tree::map_at(info, &["extra"]).into_iter().flatten();
        let user = User {
            name: tree::str_at(info, &["username"]).to_owned(),
            uid: tree::str_at(info, &["uid"]).to_owned(),
            groups: strings(&info["groups"]),
            extra: extra.map(|(key, values)| (key.clone(), strings(values))).collect(),
        };
        user.authenticated()
    }

    /// Adds the group of all authenticated users, like upstream's `AuthenticatedGroupAdder`.
    fn authenticated(mut self) -> Self {
        let has_authentication_group =
            self.groups.iter().any(|group| group == AUTHENTICATED || group == UNAUTHENTICATED);
        if !has_authentication_group && self.name != ANONYMOUS {
            self.groups.push(AUTHENTICATED.into());
        }
        self
    }
}

/// Returns the token of an `Authorization` header, whose scheme is case-insensitive (RFC 9110, section 11.1).
pub fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let mut words = headers.get(AUTHORIZATION)?.to_str().ok()?.trim().split(' ');
    let scheme = words.next()?;
    let token = words.next()?;
    if scheme.eq_ignore_ascii_case("bearer") && !token.is_empty() { Some(token) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bearer_tokens_are_found() {
        let cases = [("Bearer t", Some("t")), ("bearer t", Some("t")), ("Bearer ", None), ("Basic t", None)];
        for (header, expected) in cases {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, http::HeaderValue::from_static(header))]);
            assert_eq!(bearer_token(&headers), expected, "{header}");
        }
    }
}
