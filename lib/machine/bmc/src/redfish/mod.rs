//! The Redfish driver (DMTF DSP0266).
//!
//! The driver uses Basic authentication instead of Redfish sessions. A BMC allows only a few sessions, and those left
//! open by a crash would use them up.

mod boot;
mod connection;
mod resource;

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use serde_json::json;

use self::connection::{Connection, Response};
use crate::{Action, Address, Error, Identity, Power, Settings, identity};

/// The limit on the network interfaces that are read, because each takes a request.
const INTERFACES_MAX: usize = 32;

#[derive(Clone)]
pub struct Redfish {
    address: Address,
    authorization: String,
    fingerprint: String,
}

impl Redfish {
    pub fn new(address: Address, settings: &Settings) -> Result<Self, Error> {
        let Settings { username, password, .. } = settings;
        if username.is_empty() || username.contains(':') {
            return Err(Error::Invalid { field: "username", reason: "must not be empty or contain a colon" });
        }
        // The fingerprint is optional, but must be valid if it is given.
        let fingerprint = if settings.fingerprint.is_empty() {
            String::new()
        } else {
            identity::hex_digits(&settings.fingerprint, 64)
                .ok_or(Error::Invalid { field: "fingerprint", reason: "must be a SHA-256: 64 hexadecimal digits" })?
        };
        let authorization = format!("Basic {}", STANDARD.encode(format!("{username}:{password}")));
        Ok(Self { address, authorization, fingerprint })
    }

    pub async fn power(&self) -> Result<Power, Error> {
        let (_, system) = self.system().await?;
        resource::power(&system.body)
    }

    pub async fn set_power(&self, action: Action) -> Result<(), Error> {
        let (connection, system) = self.system().await?;
        let (target, kind) = resource::reset(&system.body, action)?;
        connection.write(Method::POST, target, &json!({"ResetType": kind}), system.etag.as_deref()).await
    }

    pub async fn boot_from_network(&self) -> Result<(), Error> {
        let (connection, system) = self.system().await?;
        boot::from_network(&connection, &system.body).await
    }

    pub async fn identity(&self) -> Result<Identity, Error> {
        let (connection, system) = self.system().await?;
        let mut macs = BTreeSet::new();
        if let Some(path) = resource::link(&system.body["EthernetInterfaces"]) {
            let interfaces = connection.get(path).await?.optional()?;
            for path in resource::members(&interfaces).into_iter().take(INTERFACES_MAX) {
                macs.extend(resource::macs(&connection.get(path).await?.optional()?));
            }
        }
        Ok(Identity { uuids: resource::uuids(&system.body), macs: macs.into_iter().collect() })
    }

    /// Connects, and fetches the server's ComputerSystem resource.
    async fn system(&self) -> Result<(Connection<'_>, Response), Error> {
        let connection = Connection::new(self);
        // Without a path in the BMC's address, the BMC must manage exactly one system.
        let system = if self.address.path.is_empty() {
            let systems = connection.get("/redfish/v1/Systems").await?.success()?;
            connection.get(resource::only_system(&systems.body)?).await?
        } else {
            connection.get(&self.address.path).await?
        };
        Ok((connection, system.success()?))
    }
}
