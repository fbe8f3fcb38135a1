//! Builds a certification path from a leaf certificate to a trusted root.
//!
//! The search is depth first. The peer chooses the intermediate certificates, so the search limits the work that
//! those certificates can cause.

use super::{Certificate, Purpose, Root, VerifyError};
use crate::name;

// These two limits have the same values as in Go's crypto/x509. Here, both apply to the search as a whole.
const MAX_SIGNATURE_CHECKS: usize = 100;
const MAX_NAME_COMPARISONS: usize = 250_000;
/// Bounds the recursion. Real paths have up to five certificates.
const MAX_PATH_LENGTH: usize = 16;

struct Search<'a> {
    roots: &'a [Root],
    intermediates: &'a [Certificate<'a>],
    purpose: Purpose<'a>,
    now: i64,
    signature_checks: usize,
    name_comparisons: usize,
}

/// Finds a valid path, and returns the earliest expiry of its certificates in Unix seconds.
pub(super) fn build(
    leaf: &Certificate<'_>,
    intermediates: &[Certificate<'_>],
    roots: &[Root],
    purpose: Purpose<'_>,
    now: i64,
) -> Result<i64, VerifyError> {
    let mut search = Search { roots, intermediates, purpose, now, signature_checks: 0, name_comparisons: 0 };
    // A leaf that is itself a trusted root needs no issuer.
    if roots.iter().any(|root| *root.der == *leaf.der) {
        search.check_complete_path(&[leaf])
    } else {
        search.extend(&[leaf])
    }
}

impl Search<'_> {
    /// Tries every possible issuer of the last certificate in `path`, which starts with the leaf.
    fn extend(&mut self, path: &[&Certificate<'_>]) -> Result<i64, VerifyError> {
        if path.len() >= MAX_PATH_LENGTH {
            return Err(VerifyError::Limit("path length"));
        }
        let child = path.last().ok_or(VerifyError::Malformed("certificate"))?;
        let issuer = child.x509.issuer().as_raw();
        let roots = self.roots.iter().filter(|root| root.subject == issuer);
        let roots: Vec<_> = roots.filter_map(|root| Certificate::parse(&root.der).ok()).collect();
        let intermediates = self.intermediates.iter().filter(|candidate| candidate.subject() == issuer);
        let candidates = roots.iter().map(|root| (root, true)).chain(intermediates.map(|other| (other, false)));
        // `hint` is the error of the first candidate that has not signed `child`. `error` is the first failure of a
        // path through a candidate that has signed it, and is reported in preference because it is more informative.
        let mut hint = None;
        let mut error = None;
        for (parent, is_root) in candidates.filter(|(parent, _)| !path.iter().any(|used| is_same(used, parent))) {
            self.signature_checks += 1;
            if self.signature_checks > MAX_SIGNATURE_CHECKS {
                return Err(VerifyError::Limit("signature check attempts"));
            }
            if let Err(reason) = child.check_signed_by(parent) {
                let name = name::common_name(parent.x509.subject());
                hint.get_or_insert(VerifyError::Candidate { name, reason: Box::new(reason) });
                continue;
            }
            match self.try_parent(path, parent, is_root) {
                Ok(expiry) => return Ok(expiry),
                Err(reason) => error = error.or(Some(reason)),
            }
        }
        Err(error.or(hint).unwrap_or(VerifyError::UnknownAuthority))
    }

    /// Continues with a `parent` that has signed the last certificate in `path`.
    fn try_parent(
        &mut self,
        path: &[&Certificate<'_>],
        parent: &Certificate<'_>,
        is_root: bool,
    ) -> Result<i64, VerifyError> {
        // A root can be configured to stay trusted after it has expired.
        let ignores_expiry = is_root && self.roots.iter().any(|root| !root.expires && *root.der == *parent.der);
        // To ignore the expiry, check the root at the last second of its validity.
        parent.check_usable(if ignores_expiry { self.now.min(parent.not_after() - 1) } else { self.now })?;
        // An intermediate must be marked as a CA. Otherwise, any user with a version 1 certificate could issue others.
        if !is_root && !parent.extensions.is_ca {
            return Err(VerifyError::NotAuthorizedToSign);
        }
        // A CA's `max_path_length` limits the number of intermediates below it, so the leaf is not counted.
        if parent.extensions.max_path_length.is_some_and(|max| path.len() - 1 > max as usize) {
            return Err(VerifyError::PathLength);
        }
        let longer = [path, &[parent]].concat();
        if is_root { self.check_complete_path(&longer) } else { self.extend(&longer) }
    }

    /// Checks a path that ends in a root, and returns its expiry. Name constraints are checked only now, so that a peer
    /// without a trusted certificate cannot cause that work.
    fn check_complete_path(&mut self, path: &[&Certificate<'_>]) -> Result<i64, VerifyError> {
        for (depth, authority) in path.iter().enumerate() {
            let constraints = &authority.extensions.name_constraints;
            for name in path[..depth].iter().flat_map(|below| below.extensions.names.iter().flatten()) {
                self.name_comparisons += constraints.count();
                if self.name_comparisons > MAX_NAME_COMPARISONS {
                    return Err(VerifyError::Limit("name comparisons"));
                }
                constraints.check(*name)?;
            }
        }
        // Explicit policies are not supported. As in Go, the constraints of the root, which comes last, are ignored.
        if path.iter().rev().skip(1).any(|certificate| certificate.extensions.requires_policy) {
            return Err(VerifyError::Policies);
        }
        if !path.iter().all(|certificate| certificate.allows(self.purpose)) {
            return Err(VerifyError::Usage);
        }
        Ok(path.iter().map(|certificate| certificate.not_after()).fold(i64::MAX, i64::min))
    }
}

/// Returns true for the same certificate, and also for a cross-signed copy of it, which would create a loop.
fn is_same(first: &Certificate<'_>, second: &Certificate<'_>) -> bool {
    first.subject() == second.subject()
        && first.x509.public_key().raw == second.x509.public_key().raw
        && first.extensions.names == second.extensions.names
}
