//! DNS transports and their message size limits.

/// Maximum size of a UDP message without EDNS (RFC 1035).
pub const PLAIN_UDP_BYTES: u16 = 512;
/// The UDP payload size that this server advertises and accepts with EDNS.
pub const EDNS_UDP_BYTES: u16 = 1232;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}
