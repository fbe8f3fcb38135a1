//! Lists a machine's certificates and CAs, and rates how close they are to expiry, for the health checks, the metrics
//! and the Node condition. This module does no I/O.

use apimachinery::time::rfc3339;
use jiff::Timestamp;
use machine_api::v1::HealthStatus as Status;
use machine_config::{Config, Role};
use pki::CertInfo;

use crate::host::files::Entry;
use crate::identity::credentials::front_proxy_ca;
use crate::identity::kubeconfig;

const DAY: i64 = 24 * 3600;
/// A certificate causes a warning this long before it expires. By then its renewal has been failing for a month.
const CERTIFICATE_WARNING: i64 = 90 * DAY;
/// A CA causes a warning this long before it expires. Its rotation needs planning, as it involves every client.
const AUTHORITY_WARNING: i64 = 365 * DAY;

#[derive(Debug, Clone)]
pub(crate) struct Certificate {
    /// The path of its file or, for a CA, its field in the configuration.
    name: String,
    info: CertInfo,
    /// False if it was issued by a CA that is still trusted but no longer signs, as during a rotation.
    is_of_current_ca: bool,
}

impl Certificate {
    pub(crate) fn is_valid(&self, now: i64) -> bool {
        (self.info.not_before..self.info.not_after).contains(&now)
    }

    /// Returns the certificate's name, and the Unix time at which it expires.
    pub(crate) fn expiry(&self) -> (&str, i64) {
        (&self.name, self.info.not_after)
    }

    /// Returns true if the certificate should be reissued now.
    pub(crate) fn is_due(&self, now: i64) -> bool {
        self.info.needs_renewal(now) || !self.is_of_current_ca
    }
}

/// Lists the CAs that sign for this machine, each as the name of its configuration field and its PEM certificate.
pub(crate) fn issuers(config: &Config) -> Vec<(&'static str, &str)> {
    let mut all = vec![("machine.ca", config.machine.ca_cert.as_str()), ("cluster.ca", &config.cluster.ca_cert)];
    if let Role::ControlPlane(keys) = &config.role {
        all.push(("cluster.etcd.ca", &keys.etcd_ca.cert));
    }
    all
}

/// Lists the fields of the CAs that have a renewed certificate in `new`. A renewal is not a rotation, because the key
/// stays the same.
pub(crate) fn renewed(old: &Config, new: &Config) -> Vec<String> {
    let mut fields = Vec::new();
    for ((field, old_cert), (_, new_cert)) in issuers(old).into_iter().zip(issuers(new)) {
        if pki::is_renewal(old_cert, new_cert) {
            fields.push(format!("{field}.crt"));
        }
    }
    fields
}

pub(crate) fn authorities(config: &Config) -> Vec<Certificate> {
    let read = |(name, pem): (&str, &str)| {
        Some(Certificate { name: name.to_owned(), info: CertInfo::from_pem(pem).ok()?, is_of_current_ca: true })
    };
    issuers(config).into_iter().filter_map(read).collect()
}

/// Lists the certificates in credential files, without those of CAs.
pub(crate) fn leaves(config: &Config, credentials: &[Entry]) -> Vec<Certificate> {
    let front_proxy = match &config.role {
        Role::ControlPlane(keys) => front_proxy_ca(&keys.service_account_key).ok(),
        _ => None,
    };
    let mut issuers: Vec<&str> = issuers(config).into_iter().map(|(_, ca)| ca).collect();
    issuers.extend(front_proxy.as_ref().map(pki::Ca::cert_pem));
    let read = |entry: &Entry| {
        let pem = kubeconfig::certificate(&entry.content).unwrap_or_else(|| entry.content.clone());
        let info = CertInfo::from_pem(&pem).ok().filter(|info| !info.is_ca)?;
        let is_of_current_ca = issuers.iter().any(|ca| pki::is_issued_by(&pem, ca));
        Some(Certificate { name: entry.path.clone(), info, is_of_current_ca })
    };
    credentials.iter().filter_map(read).collect()
}

pub(crate) fn evaluate_leaves(leaves: &[Certificate], now: i64) -> (Status, String) {
    const ADVICE: &str = "renewal is failing, see `cortenctl logs machined`";
    let by_expiry = evaluate(leaves, now, CERTIFICATE_WARNING, ADVICE);
    let from_old_ca = leaves.iter().find(|certificate| !certificate.is_of_current_ca);
    match (by_expiry, from_old_ca) {
        ((Status::Ok, _), Some(certificate)) => {
            (Status::Warning, format!("{} is not from the current CA: {ADVICE}", certificate.name))
        }
        (verdict, _) => verdict,
    }
}

pub(crate) fn evaluate_authorities(authorities: &[Certificate], now: i64) -> (Status, String) {
    let has_expired = authorities.iter().any(|certificate| certificate.info.not_after <= now);
    let advice = if has_expired { "run `cortenctl renew-ca`" } else { "replace it with `cortenctl rotate-ca`" };
    evaluate(authorities, now, AUTHORITY_WARNING, advice)
}

/// Rates the certificate that expires first. `warning` is the remaining lifetime, in seconds, below which to warn.
fn evaluate(all: &[Certificate], now: i64, warning: i64, advice: &str) -> (Status, String) {
    if let Some(Certificate { name, info, .. }) = all.iter().find(|certificate| now < certificate.info.not_before) {
        return (Status::Failed, format!("{name} is not valid until {}: check the clock", time(info.not_before)));
    }
    let Some(Certificate { name, info, .. }) = all.iter().min_by_key(|certificate| certificate.info.not_after) else {
        return (Status::Failed, "no certificate can be read".to_owned());
    };
    let end = time(info.not_after);
    match info.not_after - now {
        ..=0 => (Status::Failed, format!("{name} expired at {end}: {advice}")),
        left if left < warning => (Status::Warning, format!("{name} expires at {end}: {advice}")),
        _ => (Status::Ok, format!("all {} are valid until {end}", all.len())),
    }
}

/// Formats a Unix time for a message.
pub(crate) fn time(seconds: i64) -> String {
    rfc3339(Timestamp::from_second(seconds).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::credentials::own_files;
    use crate::tests::{configuration, keys, node};

    #[test]
    fn a_certificate_is_first_due_then_causes_a_warning_and_then_expires() {
        let config = configuration();
        let files = own_files(&config, keys(&config), &node(), "").unwrap();
        let own = leaves(&config, &files);
        let authorities = authorities(&config);
        assert!(own.iter().any(|certificate| certificate.name.ends_with("kubelet.conf")) && authorities.len() == 3);
        // Days count from the time of issue. Leaf certificates last 365 days and are due after two thirds of that. CAs
        // last 3650 days. The other columns say whether the leaves are due, and give the status of leaves and of CAs.
        for (day, is_due, of_leaves, of_authorities) in [
            // A certificate that is not valid yet is due too. The warnings begin on day 275 (365 - 90) for the leaves,
            // and on day 3285 (3650 - 365) for the CAs.
            (-2, true, Status::Failed, Status::Failed),
            (240, false, Status::Ok, Status::Ok),
            (250, true, Status::Ok, Status::Ok),
            (280, true, Status::Warning, Status::Ok),
            (3280, true, Status::Failed, Status::Ok),
            (3290, true, Status::Failed, Status::Warning),
            (3651, true, Status::Failed, Status::Failed),
        ] {
            let now = pki::now() + day * DAY;
            assert!(own.iter().all(|certificate| certificate.is_due(now) == is_due), "day {day}");
            let found = (evaluate_leaves(&own, now).0, evaluate_authorities(&authorities, now).0);
            assert_eq!(found, (of_leaves, of_authorities), "day {day}");
        }
        // Each call of `configuration` makes new CAs, so the new configuration's CAs have not issued `files`.
        let inherited = leaves(&configuration(), &files);
        assert!(inherited.iter().all(|certificate| certificate.is_due(pki::now())));
        assert!(evaluate_leaves(&inherited, pki::now()).1.contains("is not from the current CA"));
    }
}
