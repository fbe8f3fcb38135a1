//! The Wake-on-LAN driver. It broadcasts a "magic packet" for each MAC address. There is no reply, so the driver can
//! neither read the power state nor confirm anything.

use crate::{Address, Error, identity};

#[derive(Clone)]
pub struct Wol {
    address: Address,
    macs: Vec<[u8; 6]>,
}

impl Wol {
    pub fn new(address: Address, macs: &[String]) -> Result<Self, Error> {
        match macs.iter().map(|mac| identity::mac(mac)).collect::<Option<Vec<_>>>() {
            Some(macs) if !macs.is_empty() => Ok(Self { address, macs }),
            _ => Err(Error::Invalid { field: "macs", reason: "wol:// needs addresses such as 52:54:00:12:34:56" }),
        }
    }

    pub async fn wake(&self) -> Result<(), Error> {
        for mac in &self.macs {
            // A magic packet has six bytes of 0xff, followed by the MAC address 16 times. Use a new socket for each
            // packet. On a shared socket, an ICMP error about one packet would fail the next send.
            self.address.connect_udp().await?.send(&[vec![0xff; 6], mac.repeat(16)].concat()).await?;
        }
        Ok(())
    }
}
