//! Chains and rules of tables of the families `Ip` and `Ip6`, with the statements that address translation needs.
//!
//! Each statement is documented by its form in nft(8), and is encoded as the expressions that
//! `nft --debug=netlink` prints for that form.

use std::net::SocketAddr;

use super::element::octets;
use super::wire::{ITEM, NAME};
use super::{Family, Type, Verdict};
use crate::Protocol;
use crate::nfnetlink::Writer;

/// The attribute of a chain that holds its name.
pub(super) const CHAIN_NAME: u16 = 3;

/// The register of verdicts, and the first of the 32-bit registers. Every statement starts over with the latter.
const VERDICT_REGISTER: u32 = 0;
const REGISTER: u32 = 8;

/// Keys of the expressions `meta` and `ct`.
const META_MARK: u32 = 3;
const META_INPUT_TYPE: u32 = 8;
const META_PROTOCOL: u32 = 16;
const CT_STATE: u32 = 0;
const CT_STATUS: u32 = 2;

/// Bases of the expression `payload`.
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;

/// A point on the path of packets through the kernel, with the kernel's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hook {
    Prerouting = 0,
    Input = 1,
    Forward = 2,
    Output = 3,
    Postrouting = 4,
}

/// The attachment of a chain to a hook. Its policy is to accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BaseChain {
    pub hook: Hook,
    pub priority: i32,
    /// True for the type `nat`, which sees only the first packet of a connection; false for `filter`.
    pub is_nat: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Chain {
    pub name: String,
    pub base: Option<BaseChain>,
    pub rules: Vec<Rule>,
}

/// Statements that are evaluated until one does not match.
pub type Rule = Vec<Statement>;

/// A part of the key that a rule looks up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Selector {
    /// In nft: `ip saddr`
    Source,
    /// In nft: `ip saddr & NETMASK`, for a prefix of this length.
    SourceNetwork(u8),
    /// In nft: `ip saddr | HOSTMASK`, for a prefix of this length.
    SourceBroadcast(u8),
    /// In nft: `ip daddr`
    Destination,
    /// In nft: `meta l4proto`
    Protocol,
    /// In nft: `th sport`
    SourcePort,
    /// In nft: `th dport`
    DestinationPort,
    /// In nft: `numgen random mod N`
    Random(u32),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Statement {
    /// In nft: `KEY @SET`
    In(Vec<Selector>, String),
    /// In nft: `KEY != @SET`
    NotIn(Vec<Selector>, String),
    /// In nft: `meta l4proto PROTOCOL`
    HasProtocol(Protocol),
    /// In nft: `meta mark & BITS != 0`
    HasMark(u32),
    /// In nft: `numgen random mod N 0`
    OneIn(u32),
    /// In nft: `ct state new`
    IsNew,
    /// In nft: `ct state invalid`
    IsInvalid,
    /// In nft: `ct status dnat`
    IsTranslated,
    /// In nft: `fib daddr type local`
    IsToLocal,
    /// In nft: `meta iiftype != loopback`
    IsNotLoopback,
    /// In nft: `meta mark set meta mark | BITS`
    SetMark(u32),
    /// In nft: `meta mark set meta mark & ~BITS`
    ClearMark(u32),
    /// In nft: `th sport set PORT`, for UDP and TCP.
    SetSourcePort(u16),
    /// In nft: `th dport set PORT`, for UDP and TCP.
    SetDestinationPort(u16),
    /// In nft: `update @SET { ip saddr timeout SECONDS }`, which does not match if the set is full.
    RememberSource(String, u32),
    /// In nft: `KEY vmap @MAP`
    VerdictMap(Vec<Selector>, String),
    /// In nft: `dnat to KEY map @MAP`, for a map to an address and a port.
    DnatMap(Vec<Selector>, String),
    /// In nft: `dnat to ADDRESS:PORT`
    Dnat(SocketAddr),
    /// In nft: `masquerade fully-random`
    Masquerade,
    /// In nft: `reject with tcp reset`
    Reset,
    /// In nft: `reject`, with "port unreachable".
    Reject,
    Verdict(Verdict),
}

impl Chain {
    /// Writes the attributes of the chain, without its rules.
    pub(super) fn write(&self, writer: &mut Writer) {
        const HOOK: u16 = 4;
        const TYPE: u16 = 7;
        const NUMBER: u16 = 1;
        const PRIORITY: u16 = 2;
        writer.text(CHAIN_NAME, &self.name);
        if let Some(base) = self.base {
            writer.text(TYPE, if base.is_nat { "nat" } else { "filter" });
            writer.nested(HOOK, |hook| {
                hook.number(NUMBER, base.hook as u32);
                hook.number(PRIORITY, base.priority.cast_unsigned());
            });
        }
    }
}

/// Writes the attributes of a rule.
pub(super) fn write(writer: &mut Writer, family: Family, chain: &str, rule: &[Statement]) {
    const EXPRESSIONS: u16 = 4;
    writer.text(NAME, chain);
    writer.nested(EXPRESSIONS, |writer| {
        let mut expressions = Expressions { writer, family };
        rule.iter().for_each(|statement| expressions.statement(statement));
    });
}

/// The value of an attribute of an expression.
enum Argument<'a> {
    Number(u32),
    Milliseconds(u64),
    Byte(u8),
    Name(&'a str),
    Data(&'a [u8]),
    Verdict(&'a Verdict),
}

use Argument::{Data, Name, Number};

/// The expressions of one rule. A comment before each names its attributes, in the order in which they are given.
struct Expressions<'a> {
    writer: &'a mut Writer,
    family: Family,
}

impl Expressions<'_> {
    fn statement(&mut self, statement: &Statement) {
        match statement {
            Statement::In(key, set) => self.lookup(key, set, None),
            // Flags: inverted.
            Statement::NotIn(key, set) => self.lookup(key, set, Some((5, Number(1)))),
            Statement::HasProtocol(protocol) => {
                self.load("meta", META_PROTOCOL, REGISTER);
                self.compare(true, &[protocol.number()]);
            }
            Statement::HasMark(bits) => self.has_bits("meta", META_MARK, *bits),
            Statement::OneIn(count) => {
                self.key(&[Selector::Random(*count)]);
                self.compare(true, &[0; 4]);
            }
            Statement::IsNew => self.has_bits("ct", CT_STATE, 0x8),
            Statement::IsInvalid => self.has_bits("ct", CT_STATE, 0x1),
            Statement::IsTranslated => self.has_bits("ct", CT_STATUS, 0x20),
            Statement::IsToLocal => {
                // Register; result: address type; flags: of the destination.
                self.expression("fib", [(1, Number(REGISTER)), (2, Number(3)), (3, Number(2))]);
                self.compare(true, &u32::from(nix::libc::RTN_LOCAL).to_ne_bytes());
            }
            Statement::IsNotLoopback => {
                self.load("meta", META_INPUT_TYPE, REGISTER);
                self.compare(false, &nix::libc::ARPHRD_LOOPBACK.to_ne_bytes());
            }
            Statement::SetMark(bits) => self.change_mark(!bits, *bits),
            Statement::ClearMark(bits) => self.change_mark(!bits, 0),
            Statement::SetSourcePort(port) => self.set_port(0, *port),
            Statement::SetDestinationPort(port) => self.set_port(2, *port),
            Statement::RememberSource(set, seconds) => {
                self.key(&[Selector::Source]);
                // Set; operation: update; register; timeout.
                let timeout = Argument::Milliseconds(u64::from(*seconds) * 1000);
                self.expression("dynset", [(1, Name(set)), (3, Number(1)), (4, Number(REGISTER)), (6, timeout)]);
            }
            // The register for the map's value.
            Statement::VerdictMap(key, map) => self.lookup(key, map, Some((3, Number(VERDICT_REGISTER)))),
            Statement::DnatMap(key, map) => {
                self.lookup(key, map, Some((3, Number(REGISTER))));
                self.dnat();
            }
            Statement::Dnat(target) => {
                self.immediate(REGISTER, Data(&octets(target.ip())));
                self.immediate(self.port_register(), Data(&target.port().to_be_bytes()));
                self.dnat();
            }
            // Flags: fully random.
            Statement::Masquerade => self.expression("masq", [(1, Number(0x10))]),
            // Type: a reset.
            Statement::Reset => self.expression("reject", [(1, Number(1))]),
            Statement::Reject => {
                // Type: unreachable; code of ICMP or ICMPv6.
                let code = if self.family == Family::Ip6 { 4 } else { 3 };
                self.expression("reject", [(1, Number(0)), (2, Argument::Byte(code))]);
            }
            Statement::Verdict(verdict) => self.immediate(VERDICT_REGISTER, Argument::Verdict(verdict)),
        }
    }

    /// Loads the parts of a key into consecutive registers.
    fn key(&mut self, selectors: &[Selector]) {
        let address = Type::Address(self.family).length();
        let source = if self.family == Family::Ip6 { 8 } else { 12 };
        let mut register = REGISTER;
        for selector in selectors {
            register += match selector {
                Selector::Source => self.payload(register, NETWORK_HEADER, source, address),
                Selector::SourceNetwork(length) | Selector::SourceBroadcast(length) => {
                    let registers = self.payload(register, NETWORK_HEADER, source, address);
                    let hosts = u128::MAX.checked_shr((*length).into()).unwrap_or(0);
                    let fill = if matches!(selector, Selector::SourceBroadcast(_)) { hosts } else { 0 };
                    let bytes = ..address as usize;
                    self.bitwise(register, &(!hosts).to_be_bytes()[bytes], &fill.to_be_bytes()[bytes]);
                    registers
                }
                Selector::Destination => self.payload(register, NETWORK_HEADER, source + address, address),
                Selector::SourcePort => self.payload(register, TRANSPORT_HEADER, 0, 2),
                Selector::DestinationPort => self.payload(register, TRANSPORT_HEADER, 2, 2),
                Selector::Protocol => {
                    self.load("meta", META_PROTOCOL, register);
                    1
                }
                Selector::Random(count) => {
                    // Register; modulus; type: random.
                    self.expression("numgen", [(1, Number(register)), (2, Number(*count)), (3, Number(1))]);
                    1
                }
            };
        }
    }

    /// Loads bytes of a header and returns the number of registers that they take.
    fn payload(&mut self, register: u32, header: u32, offset: u32, length: u32) -> u32 {
        let arguments = [(1, Number(register)), (2, Number(header)), (3, Number(offset)), (4, Number(length))];
        self.expression("payload", arguments);
        length.div_ceil(4)
    }

    fn set_port(&mut self, offset: u32, port: u16) {
        self.immediate(REGISTER, Data(&port.to_be_bytes()));
        // Source register; header, offset and length; flags: update the transport's checksum.
        let arguments = [(5, REGISTER), (2, TRANSPORT_HEADER), (3, offset), (4, 2), (8, 1)];
        self.expression("payload", arguments.map(|(kind, number)| (kind, Number(number))));
    }

    /// Loads a key of `meta` or `ct`.
    fn load(&mut self, expression: &str, key: u32, register: u32) {
        self.expression(expression, [(1, Number(register)), (2, Number(key))]);
    }

    fn immediate(&mut self, register: u32, value: Argument<'_>) {
        self.expression("immediate", [(1, Number(register)), (2, value)]);
    }

    fn lookup(&mut self, key: &[Selector], set: &str, more: Option<(u16, Argument<'_>)>) {
        self.key(key);
        self.expression("lookup", [(1, Name(set)), (2, Number(REGISTER))].into_iter().chain(more));
    }

    fn compare(&mut self, is_equal: bool, value: &[u8]) {
        // Register; operator: 0 for equal, 1 for different; operand.
        self.expression("cmp", [(1, Number(REGISTER)), (2, Number((!is_equal).into())), (3, Data(value))]);
    }

    /// Replaces the register's value by `value & mask ^ xor`.
    fn bitwise(&mut self, register: u32, mask: &[u8], xor: &[u8]) {
        // Source and destination register; length.
        let registers = [(1, Number(register)), (2, Number(register)), (3, Number(mask.len() as u32))];
        self.expression("bitwise", registers.into_iter().chain([(4, Data(mask)), (5, Data(xor))]));
    }

    fn has_bits(&mut self, expression: &str, key: u32, bits: u32) {
        self.load(expression, key, REGISTER);
        self.bitwise(REGISTER, &bits.to_ne_bytes(), &[0; 4]);
        self.compare(false, &[0; 4]);
    }

    fn change_mark(&mut self, mask: u32, xor: u32) {
        self.load("meta", META_MARK, REGISTER);
        self.bitwise(REGISTER, &mask.to_ne_bytes(), &xor.to_ne_bytes());
        // Key; source register.
        self.expression("meta", [(2, Number(META_MARK)), (3, Number(REGISTER))]);
    }

    /// Returns the register that follows an address in the first ones.
    fn port_register(&self) -> u32 {
        REGISTER + Type::Address(self.family).length() / 4
    }

    fn dnat(&mut self) {
        // Type: destination; family; registers of address and port.
        let family = Number(self.family.number().into());
        let port = Number(self.port_register());
        self.expression("nat", [(1, Number(1)), (2, family), (3, Number(REGISTER)), (5, port)]);
    }

    fn expression<'a>(&mut self, name: &str, arguments: impl IntoIterator<Item = (u16, Argument<'a>)>) {
        const EXPRESSION_NAME: u16 = 1;
        const ARGUMENTS: u16 = 2;
        self.writer.nested(ITEM, |expression| {
            expression.text(EXPRESSION_NAME, name);
            expression.nested(ARGUMENTS, |writer| {
                for (kind, argument) in arguments {
                    match argument {
                        Number(number) => writer.number(kind, number),
                        Argument::Milliseconds(time) => writer.bytes(kind, &time.to_be_bytes()),
                        Argument::Byte(byte) => writer.bytes(kind, &[byte]),
                        Name(name) => writer.text(kind, name),
                        Data(data) => writer.data(kind, data),
                        Argument::Verdict(verdict) => verdict.write(writer, kind),
                    }
                }
            });
        });
    }
}
