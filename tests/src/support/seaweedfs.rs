//! SeaweedFS as the S3 server for the backups of volumes, behind a relay that records requests, and can hold them
//! back or break off an upload.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nix::sys::socket;
use qemu::DriverName;
use qemu::drivers::namespace::{BRIDGE_ADDRESS, segment};
use qemu::kubectl::output;
use qemu::wait::Deadline;
use serde_json::{Value, json};

use super::packages;
use crate::context::{Context, TIMEOUT};

const BUCKET: &str = "backups";
const ACCESS_KEY: &str = "access-key-of-the-test";
const SECRET_KEY: &str = "secret-key-of-the-test";
/// This host's loopback, as QEMU's machines see it.
const QEMU_HOST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);
const START_LIMIT: Duration = Duration::from_secs(120);

/// A running server with one bucket, which is killed when it is dropped.
pub struct SeaweedFs {
    process: Child,
    port: u16,
    /// It makes these in /tmp, whatever it is told.
    sockets: Vec<String>,
    /// One for each cluster.
    relays: Vec<TcpListener>,
    /// The first cluster's relay, as its nodes see it.
    endpoint: SocketAddr,
    /// The bytes that the relay will still pass to the server.
    allowance: Arc<AtomicI64>,
    journal: Arc<Journal>,
}

/// A request that has reached the relay.
#[derive(Clone, Debug)]
pub struct Request {
    pub client: IpAddr,
    /// Its first line, such as `GET /backups/key HTTP/1.1`.
    pub line: String,
}

#[derive(Default)]
struct Journal {
    requests: Mutex<Vec<Request>>,
    /// Requests whose first line contains this text wait in the relay.
    held: Mutex<Option<&'static str>>,
}

impl Journal {
    /// Records a request if `bytes` begin one, and waits while it is held. Clients send a request only after the
    /// previous response, so each begins with a read of its own.
    fn observe(&self, client: IpAddr, bytes: &[u8]) {
        let line = String::from_utf8_lossy(bytes.split(|byte| *byte == b'\r').next().unwrap_or_default());
        if !line.ends_with(" HTTP/1.1") {
            return;
        }
        lock(&self.requests).push(Request { client, line: line.to_string() });
        let is_held = || lock(&self.held).is_some_and(|text| line.contains(text));
        let _ = Deadline::after(TIMEOUT).until("the release of a request", || Ok((!is_held()).then_some(())));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SeaweedFs {
    /// Fetches `weed`. Without micromamba, returns `None` and marks the running test as skipped.
    pub fn program() -> Result<Option<PathBuf>> {
        Ok(packages::programs(&["seaweedfs=4.18"])?.map(|folder| folder.join("weed")))
    }

    /// Starts it on this host's loopback, for a cluster that may still be off.
    pub fn start(context: &Context, weed: &Path) -> Result<SeaweedFs> {
        image::ensure_tools(&[image::Tool::new("curl", "curl")])?;
        let (relay, host) = listen(context)?;
        let endpoint = SocketAddr::from((host, relay.local_addr()?.port()));
        let folder = context.cluster.folder.join("seaweedfs");
        fs::create_dir_all(&folder)?;
        let mut command = Command::new(weed);
        command.args(["server", "-dir=.", "-ip=127.0.0.1", "-master.telemetry=false", "-master.peers=none"]);
        command.args(["-s3", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]);
        command.args(["-volume.max=32", "-volume.minFreeSpace=1GiB", "-master.volumeSizeLimitMB=1024"]);
        let port = qemu::ports::free()?;
        let mut sockets = Vec::new();
        for part in ["master", "volume", "filer", "s3"] {
            let (http, grpc) = (if part == "s3" { port } else { qemu::ports::free()? }, qemu::ports::free()?);
            command.args([format!("-{part}.port={http}"), format!("-{part}.port.grpc={grpc}")]);
            sockets.push(format!("/tmp/seaweedfs-{part}-grpc-{grpc}.sock"));
        }
        command.env_clear().env("HOME", &folder).current_dir(&folder);
        command.envs([("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)]);
        let log = folder.join("log");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?);
        let allowance = Arc::new(AtomicI64::new(i64::MAX));
        let journal = Arc::new(Journal::default());
        let (listener, shared_allowance, shared_journal) =
            (relay.try_clone()?, Arc::clone(&allowance), Arc::clone(&journal));
        let process = command.spawn().context("weed")?;
        let server = SeaweedFs { process, port, sockets, relays: vec![relay], endpoint, allowance, journal };
        std::thread::spawn(move || accept(&listener, port, &shared_allowance, &shared_journal));
        let made = context.within(START_LIMIT, "a bucket", || server.request("PUT", "").map(drop));
        made.with_context(|| fs::read_to_string(&log).unwrap_or_default())?;
        Ok(server)
    }

    /// Lets a further cluster, which may still be off, reach the bucket. Returns the `s3.endpoint` for its nodes.
    pub fn share_with(&mut self, context: &Context) -> Result<String> {
        let (relay, host) = listen(context)?;
        let endpoint = SocketAddr::from((host, relay.local_addr()?.port()));
        let (listener, port, allowance) = (relay.try_clone()?, self.port, Arc::clone(&self.allowance));
        self.relays.push(relay);
        let journal = Arc::clone(&self.journal);
        std::thread::spawn(move || accept(&listener, port, &allowance, &journal));
        Ok(format!("http://{endpoint}"))
    }

    /// Returns the section `cluster.storage.backups`.
    pub fn settings(&self, schedule: &str, retention: usize) -> Value {
        let endpoint = format!("http://{}", self.endpoint);
        let s3 = json!({"endpoint": endpoint, "bucket": BUCKET, "accessKey": ACCESS_KEY, "secretKey": SECRET_KEY});
        json!({"schedule": schedule, "retention": retention, "encryptionKey": STANDARD.encode([7; 32]), "s3": s3})
    }

    /// Breaks all connections once the nodes have sent this many more bytes, and every later one.
    pub fn vanish_after(&self, bytes: i64) {
        self.allowance.store(bytes, Ordering::Relaxed);
    }

    pub fn has_vanished(&self) -> bool {
        self.allowance.load(Ordering::Relaxed) < 0
    }

    pub fn come_back(&self) {
        self.vanish_after(i64::MAX);
    }

    /// Makes the requests wait whose first line contains `text`, until [`SeaweedFs::release`] is called.
    pub fn hold(&self, text: &'static str) {
        *lock(&self.journal.held) = Some(text);
    }

    pub fn release(&self) {
        *lock(&self.journal.held) = None;
    }

    /// Returns the requests that have reached the relay since the last call.
    pub fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut lock(&self.journal.requests))
    }

    /// Returns an object that holds text.
    pub fn object(&self, key: &str) -> Result<String> {
        self.request("GET", &format!("/{key}"))
    }

    /// Lists the first thousand keys of the bucket.
    pub fn keys(&self) -> Result<Vec<String>> {
        let listing = self.request("GET", "")?;
        Ok(listing.split("<Key>").filter_map(|rest| Some(rest.split_once("</Key>")?.0.to_owned())).collect())
    }

    fn request(&self, method: &str, path: &str) -> Result<String> {
        let mut curl = Command::new("curl");
        curl.args(["-sSf", "--noproxy", "*", "--max-time", "30", "-u", &format!("{ACCESS_KEY}:{SECRET_KEY}")]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        output(curl.args(["-X", method, &format!("http://127.0.0.1:{}/{BUCKET}{path}", self.port)]))
    }
}

impl Drop for SeaweedFs {
    fn drop(&mut self) {
        self.release();
        for relay in &self.relays {
            // Ends the thread that waits in accept(2).
            let _ = socket::shutdown(relay.as_raw_fd(), socket::Shutdown::Both);
        }
        let _ = self.process.kill();
        let _ = self.process.wait();
        for socket in &self.sockets {
            let _ = fs::remove_file(socket);
        }
    }
}

/// Returns a socket that the nodes can reach, and its address for them.
fn listen(context: &Context) -> Result<(TcpListener, Ipv4Addr)> {
    if context.cluster.driver == DriverName::Qemu {
        return Ok((TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?, QEMU_HOST));
    }
    context.driver().prepare(&context.cluster, &context.artifacts)?;
    let listener = linux::netns::run_in(&segment(&context.cluster), || TcpListener::bind((BRIDGE_ADDRESS, 0)))??;
    Ok((listener, BRIDGE_ADDRESS))
}

fn accept(listener: &TcpListener, port: u16, allowance: &Arc<AtomicI64>, journal: &Arc<Journal>) {
    while let Ok((client, address)) = listener.accept() {
        let Ok(server) = TcpStream::connect((Ipv4Addr::LOCALHOST, port)) else { continue };
        let (allowance, journal) = (Arc::clone(allowance), Arc::clone(journal));
        std::thread::spawn(move || {
            let _ = (client.set_nodelay(true), server.set_nodelay(true));
            std::thread::scope(|scope| {
                scope.spawn(|| pass(&server, &client, &AtomicI64::new(i64::MAX), |_| {}));
                pass(&client, &server, &allowance, |bytes| journal.observe(address.ip(), bytes));
            });
        });
    }
}

/// Copies until one side or the allowance ends, and then closes both sides.
fn pass(mut from: &TcpStream, mut to: &TcpStream, allowance: &AtomicI64, observe: impl Fn(&[u8])) {
    let mut buffer = vec![0; 1 << 16];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        observe(&buffer[..count]);
        let cost = i64::try_from(count).unwrap_or_default();
        if allowance.fetch_sub(cost, Ordering::Relaxed) < cost || to.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}
