//! An HTTP client for servers outside the cluster.

use daemon::tls::{SYSTEM_CA_BUNDLE, roots};
use daemon::web::Client;
use pki::Roots;

use crate::machine::Paths;

/// Trusts the PEM-encoded certificates `ca`, or else the public authorities. Plain HTTP works without any.
pub(crate) fn client(paths: &Paths, ca: Option<&str>) -> Result<Client, pki::Error> {
    let roots = match ca {
        Some(ca) => Roots::from_pem(ca.as_bytes())?,
        None => roots(&paths.at(SYSTEM_CA_BUNDLE)).unwrap_or_default(),
    };
    Ok(Client::new(roots.client()))
}
