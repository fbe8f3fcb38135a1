//! Encodes and decodes TFTP packets (RFC 1350) with their options (RFC 2347 to 2349, and 7440), and divides a file into
//! blocks and windows. This module does no I/O.

use std::ops::RangeInclusive;

// Every packet starts with an opcode of two bytes.
const READ: [u8; 2] = [0, 1];
pub const DATA: [u8; 2] = [0, 3];
const OPTION_ACK: [u8; 2] = [0, 6];
/// The error "file not found". It has no message, so that it is shorter than any request and cannot amplify an attack.
pub const NOT_FOUND: &[u8] = &[0, 5, 0, 1, 0];

/// The largest block size, in bytes, that fits into one Ethernet frame.
const MAX_BLOCK: u64 = 1468;
/// The smallest block size that RFC 2348 allows.
const MIN_BLOCK: u64 = 8;
const DEFAULT_BLOCK: u64 = 512;
/// The largest number of blocks that are sent before an acknowledgement (ACK) is awaited.
const MAX_WINDOW: u64 = 16;
const ACK_OPCODE: u8 = 4;
const ERROR_OPCODE: u8 = 5;

pub struct Request {
    pub file: String,
    /// The negotiated block size in bytes.
    block: Option<u64>,
    /// The negotiated window size in blocks.
    window: Option<u64>,
    /// True if the client has asked for the file's size with the option `tsize`.
    wants_size: bool,
}

impl Request {
    /// Decodes a read request in octet mode, and nothing else. Unknown and invalid options are ignored.
    pub fn decode(packet: &[u8]) -> Option<Request> {
        let text = String::from_utf8_lossy(packet.strip_prefix(&READ)?).to_ascii_lowercase();
        let words: Vec<&str> = text.split('\0').collect();
        let [file, "octet", options @ ..] = &words[..] else { return None };
        let (options, _) = options.as_chunks::<2>();
        let option = |name: &str| -> Option<u64> {
            let [_, value] = options.iter().find(|[key, _]| *key == name)?;
            value.parse().ok()
        };
        Some(Request {
            file: (*file).to_owned(),
            block: option("blksize").filter(|bytes| *bytes >= MIN_BLOCK).map(|bytes| bytes.min(MAX_BLOCK)),
            window: option("windowsize").filter(|blocks| *blocks > 0).map(|blocks| blocks.min(MAX_WINDOW)),
            wants_size: option("tsize").is_some(),
        })
    }

    /// Builds the option acknowledgement (OACK) for a file of `size` bytes. Returns `None` if the request has no
    /// options, in which case the transfer starts with the first block.
    pub fn option_ack(&self, size: u64) -> Option<Vec<u8>> {
        let all = [("tsize", self.wants_size.then_some(size)), ("blksize", self.block), ("windowsize", self.window)];
        let mut options = Vec::new();
        for (name, value) in all {
            if let Some(value) = value {
                options.push(format!("{name}\0{value}\0"));
            }
        }
        if options.is_empty() {
            return None;
        }
        let text = options.concat();
        Some([&OPTION_ACK, text.as_bytes()].concat())
    }

    /// Returns the offset and length of a block. Blocks are numbered from 1. The last block of a file of `size`
    /// bytes is always shorter than the block size, and may be empty.
    pub fn extent(&self, number: u64, size: u64) -> (u64, usize) {
        let offset = (number - 1) * self.block_bytes();
        (offset, self.block_bytes().min(size - offset) as usize)
    }

    /// Returns the blocks to send after the block `acknowledged`. The range is empty at the end of the file.
    pub fn window_after(&self, acknowledged: u64, size: u64) -> RangeInclusive<u64> {
        let last_block = size / self.block_bytes() + 1;
        acknowledged + 1..=(acknowledged + self.window.unwrap_or(1)).min(last_block)
    }

    fn block_bytes(&self) -> u64 {
        self.block.unwrap_or(DEFAULT_BLOCK)
    }
}

#[derive(Debug, PartialEq)]
pub enum Reply {
    Ack(u64),
    Error(u16),
}

impl Reply {
    /// Decodes an ACK or an error. It ignores the ACK of a block that is not in flight, because firmware repeats its
    /// ACK after a loss, and sending a window for each copy would multiply the traffic.
    pub fn decode(packet: &[u8], mut in_flight: RangeInclusive<u64>) -> Option<Reply> {
        match *packet {
            [0, ACK_OPCODE, high, low, ..] => {
                in_flight.find(|number| encode_block_number(*number) == [high, low]).map(Reply::Ack)
            }
            [0, ERROR_OPCODE, high, low, ..] => Some(Reply::Error(u16::from_be_bytes([high, low]))),
            _ => None,
        }
    }
}

/// Encodes a block number in 16 bits, so block 65,535 is followed by block 0.
pub fn encode_block_number(number: u64) -> [u8; 2] {
    (number as u16).to_be_bytes()
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Builds a read request from its fields, which are given with spaces in place of the NUL separators.
    pub fn read(words: &str) -> Vec<u8> {
        format!("\0\x01{words} ").replace(' ', "\0").into_bytes()
    }

    #[test]
    fn options_are_bounded_and_only_those_asked_for_are_acknowledged() {
        // Columns: the mode and options of a request for a file of 99 bytes, and the options that are acknowledged.
        for (asked, expected) in [
            ("octet", None),
            ("octet tsize 0 blksize 1468 windowsize 4", Some("tsize 99 blksize 1468 windowsize 4")),
            ("OCTET BlkSize 65464 windowsize 65535 timeout 5", Some("blksize 1468 windowsize 16")),
            ("octet blksize 0 windowsize 0 tsize", None),
        ] {
            let ack = Request::decode(&read(&format!("f {asked}"))).unwrap().option_ack(99);
            // An OACK has the same layout as a request, so compare them without their two-byte opcodes.
            assert_eq!(
                ack.map(|value| value[2..].to_vec()),
                expected.map(|value| read(value)[2..].to_vec()),
                "{asked}"
            );
        }
        // Text mode and write requests (opcode 2) are rejected.
        assert!(Request::decode(&read("f netascii")).is_none() && Request::decode(b"\0\x02f\0octet\0").is_none());
    }

    #[test]
    fn the_last_block_is_short() {
        let request = Request::decode(&read("f octet blksize 10 windowsize 4")).unwrap();
        // Columns: the file size, the acknowledged block, and the lengths of the blocks in the next window.
        // A file of 20 bytes fills two blocks exactly, so an empty third block marks its end.
        for (size, after, lengths) in [(99, 0, vec![10; 4]), (25, 1, vec![10, 5]), (20, 2, vec![0]), (20, 3, vec![])] {
            let window = request.window_after(after, size);
            assert_eq!(Vec::from_iter(window.map(|number| request.extent(number, size).1)), lengths);
        }
    }

    #[test]
    fn numbers_wrap_to_zero_and_repeated_acks_are_ignored() {
        // The blocks 65,535 to 65,538 are in flight, and are numbered 65,535, 0, 1 and 2 on the wire.
        // Columns: the number in an ACK, and the block that it acknowledges.
        for (number, expected) in [(65_534, None), (65_535, Some(65_535)), (0, Some(65_536)), (3, None)] {
            let ack = [[0, ACK_OPCODE], u16::to_be_bytes(number)].concat();
            assert_eq!(Reply::decode(&ack, 65_535..=65_538), expected.map(Reply::Ack));
        }
    }

    #[test]
    fn fuzz_tftp() {
        // The seeds are a read request and the ACK of block 1.
        fuzzing::check(5000, &[read("f octet tsize 0 blksize 1468 windowsize 4"), vec![0, 4, 0, 1]], |packet| {
            let Some(request) = Request::decode(packet) else { return Reply::decode(packet, 1..=4).is_some() };
            // No first reply is longer than its request, which prevents amplification attacks.
            let file_size = 5000;
            assert!(request.option_ack(file_size).unwrap_or_default().len() <= packet.len());
            assert!(NOT_FOUND.len() <= packet.len());
            // No block of the first window exceeds the largest block size.
            for number in request.window_after(0, file_size) {
                let (_, length) = request.extent(number, file_size);
                assert!(length as u64 <= MAX_BLOCK);
            }
            true
        });
    }
}
