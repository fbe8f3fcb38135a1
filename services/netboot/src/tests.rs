//! Tests of the whole server, which runs in its own network namespace. The test's thread is in a second namespace,
//! together with curl as the client and dnsmasq as the site's DHCP server.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use daemon::fs::{Events, Watcher, WriteOptions, write_atomic};
use daemon::{Shutdown, ShutdownTrigger};
use dhcproto::v4::MessageType;
use dhcproto::v4::borrowed::Message;
use netboot_api::{Clients, Progress, Status};
use nix::sched::{CloneFlags, unshare};
use tempfile::TempDir;
use tokio::net::UdpSocket;
use tokio::process::Command;
use tokio::time::timeout;

use crate::dhcp::tests::{AMD64, HTTP, PXE, packet};
use crate::state::State;
use crate::table::tests::{MAC, table};
use crate::tftp::packet::tests::read;

const DEADLINE: Duration = Duration::from_secs(120);
// TFTP opcodes, which are in byte 1 of a packet.
const TFTP_ACK: u8 = 4;
const TFTP_ERROR: u8 = 5;
const TFTP_OPTION_ACK: u8 = 6;
// Codes of DHCP options.
const REQUESTED_ADDRESS: u8 = 50;
const ARCHITECTURE: u8 = 93;
/// The value of the option [`ARCHITECTURE`] for x64 UEFI firmware that boots by HTTP.
const AMD64_HTTP: (u8, &[u8]) = (ARCHITECTURE, &[0, 16]);
/// The address in replies of the server under test. As a ProxyDHCP server, it offers only a boot file.
const NO_ADDRESS: [u8; 4] = [0; 4];

/// A running server, with the directory that holds its files.
struct Lab {
    directory: TempDir,
    /// The ID of the server's thread.
    server: i32,
    _running: ShutdownTrigger,
}

impl Lab {
    /// Starts the server before its link, its settings file and its image exist, and then provides them in turn.
    async fn new() -> Lab {
        let (directory, (trigger, shutdown)) = (TempDir::new().unwrap(), Shutdown::pair());
        let path = |name: &str| directory.path().join(name);
        let [clients, status] = ["clients", "status"].map(|name| format!("--{name}-file={}", path(name).display()));
        let args = vec!["netboot".to_owned(), "--node-ip=10.9.0.1".to_owned(), clients, status];
        let has_discovery = false;
        let settings = Clients { image: path("image"), ..table(has_discovery).settings.unwrap() };
        let (sender, thread) = std::sync::mpsc::channel();
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            sender.send(nix::unistd::gettid().as_raw()).unwrap();
            tokio::runtime::Runtime::new().unwrap().block_on(crate::run(args, shutdown))
        });
        let lab = Lab { directory, server: thread.recv().unwrap(), _running: trigger };
        lab.until(|status| status.error.as_ref().is_some_and(|error| error.contains("netboot.link"))).await;
        lab.create_link().await;
        let json = serde_json::to_vec(&settings).unwrap();
        write_atomic(&lab.directory.path().join("clients"), &json, WriteOptions::PRIVATE).unwrap();
        lab.until(|status| status.error.as_ref().is_some_and(|error| error.contains("image: No such file"))).await;
        // With a block size of 8 bytes, the image has more than 65,536 blocks, so TFTP's block numbers wrap around.
        lab.sh("head -c 530000 /dev/urandom >image").await;
        lab
    }

    /// Connects the server (10.9.0.1) and the test (10.9.0.2) with a veth pair.
    async fn create_link(&self) {
        let (server, up) = (self.server, "ip link set lo up; ip link set eth0 up; ip address add dev eth0");
        self.sh(&format!("ip link add eth0 type veth peer eth0 netns {server}; {up} 10.9.0.2/24")).await;
        self.sh(&format!("nsenter -n -t {server} sh -ec '{up} 10.9.0.1/24'; ip route add default dev eth0")).await;
    }

    async fn sh(&self, line: &str) -> String {
        let mut command = Command::new("sh");
        command.args(["-ec", line]).current_dir(&self.directory).env("no_proxy", "*").kill_on_drop(true);
        let output = timeout(DEADLINE, command.output()).await.expect(line).unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Waits until the status file satisfies the condition.
    async fn until(&self, condition: impl Fn(&Status) -> bool) {
        let watcher = Watcher::new(self.directory.path(), Events::Complete).unwrap();
        loop {
            let json = fs::read_to_string(self.directory.path().join("status")).unwrap_or_default();
            if serde_json::from_str(&json).is_ok_and(|status| condition(&status)) {
                return;
            }
            timeout(DEADLINE, watcher.entry_changed("status")).await.expect(&json).unwrap();
        }
    }

    /// Waits until the status of the client [`MAC`] has this progress and no error.
    async fn reaches(&self, progress: Progress) {
        self.until(|status| {
            let Some(client) = status.clients.get(MAC) else { return false };
            client.progress == progress && client.error.is_none()
        })
        .await;
    }
}

/// Opens a client socket. DHCP clients use port 68, PXE clients port 4011, and TFTP clients any port (0).
async fn client(port: u16) -> UdpSocket {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).await.unwrap();
    socket.set_broadcast(true).unwrap();
    socket
}

async fn receive(socket: &UdpSocket, accepts: impl Fn(&[u8]) -> bool) -> (Vec<u8>, SocketAddr) {
    loop {
        let mut bytes = Vec::with_capacity(1500);
        let (_, peer) = timeout(DEADLINE, socket.recv_buf_from(&mut bytes)).await.unwrap().unwrap();
        if accepts(&bytes) {
            return (bytes, peer);
        }
    }
}

/// Repeats a broadcast until a reply offers `address` in its yiaddr field (bytes 16 to 19), and returns the reply's
/// boot file.
async fn ask(socket: &UdpSocket, request: &[u8], address: [u8; 4]) -> String {
    for _ in 0..DEADLINE.as_secs() {
        socket.send_to(request, "255.255.255.255:67").await.unwrap();
        if let Ok((reply, _)) = timeout(Duration::from_secs(1), receive(socket, |bytes| bytes[16..20] == address)).await
        {
            return String::from_utf8_lossy(Message::new(&reply).unwrap().fname()).into_owned();
        }
    }
    panic!("no reply with {address:?}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn curl_loads_by_tftp_with_an_address_from_dnsmasq() {
    let lab = Lab::new().await;
    // dnsmasq runs in the foreground without DNS, and has only 10.9.0.7 to lease.
    let flags = "-d -C /dev/null -p0 -K --no-ping --leasefile-ro --quiet-dhcp --dhcp-range=10.9.0.7,10.9.0.7";
    let _dnsmasq = Command::new("dnsmasq").args(flags.split(' ')).kill_on_drop(true).spawn().unwrap();
    // The same broadcast gets two offers: the boot file from the server, and an address from dnsmasq.
    let (socket, discover) = (client(68).await, packet(MessageType::Discover, &[PXE, AMD64]));
    let file = ask(&socket, &discover, NO_ADDRESS).await;
    ask(&socket, &discover, [10, 9, 0, 7]).await;
    let request = packet(MessageType::Request, &[PXE, AMD64, (REQUESTED_ADDRESS, &[10, 9, 0, 7])]);
    socket.send_to(&request, "255.255.255.255:67").await.unwrap();
    lab.until(|status| status.clients.get(MAC).is_some_and(|entry| entry.address == Some([10, 9, 0, 7].into()))).await;
    let curl = format!("curl -sS tftp://10.9.0.1/{file}");
    // The test still has 10.9.0.2 instead of the requested 10.9.0.7. Exit code 68 of curl means "file not found".
    assert_eq!(lab.sh(&format!("{curl} || echo $?")).await, "68\n", "another address must find no file");

    lab.sh("ip address flush dev eth0; ip address add 10.9.0.7/24 dev eth0").await;
    // PXE firmware repeats its request to port 4011 of the boot server, and must get the same file.
    let pxe = client(4011).await;
    pxe.send_to(&request, "10.9.0.1:4011").await.unwrap();
    assert_eq!(Message::new(&receive(&pxe, |_| true).await.0).unwrap().fname(), file.as_bytes());
    for options in ["--tftp-no-options", "--tftp-blksize 9000", "--tftp-blksize 8"] {
        lab.sh(&format!("{curl} {options} | cmp - image")).await;
    }
    lab.reaches(Progress::Loaded).await;
    // A restarted server still knows the client's address.
    let restarted = State::restore(&lab.directory.path().join("status"));
    assert!(restarted.update(|table| table.clients[MAC].address.is_some()));
}

#[tokio::test]
#[ignore = "needs root"]
async fn curl_loads_by_http_after_the_link_is_replaced() {
    let lab = Lab::new().await;
    lab.sh("ip link delete eth0").await;
    lab.create_link().await;
    let url = ask(&client(68).await, &packet(MessageType::Discover, &[HTTP, AMD64_HTTP]), NO_ADDRESS).await;
    let head = lab.sh(&format!("curl -sSI {url}")).await;
    assert!(head.contains("200 OK\r\nContent-Type: application/efi\r\nContent-Length: 530000\r\n"), "{head}");
    lab.reaches(Progress::Offered).await;
    // Only the second request, the GET, prints how many new connections it has opened.
    let both = format!("curl -sSI -o head {url} --next -sS -o got -w '%{{num_connects}}' {url}; cmp got image");
    assert_eq!(lab.sh(&both).await, "0", "GET must use the connection of HEAD");
    lab.reaches(Progress::Loaded).await;
    // Each row has a suffix for the command line (another file, or another method), and the expected HTTP status.
    for (rest, status) in [(".sig", "404"), (" -X PUT", "501")] {
        assert_eq!(lab.sh(&format!("curl -s -w '%{{http_code}}' {url}{rest}")).await, status);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_window_resumes_after_a_loss_and_only_a_real_failure_is_reported() {
    let lab = Lab::new().await;
    let file = ask(&client(68).await, &packet(MessageType::Discover, &[PXE, AMD64]), NO_ADDRESS).await;
    let socket = client(0).await;
    // Sends a read request, and returns the address from which the server runs the transfer.
    let open = async |options: &str| {
        socket.send_to(&read(&format!("{file} octet {options}")), "10.9.0.1:69").await.unwrap();
        receive(&socket, |bytes| bytes[1] == TFTP_OPTION_ACK).await.1
    };
    // Like firmware, ask only for the size and then abort with error 8. This must not be reported as a failure.
    socket.send_to(&[0, TFTP_ERROR, 0, 8, 0], open("tsize 0").await).await.unwrap();
    let server = open("blksize 1468 windowsize 4").await;
    // Each row has the block to acknowledge, and the first and last block of each window that must follow. The ACK of
    // block 2 pretends that block 3 was lost. The last window is never acknowledged, so the server repeats it.
    for (ack, blocks) in [(0, vec![1, 4]), (2, vec![3, 6]), (6, vec![7, 10, 7, 10])] {
        socket.send_to(&[0, TFTP_ACK, 0, ack], server).await.unwrap();
        for block in blocks {
            // Byte 3 is the low byte of the block number. A packet has 4 bytes of header and 1468 of data.
            assert_eq!(receive(&socket, |bytes| bytes[3] == block).await.0.len(), 1472);
        }
    }
    lab.reaches(Progress::Offered).await;
    // Any other error, here 3 (disk full), is a real failure.
    socket.send_to(&[0, TFTP_ERROR, 0, 3, 0], server).await.unwrap();
    // Block 6 is the last one that the client has acknowledged.
    let expected = Some("TFTP: after block 6: the client sent error 3");
    lab.until(|status| status.clients[MAC].error.as_deref() == expected).await;
}
