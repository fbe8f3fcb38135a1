//! The socket over which batches are committed and tables are listed.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use tokio::sync::Mutex;

use super::wire::{self, NAME, message};
use super::{Batch, Family, rule, set};
use crate::Error;
use crate::nfnetlink::{Reply, Writer, exchange, open_at};

/// The netlink addresses of connections, by which a monitor knows that a transaction changes only one table. The kernel
/// assigns none of them: it takes a process ID or a negative number.
pub(super) const PORT_PREFIX: u32 = 0x4e46_0000;
pub(super) const PORT_MASK: u32 = 0xffff_0000;

/// A netfilter socket, which clones share.
///
/// Keep it open: after a deletion, closing such a socket waits for the kernel to free the objects, and holds up all
/// other commits meanwhile.
#[derive(Clone, Debug)]
pub struct Connection {
    socket: Arc<Mutex<OwnedFd>>,
    /// The socket's netlink address, by which notifications name the author of a change.
    pub(super) port: u32,
}

/// The names of a table's chains and of its named sets and maps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    pub chains: Vec<String>,
    pub sets: Vec<String>,
}

impl Connection {
    /// Opens a socket in the current thread's network namespace.
    ///
    /// # Errors
    /// The socket cannot be opened.
    pub fn new() -> Result<Connection, Error> {
        for port in PORT_PREFIX..=(PORT_PREFIX | !PORT_MASK) {
            match open_at(port, 0) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                opened => return Ok(Connection { socket: Arc::new(Mutex::new(opened.map_err(Error::Socket)?)), port }),
            }
        }
        Err(Error::Socket(io::ErrorKind::AddrInUse.into()))
    }

    /// Applies a batch of any size as one transaction.
    ///
    /// # Errors
    /// The first change that the kernel refuses. In this case nothing has changed.
    pub async fn commit(&self, mut batch: Batch) -> Result<(), Error> {
        if batch.is_empty() {
            return Ok(());
        }
        batch.writer.batch_limit(message::BATCH_END);
        self.run(move |socket| {
            let refused = |(sequence, source)| Error::Refused { what: batch.describe(sequence), source };
            exchange(socket, &batch.writer.0, |_| {}).map_err(refused)
        })
        .await
    }

    /// Lists a table. One that does not exist is empty.
    ///
    /// # Errors
    /// The kernel refuses, as it does without `CAP_NET_ADMIN`.
    pub async fn contents(&self, family: Family, table: &str) -> Result<Contents, Error> {
        let table = table.to_owned();
        self.run(move |socket| {
            let is_named = |set: &Reply<'_>| {
                let flags = set.attribute(set::FLAGS).and_then(|flags| flags.first_chunk().copied());
                flags.is_none_or(|flags| u32::from_be_bytes(flags) & set::ANONYMOUS == 0)
            };
            Ok(Contents {
                chains: names(socket, family, &table, (message::GET_CHAINS, rule::CHAIN_NAME), |_| true)?,
                sets: names(socket, family, &table, (message::GET_SETS, NAME), is_named)?,
            })
        })
        .await
    }

    /// Runs `work` outside the async runtime: the kernel does all of a request within the call that sends it.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&OwnedFd) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let socket = Arc::clone(&self.socket).lock_owned().await;
        daemon::task::blocking(move || work(&socket)).await
    }
}

/// Lists the objects of one kind in a table, and returns one attribute of each that is wanted.
fn names(
    socket: &OwnedFd,
    family: Family,
    table: &str,
    (kind, attribute): (u16, u16),
    is_wanted: impl Fn(&Reply<'_>) -> bool,
) -> Result<Vec<String>, Error> {
    let mut request = Writer::default();
    let start = request.begin_message(kind, message::flags(kind), 0, family.number());
    request.text(wire::TABLE, table);
    request.end_message(start);
    let mut names = Vec::new();
    let listed = exchange(socket, &request.0, |reply| {
        // The kernel lists the chains of all tables.
        if reply.is_about(family.number(), table) && is_wanted(reply) {
            names.extend(reply.text(attribute).map(str::to_owned));
        }
    });
    match listed {
        Err((_, source)) if source.kind() != io::ErrorKind::NotFound => {
            Err(Error::Refused { what: format!("nftables: list table {table}"), source })
        }
        _ => Ok(names),
    }
}
