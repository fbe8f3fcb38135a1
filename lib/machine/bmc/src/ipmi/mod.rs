//! The driver for IPMI 2.0 over LAN (RMCP+). Each operation opens a session of its own. Section numbers in this module
//! refer to the IPMI 2.0 specification, revision 1.1.

mod packet;
mod rakp;
mod session;

use self::packet::Command;
use self::session::Session;
use crate::{Action, Address, Error, Identity, Power, Settings, identity};

/// The completion codes with which a BMC reports an unsupported command (0xc1) or missing data (0xcb).
const NOT_AVAILABLE: [u8; 2] = [0xc1, 0xcb];
/// Boot option 3 (section 28.13), set so that the BMC does not clear the boot flags after 60 s.
const KEEP_BOOT_FLAGS: [u8; 2] = [3, 0x08];
/// Boot option 5, the boot flags: valid, for the next boot only, UEFI, from the network.
const NETWORK_BOOT_FLAGS: [u8; 6] = [5, 0xa0, 0x04, 0, 0, 0];

#[derive(Clone)]
pub struct Ipmi {
    address: Address,
    username: String,
    password: String,
}

impl Ipmi {
    pub fn new(address: Address, settings: &Settings) -> Result<Self, Error> {
        if !(1..=16).contains(&settings.username.len()) {
            return Err(Error::Invalid { field: "username", reason: "must have 1 to 16 bytes for IPMI" });
        }
        if settings.password.len() > 20 {
            return Err(Error::Invalid { field: "password", reason: "must have at most 20 bytes for IPMI" });
        }
        Ok(Self { address, username: settings.username.clone(), password: settings.password.clone() })
    }

    pub async fn power(&self) -> Result<Power, Error> {
        match Session::open(self).await?.call(Command::GET_CHASSIS_STATUS, &[]).await?.success()?[..] {
            // The status has at least three bytes. Bit 0 of the first byte is set while the power is on.
            [state, _, _, ..] => Ok(if state & 1 == 1 { Power::On } else { Power::Off }),
            _ => Err(Error::Malformed("has no chassis status")),
        }
    }

    pub async fn set_power(&self, action: Action) -> Result<(), Error> {
        // The values of the Chassis Control command (section 28.3).
        let control = match action {
            Action::ForceOff => 0,
            Action::On => 1,
            Action::SoftOff => 5,
        };
        Session::open(self).await?.call(Command::CHASSIS_CONTROL, &[control]).await?.success().map(drop)
    }

    pub async fn boot_from_network(&self) -> Result<(), Error> {
        let mut session = Session::open(self).await?;
        // The completion code is ignored. If the BMC rejects this option, the boot flags still last for 60 s.
        session.call(Command::SET_SYSTEM_BOOT_OPTIONS, &KEEP_BOOT_FLAGS).await?;
        let response = session.call(Command::SET_SYSTEM_BOOT_OPTIONS, &NETWORK_BOOT_FLAGS).await?;
        match response.code {
            // For this command, these codes mean that the option is unsupported, locked or read-only. `success` would
            // report 0x80 and 0x81 as a lack of privileges.
            0x80..=0x82 => Err(Error::Refused("its boot flags cannot be set".to_owned())),
            _ => response.success().map(drop),
        }
    }

    pub async fn identity(&self) -> Result<Identity, Error> {
        let response = Session::open(self).await?.call(Command::GET_SYSTEM_GUID, &[]).await?;
        if NOT_AVAILABLE.contains(&response.code) {
            return Ok(Identity::default());
        }
        let guid = *response.success()?.first_chunk().ok_or(Error::Malformed("has no GUID"))?;
        Ok(Identity { uuids: identity::byte_orders(guid), macs: Vec::new() })
    }
}
