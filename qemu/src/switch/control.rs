//! The switch's control socket: one request and one response per connection, each a line of JSON.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::fabric::{Faults, Status};

const TIMEOUT: Duration = Duration::from_secs(20);
/// Longer than anything waits for a frame.
const DELAY_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Request {
    /// The socket of the port.
    pub port: PathBuf,
    pub faults: Option<Faults>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Response {
    Status(Status),
    Refused(String),
}

/// Returns the status of a port, after replacing its faults if there are new ones.
pub fn call(control: &Path, port: &Path, faults: Option<Faults>) -> Result<Status> {
    let exchange = || {
        let stream = UnixStream::connect(control)?;
        send(&stream, &Request { port: port.to_owned(), faults })?;
        receive(&stream)
    };
    match exchange().with_context(|| format!("the switch at {}", control.display()))? {
        Response::Status(status) => Ok(status),
        Response::Refused(reason) => bail!(reason),
    }
}

/// Answers the request on a connection. Only valid faults reach `perform`.
pub(super) fn answer(stream: &UnixStream, perform: impl FnOnce(Request) -> Result<Status>) -> Result<()> {
    let outcome = receive(stream).and_then(check).and_then(perform);
    send(stream, &outcome.map_or_else(|error| Response::Refused(format!("{error:#}")), Response::Status))
}

fn check(request: Request) -> Result<Request> {
    let Faults { loss, delay, .. } = request.faults.unwrap_or_default();
    ensure!((0.0..=1.0).contains(&loss), "loss {loss}: must be a fraction from 0 to 1");
    ensure!(delay <= DELAY_MAX, "delay {delay:?}: must be at most {DELAY_MAX:?}");
    Ok(request)
}

fn send(mut stream: &UnixStream, message: &impl Serialize) -> Result<()> {
    Ok(stream.write_all((serde_json::to_string(message)? + "\n").as_bytes())?)
}

fn receive<T: DeserializeOwned>(stream: &UnixStream) -> Result<T> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}
