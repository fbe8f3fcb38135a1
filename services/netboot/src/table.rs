//! The table of network boot clients. It decides which machines get a boot offer and may download the image, and
//! records the progress of each. This module does no I/O and reads no clock.
//!
//! The settings have two lists of MAC addresses. The machines in `boot` get an offer. With `discovery`, so does every
//! machine that is not in `known`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use netboot_api::{Client, Clients, Progress};

const MAX_CLIENTS: usize = 2048;
/// An offer stays valid for this long after the client's last request, even if the settings change. That is needed
/// because a discovered machine is added to `known` before it has downloaded the image.
const OFFER_SECONDS: u64 = 300;
/// HTTP boot wants a name that ends in `.efi`.
const SUFFIX: &str = "/corten.efi";

#[derive(Default)]
pub struct Table {
    /// `None` if there is no settings file, which is the case while another control-plane machine does the
    /// provisioning.
    pub settings: Option<Clients>,
    /// The clients by MAC address.
    pub clients: BTreeMap<String, Client>,
    pub link_error: Option<String>,
    pub settings_error: Option<String>,
    /// The current Unix time in seconds, which the caller keeps up to date.
    pub now: u64,
}

/// Returns the file name under which a client downloads the image. It contains the client's MAC address, because TFTP
/// and HTTP requests do not.
pub fn file_name(mac: &str) -> String {
    mac.replace(':', "-") + SUFFIX
}

impl Table {
    /// Records that firmware looks for a boot server. Returns true if it gets an offer.
    pub fn record_boot_request(&mut self, mac: &str, uuid: Option<String>, architecture: &str) -> bool {
        let mut is_offered = false;
        let mut error = None;
        if let Some(settings) = &self.settings
            && (settings.boot.contains(mac) || (settings.discovery && !settings.known.contains(mac)))
        {
            if architecture == settings.architecture {
                is_offered = true;
            } else if architecture == "bios" {
                error = Some("it boots as a legacy BIOS: switch its firmware to UEFI".to_owned());
            } else {
                error =
                    Some(format!("the image is for {}, but its architecture is {architecture}", settings.architecture));
            }
        }
        let progress = if is_offered { Progress::Offered } else { Progress::Asked };
        let architecture = Some(architecture.to_owned());
        *self.entry(mac) = Client { uuid, architecture, progress, time: self.now, error, address: None };
        is_offered
    }

    /// Records the IP address that a client requests from the site's DHCP server. Devices that neither asked to boot
    /// nor are listed for booting, such as printers, are ignored.
    pub fn record_address(&mut self, mac: &str, address: Ipv4Addr) {
        if self.clients.contains_key(mac) || self.settings.as_ref().is_some_and(|settings| settings.boot.contains(mac))
        {
            self.entry(mac).address = Some(address);
        }
    }

    /// Returns true if `mac` has a valid offer and `peer` is its IP address. If we missed the client's DHCP request and
    /// do not know its address, any `peer` is accepted.
    pub fn has_offer(&self, mac: &str, peer: IpAddr) -> bool {
        let Some(client) = self.clients.get(mac) else { return false };
        self.settings.is_some()
            && client.progress >= Progress::Offered
            && client.time.abs_diff(self.now) <= OFFER_SECONDS
            && client.address.is_none_or(|address| address == peer)
    }

    /// Returns the MAC of the client, if `peer` may load this file.
    pub fn authorize_download(&self, file: &str, peer: IpAddr) -> Option<String> {
        let mac = file.trim_start_matches('/').strip_suffix(SUFFIX)?.replace('-', ":");
        self.has_offer(&mac, peer).then_some(mac)
    }

    /// Records that a client has downloaded the whole image.
    pub fn record_download(&mut self, mac: &str) {
        let client = self.entry(mac);
        client.progress = Progress::Loaded;
        client.error = None;
    }

    /// Records an error for a client that has an offer. Errors are ignored once the client has loaded the image,
    /// because an abandoned transfer can fail after a later transfer has succeeded.
    pub fn record_error(&mut self, mac: &str, error: String) {
        if let Some(client) = self.clients.get_mut(mac)
            && client.progress == Progress::Offered
        {
            client.error = Some(error);
        }
    }

    fn entry(&mut self, mac: &str) -> &mut Client {
        if self.clients.len() >= MAX_CLIENTS && !self.clients.contains_key(mac) {
            self.evict();
        }
        let client = self.clients.entry(mac.to_owned()).or_default();
        client.time = self.now;
        client
    }

    /// Evicts an eighth of the clients: first those in neither list, then those only in `known`, and last those in
    /// `boot`. Within each group the oldest go first. Many clients are evicted at once, so that a flood of requests
    /// does not make the server sort the whole table for each packet.
    fn evict(&mut self) {
        let mut ranked = Vec::new();
        for (mac, client) in &self.clients {
            ranked.push(EvictionOrder {
                is_in_boot: self.settings.as_ref().is_some_and(|settings| settings.boot.contains(mac)),
                is_in_known: self.settings.as_ref().is_some_and(|settings| settings.known.contains(mac)),
                time: client.time,
                mac: mac.clone(),
            });
        }
        ranked.sort_unstable();
        for evicted in &ranked[..MAX_CLIENTS / 8] {
            self.clients.remove(&evicted.mac);
        }
    }
}

/// The least value is evicted first. The fields are compared from top to bottom, and `false` is less than `true`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EvictionOrder {
    is_in_boot: bool,
    is_in_known: bool,
    time: u64,
    mac: String,
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub const MAC: &str = "02:00:00:00:00:0a";

    /// Builds a table in which [`MAC`] is listed for booting, and the client `known` is known but must not boot.
    pub fn table(discovery: bool) -> Table {
        let (boot, known) = ([MAC.to_owned()].into(), [MAC.to_owned(), "known".to_owned()].into());
        let (image, architecture) = ("/dev/null".into(), "amd64".to_owned());
        let settings = Clients { image, architecture, discovery, boot, known, ..Clients::default() };
        Table { settings: Some(settings), ..Table::default() }
    }

    #[test]
    fn only_listed_machines_are_answered_unless_discovery_is_on() {
        // The first table has no settings, the second has discovery off, and the third has it on. `expected` says for
        // each of `macs` whether it gets an offer.
        for (mut table, expected) in
            [(Table::default(), [false; 3]), (table(false), [true, false, false]), (table(true), [true, false, true])]
        {
            let macs = [MAC, "known", "unlisted"];
            assert_eq!(macs.map(|mac| table.record_boot_request(mac, None, "amd64")), expected);
            assert_eq!(macs.map(|mac| table.has_offer(mac, [10, 0, 0, 7].into())), expected);
            assert_eq!(table.clients.len(), 3);
        }
    }

    #[test]
    fn an_offer_allows_one_file_and_address_until_it_expires() {
        let (mut table, own) = (table(false), file_name(MAC));
        table.record_boot_request(MAC, None, "amd64");
        table.record_address(MAC, [10, 0, 0, 7].into());
        // Empty both lists. The offer must stay valid for `OFFER_SECONDS` all the same.
        table.settings = Some(Clients::default());
        // Columns: the requested file, the last byte of the peer's address, the seconds since the offer, and whether
        // the download is allowed.
        for (file, host, now, expected) in [
            (own.as_str(), 7, 300, true),
            (&format!("/{own}"), 7, 0, true),
            (&own, 8, 0, false),
            (&own, 7, 301, false),
            (&format!("../{own}"), 7, 0, false),
            ("autoexec.ipxe", 7, 0, false),
        ] {
            table.now = now;
            assert_eq!(
                table.authorize_download(file, [10, 0, 0, host].into()).is_some(),
                expected,
                "{file} {host} {now}"
            );
        }
    }

    #[test]
    fn a_flood_evicts_only_unlisted_clients() {
        let mut table = table(true);
        // The printer is not listed and has not asked to boot, so it is not recorded.
        table.record_address("printer", Ipv4Addr::LOCALHOST);
        table.record_address(MAC, Ipv4Addr::LOCALHOST);
        assert_eq!(table.clients.len(), 1);
        for number in 0..3 * MAX_CLIENTS {
            table.now += 1;
            table.record_boot_request(&number.to_string(), None, "amd64");
            assert!(table.clients.len() <= MAX_CLIENTS && table.clients.contains_key(MAC));
        }
    }
}
