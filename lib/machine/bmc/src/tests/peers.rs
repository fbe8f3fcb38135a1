//! Tests against real BMC emulators: sushy-tools for Redfish, OpenIPMI's `ipmi_sim` for IPMI with cipher suite 3, and
//! pyghmi for suite 17. `peers.sh` starts them.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Instant;

use super::*;

/// The directory into which `cargo verify` unpacks the emulators.
const PEERS: &str = concat!(env!("CARGO_WORKSPACE_DIR"), ".corten/cache/bmcs");
/// A port below the ephemeral range. All emulators can use it, because each has its own loopback address.
const PORT: u16 = 6230;

// Byte offsets in the RMCP+ datagrams that open a session.
const PAYLOAD_TYPE_AT: usize = 5;
const STATUS_AT: usize = 17;
const OFFERED_ALGORITHM_AT: usize = 28;
const CHOSEN_ALGORITHM_AT: usize = 32;
// Payload types.
const OPEN_SESSION_REQUEST: u8 = 0x10;
const OPEN_SESSION_RESPONSE: u8 = 0x11;
// The authentication algorithm of each cipher suite.
const SUITE_17_ALGORITHM: u8 = 3;
const SUITE_3_ALGORITHM: u8 = 1;

/// A running BMC emulator.
struct Peer {
    process: Child,
    folder: tempfile::TempDir,
    address: String,
}

impl Peer {
    /// Starts the emulator `name`. `pem` is the TLS certificate for Redfish, and is empty for the IPMI emulators.
    fn start(name: &str, pem: &str) -> Self {
        let host = Ipv4Addr::new(127, 62, rand::random(), rand::random()).to_string();
        let folder = tempfile::tempdir().unwrap();
        let log = File::create(folder.path().join("log")).unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", include_str!("peers.sh"), name]).current_dir(&folder).env("PORT", PORT.to_string());
        shell.envs([("PEERS", PEERS), ("HOST", &host), ("UUID", UUID), ("MAC", MAC), ("PEM", pem)]);
        let process = shell.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        Self { process, folder, address: format!("{host}:{PORT}") }
    }

    fn file(&self, name: &str) -> String {
        fs::read_to_string(self.folder.path().join(name)).unwrap_or_default()
    }

    /// Returns the commands that the emulator has logged. Consecutive duplicates count once, because IPMI retransmits.
    fn commands(&self) -> Vec<String> {
        let mut commands = Vec::from_iter(self.file("orders").lines().map(str::to_owned));
        commands.dedup();
        commands
    }

    /// Polls until the server has the power state `wanted`.
    async fn wait_for_power(&mut self, bmc: &Bmc, wanted: Power) {
        let start = Instant::now();
        let mut ticks = tokio::time::interval(Duration::from_millis(250));
        loop {
            ticks.tick().await;
            match bmc.power().await {
                Ok(power) if power == wanted => return,
                Ok(_) | Err(Error::Unreachable(_)) if start.elapsed() < DEADLINE => {}
                other => panic!("{other:?} instead of {wanted:?}"),
            }
            // The emulator must still be running.
            assert_eq!(self.process.try_wait().unwrap(), None);
        }
    }

    /// Runs every operation, and returns the MAC addresses. For each action in `off_actions`, the server is powered on,
    /// and then powered off with that action.
    async fn exercise(&mut self, settings: &Settings, off_actions: &[Action]) -> Vec<String> {
        let unauthorized = bmc(&Settings { password: "wrong".into(), ..settings.clone() });
        let bmc = bmc(settings);
        self.wait_for_power(&bmc, Power::Off).await;
        assert_eq!(unauthorized.set_power(Action::On).await, Err(Error::Unauthorized));
        bmc.boot_from_network().await.unwrap();
        for &off_action in off_actions {
            bmc.set_power(Action::On).await.unwrap();
            self.wait_for_power(&bmc, Power::On).await;
            bmc.set_power(off_action).await.unwrap();
            self.wait_for_power(&bmc, Power::Off).await;
        }
        let identity = bmc.identity().await.unwrap();
        assert!(identity.uuids.contains(&UUID.to_owned()), "{identity:?}");
        identity.macs
    }

    /// Starts a UDP relay to the emulator that drops the responses for which `loses` is true, and duplicates all
    /// others. Returns the settings to connect through the relay, and the authentication algorithms that the client
    /// offers.
    async fn relay(&self, mut loses: impl FnMut(&[u8]) -> bool + Send + 'static) -> (Settings, mpsc::Receiver<u8>) {
        // `front` faces the client, and `back` faces the emulator.
        let front = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let back = UdpSocket::bind("127.0.0.2:0").await.unwrap();
        back.connect(&self.address).await.unwrap();
        let settings = settings(&format!("ipmi://{}", front.local_addr().unwrap()));
        let (log, offers) = mpsc::channel();
        tokio::spawn(async move {
            let (mut request, mut answer) = ([0; 512], [0; 512]);
            front.connect(front.peek_sender().await.unwrap()).await.unwrap();
            loop {
                tokio::select! {
                    Ok(length) = front.recv(&mut request) => {
                        if request[PAYLOAD_TYPE_AT] == OPEN_SESSION_REQUEST {
                            let _ = log.send(request[OFFERED_ALGORITHM_AT]);
                        }
                        let _ = back.send(&request[..length]).await;
                    }
                    Ok(length) = back.recv(&mut answer) => if !loses(&answer[..length]) {
                        let _ = front.send(&answer[..length]).await;
                        let _ = front.send(&answer[..length]).await;
                    },
                    else => break,
                }
            }
        });
        (settings, offers)
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        println!("{}", self.file("log"));
    }
}

#[tokio::test]
#[ignore = "needs the emulators that cargo verify unpacks"]
async fn sushy_tools() {
    let (pem, fingerprint) = certificate();
    let mut peer = Peer::start("sushy", &pem);
    let root = Settings { fingerprint, ..settings(&format!("redfish://{}", peer.address)) };
    // sushy-tools redirects a system's name to its UUID.
    let system = Settings { url: format!("{}/redfish/v1/Systems/one", root.url), ..root.clone() };
    assert_eq!(peer.exercise(&system, &[Action::ForceOff]).await, [MAC]);
    assert_eq!(bmc(&root).set_power(Action::SoftOff).await, Ok(()));
}

#[tokio::test]
#[ignore = "needs the emulators that cargo verify unpacks"]
async fn pyghmi() {
    let mut peer = Peer::start("pyghmi", "");
    peer.exercise(&settings(&format!("ipmi://{}", peer.address)), &[Action::ForceOff, Action::SoftOff]).await;
    // No emulator reports the UEFI bit or expires the boot flags, so check the raw bytes of both boot options.
    // `03 08` keeps the boot flags from expiring, and `05 a0 04 ...` selects a UEFI network boot.
    assert_eq!(peer.commands(), ["03 08", "05 a0 04 00 00 00", "network"]);
    // pyghmi supports suite 3 too. Drop the responses that accept suite 3, to prove that suite 17 is used.
    let (settings, offers) = peer
        .relay(|answer| {
            answer[PAYLOAD_TYPE_AT] == OPEN_SESSION_RESPONSE && answer[CHOSEN_ALGORITHM_AT] == SUITE_3_ALGORITHM
        })
        .await;
    assert_eq!(bmc(&settings).power().await, Ok(Power::Off));
    assert_eq!(offers.try_recv(), Ok(SUITE_17_ALGORITHM));
}

#[tokio::test]
#[ignore = "needs the emulators that cargo verify unpacks"]
async fn ipmi_sim() {
    let mut peer = Peer::start("ipmi_sim", "");
    let settings = settings(&format!("ipmi://{}", peer.address));
    peer.exercise(&settings, &[Action::ForceOff, Action::SoftOff]).await;
    // After the boot option, the server is powered on and forced off, and then powered on and shut down gracefully.
    assert_eq!(peer.commands(), ["boot pxe", "power 1", "power 0", "power 1", "shutdown 1"]);
    let unauthorized = bmc(&Settings { username: "nobody".into(), ..settings.clone() });
    assert_eq!(unauthorized.power().await, Err(Error::Unauthorized));
    // `ipmi_sim` allows 63 sessions, so 70 calls succeed only if each session is closed.
    for _ in 0..70 {
        bmc(&settings).identity().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs the emulators that cargo verify unpacks"]
async fn ipmi_sim_with_lost_answers() {
    let mut peer = Peer::start("ipmi_sim", "");
    peer.wait_for_power(&bmc(&settings(&format!("ipmi://{}", peer.address))), Power::Off).await;
    let mut seen_types = std::collections::BTreeSet::new();
    // Drop every refusal of suite 17, and the first response of each payload type.
    let (settings, offers) = peer
        .relay(move |answer| {
            let is_refusal = answer[PAYLOAD_TYPE_AT] == OPEN_SESSION_RESPONSE && answer[STATUS_AT] != 0;
            is_refusal || seen_types.insert(answer[PAYLOAD_TYPE_AT])
        })
        .await;
    assert_eq!(bmc(&settings).power().await, Ok(Power::Off));
    // The client offers suite 17 first, and falls back to suite 3 although it never sees the refusal.
    assert_eq!((offers.try_recv(), offers.try_iter().last()), (Ok(SUITE_17_ALGORITHM), Some(SUITE_3_ALGORITHM)));
}
