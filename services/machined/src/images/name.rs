//! Parses and normalizes image references as containerd does, with the rules of `ParseDockerRef` in
//! distribution/reference. For example, `nginx` becomes `docker.io/library/nginx:latest`.

use super::ImportError;

/// An image reference. Its repository always includes the registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Reference {
    pub(super) repository: String,
    pub(super) tag: Option<String>,
    pub(super) digest: Option<String>,
}

impl Reference {
    /// Parses a reference of the form `[HOST/]PATH[:TAG][@DIGEST]`.
    pub(super) fn parse(text: &str) -> Result<Self, ImportError> {
        // The first component is a registry if it is `localhost`, or has a character that no Docker Hub user name has.
        let is_host =
            |first: &str| first.contains(['.', ':']) || first == "localhost" || first.contains(char::is_uppercase);
        let (host, rest) = match text.split_once('/') {
            Some((first, rest)) if is_host(first) => (first, rest),
            _ => ("docker.io", text),
        };
        let host = if host == "index.docker.io" { "docker.io" } else { host };
        let (rest, digest) = split_off(rest, '@');
        let (path, tag) = split_off(rest, ':');
        let is_valid_path = !path.contains(char::is_uppercase) && path.split('/').all(is_word);
        let is_valid_tag = tag.as_deref().is_none_or(is_word);
        if !is_valid_path || !is_valid_tag {
            return Err(ImportError::Name(text.to_owned()));
        }
        let library = if host == "docker.io" && !path.contains('/') { "library/" } else { "" };
        Ok(Self { repository: format!("{host}/{library}{path}"), tag, digest })
    }

    /// Lists the names under which containerd stores this reference: one for the tag, and one for the digest. A
    /// reference that has neither gets the tag `latest`.
    pub(super) fn names(&self) -> Vec<String> {
        let tag = if self.tag.is_none() && self.digest.is_none() { Some("latest") } else { self.tag.as_deref() };
        let mut names = Vec::new();
        if let Some(tag) = tag {
            names.push(format!("{}:{tag}", self.repository));
        }
        if let Some(digest) = &self.digest {
            names.push(self.at(digest));
        }
        names
    }

    /// Returns the name that containerd resolves in a pull, in which a digest overrides a tag.
    pub(super) fn pulled_name(&self) -> String {
        self.names().pop().unwrap_or_default()
    }

    /// Returns the name of `digest` in this reference's repository.
    pub(super) fn at(&self, digest: &str) -> String {
        format!("{}@{digest}", self.repository)
    }
}

/// Splits `text` at the first `separator`. The second part is `None` if there is no separator.
fn split_off(text: &str, separator: char) -> (&str, Option<String>) {
    text.split_once(separator).map_or((text, None), |(front, back)| (front, Some(back.to_owned())))
}

/// Returns true if the text could be a tag or one component of a repository path.
pub(super) fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}
