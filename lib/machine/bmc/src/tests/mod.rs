//! Tests of the public interface. `peers` uses real emulators; `vendors` and `boot` use a fake for the quirks of real
//! hardware that the emulators lack.

mod boot;
mod fake;
mod peers;
mod vendors;

use tokio::net::UdpSocket;

use super::*;

const DEADLINE: Duration = Duration::from_secs(120);
const UUID: &str = "00112233-4455-6677-8899-aabbccddeeff";
const MAC: &str = "52:54:00:ab:cd:ef";

fn settings(url: &str) -> Settings {
    Settings { url: url.into(), username: "admin".into(), password: "password".into(), ..Settings::default() }
}

fn bmc(settings: &Settings) -> Bmc {
    daemon::tls::install_provider();
    Bmc::new(settings, DEADLINE).unwrap()
}

/// Returns a self-signed certificate with its key as PEM, and the certificate's fingerprint. Like the certificate of a
/// real BMC, it is not valid for any host name.
fn certificate() -> (String, String) {
    let request = pki::IssueRequest { common_name: "bmc".into(), valid_for_days: 1, ..Default::default() };
    let issued = pki::self_signed(&request).unwrap();
    let pem = issued.cert_pem + &issued.key_pem;
    let fingerprint = pki::fingerprint(&daemon::tls::certified_key(&pem).unwrap().cert[0]);
    (pem, fingerprint)
}

#[test]
fn addresses_are_normalized() {
    let cases = [
        ("redfish://BMC.example/", "redfish://bmc.example:443"),
        ("redfish://[FD00:0::1]:8443/redfish/v1/Systems/A.1/", "redfish://[fd00::1]:8443/redfish/v1/Systems/A.1"),
        ("ipmi://10.0.0.1", "ipmi://10.0.0.1:623"),
        ("wol://10.0.0.255", "wol://10.0.0.255:9"),
    ];
    for (text, canonical) in cases {
        let address: Address = text.parse().unwrap();
        assert_eq!(address.to_string(), canonical);
        // Fencing means forcing a server off, which Wake-on-LAN cannot do.
        assert_eq!(address.can_fence(), !text.starts_with("wol"));
    }
    fuzzing::check_text(10_000, &cases.map(|(text, _)| text), |text| {
        let Ok(address) = text.parse::<Address>() else { return false };
        assert_eq!(address.to_string().parse(), Ok(address));
        true
    });
}

#[test]
fn invalid_settings_name_their_field() {
    let urls = ["", "a", "https://a", "ipmi://", "ipmi://u:p@a", "ipmi://a/redfish/v1/Systems/1", "redfish://a?b"];
    // Each row has the field that the error must name. A fingerprint must have 32 bytes and is only for Redfish. A
    // Redfish user name must not contain a colon. IPMI limits user names to 16 bytes and passwords to 20. Wake-on-LAN
    // needs at least one complete MAC address.
    let others = [
        ("fingerprint", Settings { fingerprint: "ab".repeat(20), ..settings("redfish://a") }),
        ("fingerprint", Settings { fingerprint: "ab".repeat(32), ..settings("ipmi://a") }),
        ("username", Settings { username: "a:b".into(), ..settings("redfish://a") }),
        ("username", Settings { username: "a".repeat(17), ..settings("ipmi://a") }),
        ("password", Settings { password: "a".repeat(21), ..settings("ipmi://a") }),
        ("macs", settings("wol://a")),
        ("macs", Settings { macs: vec!["52:54".into()], ..settings("wol://a") }),
    ];
    for (field, settings) in urls.map(|url| ("url", settings(url))).into_iter().chain(others) {
        let error = Bmc::new(&settings, DEADLINE).err().expect(&settings.url);
        assert!(error.to_string().starts_with(field), "{}: {error}", settings.url);
    }
}

#[test]
fn a_uuid_is_recognized_in_any_byte_order_and_placeholders_are_ignored() {
    let read = |text: &str| identity::byte_orders(uuid::Uuid::parse_str(text).unwrap().into_bytes());
    // BMCs send the same UUID in network byte order, in SMBIOS byte order, or completely reversed.
    for sent in [UUID, "33221100554477668899aabbccddeeff", "ffeeddccbbaa99887766554433221100"] {
        assert!(read(sent).contains(&UUID.to_owned()), "{sent}");
    }
    // These are placeholders, not real UUIDs. The last value is the default of AMI's firmware, in SMBIOS byte order.
    for sent in ["0".repeat(32), "f".repeat(32), "00020003000400050006000700080009".to_owned()] {
        assert!(read(&sent).is_empty(), "{sent}");
    }
}

#[tokio::test]
async fn wake_on_lan_sends_a_packet_for_each_nic_and_supports_only_power_on() {
    let nics = UdpSocket::bind("127.255.255.255:0").await.unwrap();
    let url = format!("wol://{}", nics.local_addr().unwrap());
    let bmc = bmc(&Settings { url, macs: vec![MAC.into(), "52-54-00-AB-CD-01".into()], ..Settings::default() });
    bmc.set_power(Action::On).await.unwrap();
    for last_mac_byte in [0xef, 1] {
        // A magic packet has six bytes of 0xff, followed by the MAC address 16 times.
        let mut packet = [0; 102];
        tokio::time::timeout(DEADLINE, nics.recv(&mut packet)).await.unwrap().unwrap();
        assert_eq!(packet[..6], [0xff; 6]);
        assert!(packet[6..].chunks(6).all(|mac| mac == [0x52, 0x54, 0, 0xab, 0xcd, last_mac_byte]));
    }
    assert_eq!(bmc.power().await, Err(Error::Unsupported));
    assert_eq!(bmc.boot_from_network().await, Err(Error::Unsupported));
    assert_eq!(bmc.set_power(Action::ForceOff).await, Err(Error::Unsupported));
}

#[tokio::test]
async fn requests_to_a_silent_bmc_time_out() {
    daemon::tls::install_provider();
    let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for url in [format!("ipmi://{}", udp.local_addr().unwrap()), format!("redfish://{}", tcp.local_addr().unwrap())] {
        let bmc = Bmc::new(&settings(&url), Duration::from_millis(50)).unwrap();
        let all =
            async move { [bmc.power().await.err(), bmc.identity().await.err(), bmc.set_power(Action::On).await.err()] };
        assert_eq!(tokio::spawn(all).await.unwrap(), [const { Some(Error::Timeout) }; 3]);
    }
}
