//! External authenticators (OpenID Connect providers) and the policy for anonymous requests. Both come from flags or
//! from `--authentication-config`, which is reloaded when it changes and is valid.

use super::file::{self, Anonymous};
use super::oidc::provider::Provider;
use super::oidc::{self, Oidc};
use crate::config::Config;
use crate::watched_file::WatchedFile;
use arc_swap::ArcSwap;
use std::sync::Arc;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("authentication-config file and oidc-* flags are mutually exclusive")]
    ConflictingOidcFlags,
    #[error(
        "--anonymous-auth flag cannot be set when anonymous field is configured in authentication configuration file"
    )]
    Anonymous,
    #[error("--authentication-config {0}: {1}")]
    Read(String, std::io::Error),
    #[error("--authentication-config {0}: {1}")]
    Invalid(String, String),
    #[error(transparent)]
    Provider(#[from] oidc::Error),
}

/// The active providers and anonymous policy, swapped atomically on reload.
pub struct ExternalAuthenticators {
    active: ArcSwap<Active>,
    file: Option<WatchedFile>,
    /// Value of `--anonymous-auth`, if given.
    flag: Option<bool>,
    /// Service account issuers, which providers must not reuse.
    own: Vec<String>,
}

struct Active {
    providers: Vec<Arc<Oidc>>,
    anonymous: Anonymous,
}

impl ExternalAuthenticators {
    /// Reads the flags and the file. Keys are fetched on first use.
    pub fn new(config: &Config) -> Result<Arc<Self>, Error> {
        let flagged = Provider::from_flags(&config.oidc);
        if flagged.is_some() && config.authentication_config.is_some() {
            return Err(Error::ConflictingOidcFlags);
        }
        let providers = flagged.into_iter().map(|p| Oidc::new(p).map(Arc::new)).collect::<Result<_, _>>()?;
        let anonymous = if config.anonymous_auth.unwrap_or(true) { Anonymous::Public } else { Anonymous::Disabled };
        let external = Self {
            active: ArcSwap::from_pointee(Active { providers, anonymous }),
            file: config.authentication_config.clone().map(|path| WatchedFile::new(path, "authentication")),
            flag: config.anonymous_auth,
            own: config.service_account_issuer.clone(),
        };
        if let Some(file) = &external.file {
            external.load(&file.read().map_err(|e| Error::Read(file.name(), e))?)?;
        }
        Ok(Arc::new(external))
    }

    /// Finds the provider for a token's unverified `iss` claim.
    pub fn provider(&self, token: &str) -> Option<Arc<Oidc>> {
        self.active.load().providers.iter().find(|provider| provider.is_issuer_of(token)).cloned()
    }

    /// Returns true if an anonymous request to `path` is allowed.
    pub fn allows_anonymous(&self, path: &str, public: bool) -> bool {
        self.active.load().anonymous.allows(path, public)
    }

    /// Reloads the configuration file on changes, until shutdown.
    pub async fn watch(self: Arc<Self>, shutdown: daemon::Shutdown) {
        if let Some(file) = self.file.clone() {
            file.watch(shutdown, |text| self.load(text)).await;
        }
    }

    fn load(&self, text: &str) -> Result<(), Error> {
        let name = || self.file.as_ref().map(WatchedFile::name).unwrap_or_default();
        let read = file::parse(text, &self.own).map_err(|reason| Error::Invalid(name(), reason))?;
        let anonymous = match (read.anonymous, self.flag) {
            (Some(_), Some(_)) => return Err(Error::Anonymous),
            (Some(anonymous), None) => anonymous,
            (None, Some(false)) => Anonymous::Disabled,
            (None, _) => Anonymous::Public,
        };
        let old = self.active.load();
        // An unchanged provider keeps its cached keys.
        let keep = |provider: Provider| match old.providers.iter().find(|active| active.is(&provider)) {
            Some(active) => Ok(active.clone()),
            None => Oidc::new(provider).map(Arc::new),
        };
        let providers = read.providers.into_iter().map(keep).collect::<Result<_, _>>()?;
        self.active.store(Arc::new(Active { providers, anonymous }));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn external(text: &str, flag: Option<bool>) -> ExternalAuthenticators {
        let active = Active { providers: Vec::new(), anonymous: Anonymous::Public };
        let external =
            ExternalAuthenticators { active: ArcSwap::from_pointee(active), file: None, flag, own: Vec::new() };
        let _ = external.load(text);
        external
    }

    #[test]
    fn anonymous_requests() {
        let file = |anonymous: &str| {
            format!("apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\n{anonymous}")
        };
        // file, flag, /livez, /api
        let table = [
            (file(""), None, true, false),
            (file(""), Some(false), false, false),
            (file("anonymous: {enabled: false}"), None, false, false),
            (file("anonymous: {enabled: true}"), None, true, true),
            (file("anonymous: {enabled: true, conditions: [{path: /api}]}"), None, false, true),
            (file("anonymous: {enabled: true}"), Some(true), true, false),
            (file("nonsense: 1"), None, true, false),
        ];
        for (text, flag, livez, api) in table {
            let external = external(&text, flag);
            let got = (external.allows_anonymous("/livez", true), external.allows_anonymous("/api", false));
            assert_eq!(got, (livez, api), "{text}");
        }
    }
}
