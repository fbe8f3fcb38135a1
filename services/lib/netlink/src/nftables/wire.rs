//! The framing of nfnetlink messages and their attributes. Numbers are those of linux/netfilter/nf_tables.h.

/// The attribute that names the table, in every message.
pub const TABLE: u16 = 1;
/// The attribute that names the set of a message about sets or elements, and the chain of a rule.
pub const NAME: u16 = 2;
/// The attribute of each item in a list of elements, expressions or fields.
pub const ITEM: u16 = 1;
/// Bytes of the netlink header.
pub const HEADER: usize = 16;
/// Bytes of the nfnetlink header that follows it: family, version and resource.
pub const FAMILY_HEADER: usize = 4;

const NESTED: u16 = 0x8000;
const SUBSYSTEM: u16 = 10;

/// Types and flags of messages.
pub mod message {
    const fn nftables(operation: u16) -> u16 {
        (super::SUBSYSTEM << 8) | operation
    }

    pub const ERROR: u16 = 2;
    pub const DONE: u16 = 3;
    pub const BATCH_BEGIN: u16 = 16;
    pub const BATCH_END: u16 = 17;
    pub const NEW_TABLE: u16 = nftables(0);
    pub const DELETE_TABLE: u16 = nftables(2);
    pub const NEW_CHAIN: u16 = nftables(3);
    pub const GET_CHAINS: u16 = nftables(4);
    pub const DELETE_CHAIN: u16 = nftables(5);
    pub const NEW_RULE: u16 = nftables(6);
    pub const DELETE_RULES: u16 = nftables(8);
    pub const NEW_SET: u16 = nftables(9);
    pub const GET_SETS: u16 = nftables(10);
    pub const DELETE_SET: u16 = nftables(11);
    pub const NEW_ELEMENTS: u16 = nftables(12);
    pub const DELETE_ELEMENTS: u16 = nftables(14);
    pub const DESTROY_ELEMENTS: u16 = nftables(30);

    pub const REQUEST: u16 = 1;
    const DUMP: u16 = 0x300;
    const CREATE: u16 = 0x400;
    const APPEND: u16 = 0x800;

    /// No message asks for an acknowledgement: the kernel reports errors anyway, and thousands of replies would
    /// overflow the receive buffer.
    pub fn flags(kind: u16) -> u16 {
        match kind {
            NEW_RULE => REQUEST | CREATE | APPEND,
            NEW_TABLE | NEW_CHAIN | NEW_SET | NEW_ELEMENTS => REQUEST | CREATE,
            GET_CHAINS | GET_SETS => REQUEST | DUMP,
            _ => REQUEST,
        }
    }

    pub fn name(kind: u16) -> &'static str {
        match kind {
            NEW_CHAIN => "add chain",
            DELETE_CHAIN => "delete chain",
            NEW_RULE => "add a rule to",
            DELETE_RULES => "flush chain",
            NEW_SET => "add set",
            DELETE_SET => "delete set",
            NEW_ELEMENTS => "add elements to",
            DELETE_ELEMENTS => "delete elements of",
            _ => "change",
        }
    }
}

/// A buffer of messages.
#[derive(Debug, Default)]
pub struct Writer(pub Vec<u8>);

impl Writer {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Writes the headers and returns their offset, for [`Writer::end_message`].
    pub fn begin_message(&mut self, kind: u16, flags: u16, sequence: u32, family: u8) -> usize {
        let start = self.len();
        self.0.extend([0; 4]);
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(flags.to_ne_bytes());
        self.0.extend(sequence.to_ne_bytes());
        self.0.extend([0; 4]);
        self.0.extend([family, 0]);
        self.0.extend(SUBSYSTEM.to_be_bytes());
        start
    }

    /// Makes the message at `start` include all that has been written since.
    pub fn end_message(&mut self, start: usize) {
        let length = u32::try_from(self.len() - start).unwrap_or(u32::MAX);
        self.0[start..start + 4].copy_from_slice(&length.to_ne_bytes());
    }

    /// Writes the first or the last message of a batch.
    pub fn batch_limit(&mut self, kind: u16) {
        let start = self.begin_message(kind, message::REQUEST, 0, 0);
        self.end_message(start);
    }

    pub fn begin_nested(&mut self, kind: u16) -> usize {
        self.begin_attribute(kind | NESTED)
    }

    /// Makes the attribute at `start` include all that has been written since.
    pub fn end_nested(&mut self, start: usize) {
        let length = u16::try_from(self.len() - start).unwrap_or(u16::MAX);
        self.0[start..start + 2].copy_from_slice(&length.to_ne_bytes());
    }

    pub fn nested(&mut self, kind: u16, attributes: impl FnOnce(&mut Writer)) {
        let start = self.begin_nested(kind);
        attributes(self);
        self.end_nested(start);
    }

    pub fn bytes(&mut self, kind: u16, value: &[u8]) {
        let start = self.begin_attribute(kind);
        self.0.extend_from_slice(value);
        self.end_nested(start);
        self.0.resize(self.len().next_multiple_of(4), 0);
    }

    pub fn text(&mut self, kind: u16, value: &str) {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat());
    }

    pub fn number(&mut self, kind: u16, value: u32) {
        self.bytes(kind, &value.to_be_bytes());
    }

    /// Writes a constant: a key, a map's value or an operand.
    pub fn data(&mut self, kind: u16, value: &[u8]) {
        const VALUE: u16 = 1;
        self.nested(kind, |data| data.bytes(VALUE, value));
    }

    fn begin_attribute(&mut self, kind: u16) -> usize {
        let start = self.len();
        self.0.extend([0; 2]);
        self.0.extend(kind.to_ne_bytes());
        start
    }
}

/// A message of the kernel.
pub struct Reply<'a> {
    pub kind: u16,
    pub sequence: u32,
    /// All that follows the netlink header.
    pub payload: &'a [u8],
}

impl<'a> Reply<'a> {
    /// Returns the error number of an `ERROR` or `DONE` message, unless it reports success.
    pub fn error(&self) -> Option<i32> {
        let code = i32::from_ne_bytes(*self.payload.first_chunk()?);
        ([message::ERROR, message::DONE].contains(&self.kind) && code < 0).then(|| -code)
    }

    pub fn is_about(&self, family: u8, table: &str) -> bool {
        self.payload.first() == Some(&family) && self.text(TABLE) == Some(table)
    }

    pub fn attribute(&self, kind: u16) -> Option<&'a [u8]> {
        crate::conntrack::value(self.payload.get(FAMILY_HEADER..)?, kind)
    }

    pub fn text(&self, kind: u16) -> Option<&'a str> {
        std::str::from_utf8(self.attribute(kind)?.strip_suffix(&[0])?).ok()
    }
}

/// Splits a datagram into its messages. The last one may be cut off.
pub fn replies(mut datagram: &[u8]) -> impl Iterator<Item = Reply<'_>> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(*datagram.first_chunk()?) as usize;
        let reply = Reply {
            kind: u16::from_ne_bytes(*datagram.get(4..)?.first_chunk()?),
            sequence: u32::from_ne_bytes(*datagram.get(8..)?.first_chunk()?),
            payload: datagram.get(HEADER..length.min(datagram.len()))?,
        };
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(reply)
    })
}
