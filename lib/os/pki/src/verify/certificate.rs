//! A parsed certificate with the extensions that affect trust, and the checks that concern only one certificate.

use std::collections::HashSet;

use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Certificate, X509Extension, X509Version};

use super::constraints::{Name, NameConstraints};
use super::{Purpose, VerifyError, signature};
use crate::{der, name};

/// The last components of the extension OIDs, which all start with 2.5.29 (RFC 5280, 4.2.1).
const KEY_USAGE: u8 = 15;
const SUBJECT_ALT_NAME: u8 = 17;
const BASIC_CONSTRAINTS: u8 = 19;
const NAME_CONSTRAINTS: u8 = 30;
const CRL_DISTRIBUTION_POINTS: u8 = 31;
const POLICIES: u8 = 32;
const POLICY_MAPPINGS: u8 = 33;
const POLICY_CONSTRAINTS: u8 = 36;
const EXTENDED_KEY_USAGE: u8 = 37;
const INHIBIT_ANY_POLICY: u8 = 54;

/// The DER-encoded OIDs of extended key usages: 2.5.29.37.0, 1.3.6.1.5.5.7.3.1 and 1.3.6.1.5.5.7.3.2.
const ANY_USAGE: &[u8] = &[0x55, 29, 37, 0];
const SERVER_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
const CLIENT_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];

pub(crate) struct Certificate<'a> {
    pub der: &'a [u8],
    pub x509: X509Certificate<'a>,
    pub(super) extensions: Extensions<'a>,
}

#[derive(Default)]
pub(super) struct Extensions<'a> {
    pub is_ca: bool,
    pub max_path_length: Option<u32>,
    /// The subject's alternative names, or `None` without the extension.
    pub names: Option<Vec<Name<'a>>>,
    pub name_constraints: NameConstraints<'a>,
    pub requires_policy: bool,
    forbids_signing: bool,
    usages: Vec<&'a [u8]>,
    has_unhandled_critical: bool,
}

impl<'a> Certificate<'a> {
    pub fn parse(der: &'a [u8]) -> Result<Self, VerifyError> {
        // The pattern `[]` requires that no bytes follow the certificate.
        let Ok(([], x509)) = X509Certificate::from_der(der) else { return Err(VerifyError::Malformed("certificate")) };
        // Versions 1 and 2 are accepted only without extensions, which were introduced in version 3.
        let is_old = [X509Version::V1, X509Version::V2].contains(&x509.version) && x509.extensions().is_empty();
        if x509.version != X509Version::V3 && !is_old {
            return Err(VerifyError::Malformed("version"));
        }
        if canonical(&x509).as_deref() != Some(der) {
            return Err(VerifyError::Malformed("signature"));
        }
        let subject = x509.subject();
        if subject.iter_common_name().chain(subject.iter_organization()).any(|part| name::text(part).is_none()) {
            return Err(VerifyError::Malformed("subject"));
        }
        let mut extensions = Extensions::default();
        let mut seen = HashSet::new();
        for extension in x509.extensions() {
            if !seen.insert(extension.oid.as_bytes()) {
                return Err(VerifyError::Malformed("extension"));
            }
            let is_handled = extensions.read(extension).ok_or(VerifyError::Malformed("extension"))?;
            extensions.has_unhandled_critical |= extension.critical && !is_handled;
        }
        Ok(Self { der, x509, extensions })
    }

    pub fn subject(&self) -> &[u8] {
        self.x509.subject().as_raw()
    }

    /// Returns true if the certificate may sign others. Versions before 3 have no extensions that could say so, and are
    /// allowed to sign. The path search accepts such certificates only as roots.
    pub fn can_sign(&self) -> bool {
        (self.extensions.is_ca || self.x509.version != X509Version::V3) && !self.extensions.forbids_signing
    }

    pub fn check_signed_by(&self, parent: &Certificate<'_>) -> Result<(), VerifyError> {
        if !parent.can_sign() {
            return Err(VerifyError::CannotSign);
        }
        let X509Certificate { tbs_certificate, signature_algorithm, signature_value, .. } = &self.x509;
        signature::check(parent.x509.public_key(), signature_algorithm, tbs_certificate.as_ref(), signature_value)
    }

    /// Checks the validity period and the critical extensions. Every certificate of a path must pass, even the root.
    pub(super) fn check_usable(&self, now: i64) -> Result<(), VerifyError> {
        let from = self.x509.validity().not_before.timestamp();
        let until = self.not_after();
        if self.extensions.has_unhandled_critical {
            return Err(VerifyError::CriticalExtension);
        }
        if now < from {
            return Err(VerifyError::NotYetValid { now, from });
        }
        // `now` is rounded down, so if it equals `until`, that moment has passed.
        if now >= until {
            return Err(VerifyError::Expired { now, until });
        }
        Ok(())
    }

    pub(super) fn not_after(&self) -> i64 {
        self.x509.validity().not_after.timestamp()
    }

    pub(super) fn allows(&self, purpose: Purpose<'_>) -> bool {
        let needed = if matches!(purpose, Purpose::Client) { CLIENT_AUTH } else { SERVER_AUTH };
        let usages = &self.extensions.usages;
        usages.is_empty() || usages.contains(&ANY_USAGE) || usages.contains(&needed)
    }
}

/// Encodes a certificate again from its signed part and its signature. The parser tolerates variations in the bytes
/// around these two parts, and anybody can change those bytes without breaking the signature. Comparing with this
/// encoding gives each certificate only one valid form.
fn canonical(x509: &X509Certificate<'_>) -> Option<Vec<u8>> {
    let signed = x509.tbs_certificate.as_ref();
    // The first SEQUENCE in the signed part is the signature algorithm, which the certificate repeats outside it.
    let algorithm = der::sequence(signed)?.into_iter().find(|field| field.tag == der::SEQUENCE)?;
    // A BIT STRING starts with the number of unused bits, which is 0 here.
    let signature = der::element(der::BIT_STRING, &[&[0], &x509.signature_value.data]);
    Some(der::element(der::SEQUENCE, &[signed, algorithm.raw, &signature]))
}

impl<'a> Extensions<'a> {
    /// Records an extension. Returns whether it was understood, or `None` if it is malformed.
    fn read(&mut self, extension: &X509Extension<'a>) -> Option<bool> {
        // 0x55, 29 is the encoding of the OID prefix 2.5.29.
        let &[0x55, 29, number] = extension.oid.as_bytes() else { return Some(false) };
        match (number, extension.parsed_extension()) {
            // As in Go, a key usage without any bits set restricts nothing.
            (_, ParsedExtension::KeyUsage(usage)) => self.forbids_signing = usage.flags != 0 && !usage.key_cert_sign(),
            (_, ParsedExtension::BasicConstraints(basic)) => {
                self.is_ca = basic.ca;
                self.max_path_length = basic.path_len_constraint;
            }
            (_, ParsedExtension::PolicyConstraints(policy)) => {
                self.requires_policy = policy.require_explicit_policy.is_some();
            }
            // These extensions get here only if the parser could not read them.
            (KEY_USAGE | BASIC_CONSTRAINTS | POLICY_CONSTRAINTS, _) => return None,
            // The parser's lists can end silently at an entry that it does not understand, so the next three extensions
            // are parsed here.
            (EXTENDED_KEY_USAGE, _) => {
                let oid = |usage: der::Element<'a>| (usage.tag == der::OID).then_some(usage.content);
                self.usages = der::sequence(extension.value)?.into_iter().map(oid).collect::<Option<_>>()?;
            }
            (SUBJECT_ALT_NAME, _) => {
                let names = self.names.insert(Name::list(extension.value)?);
                // The extension counts as understood if at least one name is of a supported type.
                return Some(names.iter().any(|name| *name != Name::Other));
            }
            (NAME_CONSTRAINTS, _) => {
                self.name_constraints = NameConstraints::parse(extension.value)?;
                return Some(self.name_constraints.are_understood());
            }
            // Revocation is not checked, and policies have no effect unless a CA requires an explicit policy.
            (CRL_DISTRIBUTION_POINTS | POLICIES | POLICY_MAPPINGS | INHIBIT_ANY_POLICY, _) => {}
            _ => return Some(false),
        }
        Some(true)
    }
}
