//! Parses and signs untrusted certificate signing requests.
//!
//! [`Requested`] is the only CSR parser for validation, admission, approval and signing. Certificates are built from
//! its fields, never copied from the CSR, so they contain nothing that the caller could not check.

use std::net::IpAddr;

use rcgen::{CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose, SanType};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME;
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::AttributeTypeAndValue;

use crate::authority::{self, Ca, IssueRequest};
use crate::name::{self, address};
use crate::verify::signature;
use crate::{CertInfo, Error, VerifyError};

/// The contents of a signing request that can end up in a certificate. As in Go's crypto/x509, the rest is ignored.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Requested {
    /// Subject CN, the last if there are several; empty if there is none.
    pub common_name: String,
    pub organizations: Vec<String>,
    pub dns_names: Vec<String>,
    pub ips: Vec<IpAddr>,
    pub emails: Vec<String>,
    pub uris: Vec<String>,
    /// The SubjectPublicKeyInfo in DER.
    pub public_key_info: Vec<u8>,
}

/// Key usages and extended key usages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Uses {
    pub digital_signature: bool,
    pub key_encipherment: bool,
    pub client_auth: bool,
    pub server_auth: bool,
}

impl Requested {
    /// Parses a CSR and verifies its signature.
    ///
    /// # Errors
    /// The CSR is malformed, or has an invalid signature, a duplicate extension or a name in an unsupported encoding.
    pub fn from_pem(pem: &str) -> Result<Self, Error> {
        let (_, block) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).map_err(|e| Error::Request(e.to_string()))?;
        Self::from_der(&block.contents)
    }

    /// Like [`Self::from_pem`], for a CSR in DER.
    ///
    /// # Errors
    /// The same as for [`Self::from_pem`].
    pub fn from_der(der: &[u8]) -> Result<Self, Error> {
        let bad = |e: &dyn std::fmt::Display| Error::Request(e.to_string());
        let (_, request) = X509CertificationRequest::from_der(der).map_err(|e| bad(&e))?;
        check_signature(&request).map_err(|e| bad(&e.to_string().trim_start_matches("x509: ")))?;
        let info = &request.certification_request_info;
        let mut requested = Requested { public_key_info: info.subject_pki.raw.to_vec(), ..Requested::default() };
        for name in info.subject.iter_common_name() {
            requested.common_name = text(name, "common name")?;
        }
        for name in info.subject.iter_organization() {
            requested.organizations.push(text(name, "organization")?);
        }
        let mut seen = Vec::new();
        for attribute in info.iter_attributes() {
            let ParsedCriAttribute::ExtensionRequest(extensions) = attribute.parsed_attribute() else { continue };
            for extension in &extensions.extensions {
                if seen.contains(&&extension.oid) {
                    return Err(bad(&"it contains duplicate requested extensions"));
                }
                seen.push(&extension.oid);
                requested.read(extension)?;
            }
        }
        Ok(requested)
    }

    /// Adds the subject alternative names; key usages and constraints are the signer's decision.
    fn read(&mut self, extension: &X509Extension<'_>) -> Result<(), Error> {
        if extension.oid != OID_X509_EXT_SUBJECT_ALT_NAME {
            return Ok(());
        }
        let bad = || Error::Request("its subjectAltName cannot be read".to_owned());
        let ParsedExtension::SubjectAlternativeName(names) = extension.parsed_extension() else { return Err(bad()) };
        for name in &names.general_names {
            match name {
                GeneralName::DNSName(name) => self.dns_names.push((*name).to_owned()),
                GeneralName::RFC822Name(name) => self.emails.push((*name).to_owned()),
                GeneralName::URI(name) => self.uris.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => self.ips.push(address(bytes).ok_or_else(bad)?),
                GeneralName::Invalid(..) => return Err(bad()),
                _ => {}
            }
        }
        Ok(())
    }

    fn alternative_names(&self) -> Result<Vec<SanType>, Error> {
        // X.509 stores these names as IA5String, which allows only ASCII.
        let ia5 = |name: &String| name.as_str().try_into().map_err(|_| Error::Name(name.clone()));
        let dns = self.dns_names.iter().map(|name| ia5(name).map(SanType::DnsName));
        let emails = self.emails.iter().map(|name| ia5(name).map(SanType::Rfc822Name));
        let uris = self.uris.iter().map(|name| ia5(name).map(SanType::URI));
        let ips = self.ips.iter().map(|ip| Ok(SanType::IpAddress(*ip)));
        dns.chain(emails).chain(uris).chain(ips).collect()
    }
}

fn text(attribute: &AttributeTypeAndValue<'_>, label: &str) -> Result<String, Error> {
    name::text(attribute).ok_or_else(|| Error::Request(format!("its {label} cannot be decoded as text")))
}

fn check_signature(request: &X509CertificationRequest<'_>) -> Result<(), VerifyError> {
    let info = &request.certification_request_info;
    signature::check_key_size(&info.subject_pki)?;
    match signature::check(&info.subject_pki, &request.signature_algorithm, info.raw, &request.signature_value) {
        // Go accepts SHA-1 here, because the signature of a request only proves possession of the key.
        Err(VerifyError::InsecureAlgorithm(_)) if request.verify_signature().is_ok() => Ok(()),
        outcome => outcome,
    }
}

impl Ca {
    /// Issues the requested certificate, which the caller has approved. It expires at `until`, in seconds since 1970,
    /// or when the CA expires if that is earlier.
    ///
    /// # Errors
    /// A name cannot be encoded, or the key type is unsupported.
    pub fn grant(&self, requested: &Requested, uses: Uses, until: i64) -> Result<String, Error> {
        // Backdated by five minutes to tolerate clock skew.
        self.grant_between(requested, uses, crate::now() - 300, until)
    }

    /// Like [`Self::grant`], for a certificate that is valid `from` a given time.
    ///
    /// # Errors
    /// The same as for [`Self::grant`].
    pub fn grant_between(&self, requested: &Requested, uses: Uses, from: i64, until: i64) -> Result<String, Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.subject_alt_names = requested.alternative_names()?;
        if uses.digital_signature {
            params.key_usages.push(KeyUsagePurpose::DigitalSignature);
        }
        if uses.key_encipherment {
            params.key_usages.push(KeyUsagePurpose::KeyEncipherment);
        }
        if uses.server_auth {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        if uses.client_auth {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(authority::serial());
        let until = until.min(CertInfo::from_pem(self.cert_pem())?.not_after);
        authority::set_validity(&mut params, from, until)?;
        let subject = name::subject(&requested.common_name, &requested.organizations);
        self.sign(&params, Some(&subject), &requested.public_key_info)
    }

    /// Signs the public key of a CSR. All names and extensions come from `request`, never from the CSR.
    ///
    /// # Errors
    /// [`Error::Request`] if the CSR is malformed or its signature is invalid, or as for [`Ca::issue`].
    pub fn sign_csr(&self, csr_pem: &str, request: &IssueRequest) -> Result<String, Error> {
        self.sign(&authority::leaf(request)?, None, &Requested::from_pem(csr_pem)?.public_key_info)
    }
}

/// Returns the hex SHA-256 of a CSR's public key, after verifying the CSR's signature.
///
/// # Errors
/// The CSR is malformed or its signature is invalid.
pub fn csr_key_fingerprint(csr_pem: &str) -> Result<String, Error> {
    Ok(crate::fingerprint(&Requested::from_pem(csr_pem)?.public_key_info))
}

#[cfg(test)]
mod tests {
    use rcgen::{CustomExtension, DnType, DnValue};

    use super::*;
    use crate::KeyPair;

    const CLIENT: Uses =
        Uses { digital_signature: true, key_encipherment: false, client_auth: true, server_auth: false };
    /// The OID of CN, used to add a second common name: rcgen writes each attribute type once.
    const ANOTHER_COMMON_NAME: [u64; 4] = [2, 5, 4, 3];

    /// Returns a node's CSR in PEM, after `change` has modified its parameters.
    fn request(change: impl FnOnce(&mut CertificateParams)) -> String {
        let mut params = CertificateParams::new(vec!["a.example".to_owned(), "10.0.0.1".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, "system:node:a");
        params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        change(&mut params);
        let key = crate::key::parse(KeyPair::generate().unwrap().private_pem()).unwrap();
        params.serialize_request(&key).unwrap().pem().unwrap()
    }

    #[test]
    fn parsed_csr_fields_are_signed() {
        let ca = Ca::generate("authority").unwrap();
        let requested = Requested::from_pem(&request(|_| {})).unwrap();
        assert_eq!((requested.common_name.as_str(), requested.emails.len()), ("system:node:a", 0));
        assert_eq!(requested.organizations, ["system:nodes"]);
        assert_eq!((requested.dns_names.len(), requested.ips.len()), (1, 1));

        let until = crate::now() + 3600;
        let signed = CertInfo::from_pem(&ca.grant(&requested, CLIENT, until).unwrap()).unwrap();
        assert_eq!((signed.common_name.as_str(), signed.not_after, signed.is_ca), ("system:node:a", until, false));
        assert_eq!((signed.dns_names, signed.ips), (requested.dns_names.clone(), requested.ips.clone()));
        assert_eq!(signed.public_key_info, requested.public_key_info);
        assert_eq!(signed.issuer_common_name, "authority");
        // An expiry in the far future is limited to the expiry of the CA.
        let longest = ca.grant(&requested, CLIENT, i64::from(u32::MAX) * 2).unwrap();
        let authority_ends = CertInfo::from_pem(ca.cert_pem()).unwrap().not_after;
        assert_eq!(CertInfo::from_pem(&longest).unwrap().not_after, authority_ends);
        assert!(Requested::from_pem("nonsense").is_err());
    }

    #[test]
    fn several_organizations_are_several_groups() {
        let ca = Ca::generate("authority").unwrap();
        let csr = request(|params| {
            // 2.5.4.10 is the OID of O. Giving it as a custom type makes rcgen write a second organization.
            params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 10]), "ops");
        });
        let requested = Requested::from_pem(&csr).unwrap();
        let pem = ca.grant(&requested, CLIENT, crate::now() + 3600).unwrap();
        let der = &crate::certificates_from_pem(&pem).unwrap()[0];
        assert_eq!(crate::peer_identity(der).unwrap().organizations, ["system:nodes", "ops"]);
        let authority = crate::certificates_from_pem(ca.cert_pem()).unwrap();
        let (_, authority) = x509_parser::prelude::X509Certificate::from_der(&authority[0]).unwrap();
        let (_, signed) = x509_parser::prelude::X509Certificate::from_der(der).unwrap();
        signed.verify_signature(Some(authority.public_key())).unwrap();
        assert_eq!((signed.issuer(), signed.is_ca()), (authority.subject(), false));
    }

    #[test]
    fn unparsed_csr_content_is_never_signed() {
        let ca = Ca::generate("authority").unwrap();
        // The OID that Kubernetes uses for a user's UID.
        let uid = [1, 3, 6, 1, 4, 1, 57683, 2];
        let csr = request(|params| {
            params.distinguished_name.push(DnType::CustomDnType(ANOTHER_COMMON_NAME.to_vec()), "system:node:b");
            params.distinguished_name.push(DnType::CustomDnType(uid.to_vec()), "another's");
            params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
            let der_null = vec![5, 0];
            params.custom_extensions.push(CustomExtension::from_oid_content(&uid, der_null));
        });
        let requested = Requested::from_pem(&csr).unwrap();
        assert_eq!(requested.common_name, "system:node:b", "approver and signer must both use the last common name");
        let pem = ca.grant(&requested, CLIENT, crate::now() + 3600).unwrap();
        let der = &crate::certificates_from_pem(&pem).unwrap()[0];
        let (_, signed) = x509_parser::prelude::X509Certificate::from_der(der).unwrap();
        let names: Vec<_> = signed.subject().iter_attributes().map(|name| name.as_str().unwrap()).collect();
        assert_eq!(names, ["system:nodes", "system:node:b"]);
        assert!(!signed.is_ca() && !signed.key_usage().unwrap().unwrap().value.key_cert_sign());
        let uses = signed.extended_key_usage().unwrap().unwrap().value;
        assert!(uses.client_auth && !uses.server_auth);
        assert!(signed.extensions().iter().all(|extension| extension.oid.to_id_string() != "1.3.6.1.4.1.57683.2"));
    }

    #[test]
    fn ambiguous_or_forged_csrs_are_rejected() {
        // The OID of subjectAltName. The CSR gets a second such extension, whose bytes are the DER of a list
        // with the DNS name `b`.
        let alternative = [2, 5, 29, 17];
        let twice = request(|params| {
            params
                .custom_extensions
                .push(CustomExtension::from_oid_content(&alternative, vec![0x30, 3, 0x82, 1, b'b']));
        });
        // An organization in a string type that the parser cannot decode.
        let wide = request(|params| {
            let masters = DnValue::UniversalString("system:masters".try_into().unwrap());
            params.distinguished_name.push(DnType::OrganizationName, masters);
        });
        let own = request(|_| {});
        // Change the name to `system:node:b` without signing the CSR again.
        let (_, block) = x509_parser::pem::parse_x509_pem(own.as_bytes()).unwrap();
        let mut forged = block.contents;
        let name = b"system:node:a";
        let at = forged.windows(name.len()).position(|part| part == name).unwrap();
        forged[at + name.len() - 1] = b'b';
        let forged = pem::encode(&pem::Pem::new("CERTIFICATE REQUEST", forged));
        for (csr, part) in [(twice, "duplicate"), (wide, "organization"), (forged, "signature")] {
            let error = Requested::from_pem(&csr).unwrap_err().to_string();
            assert!(error.contains(part), "{part}: {error}");
        }
    }
}
