//! The rows of `machine.systemDiskEncryption`.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
With this section, STATE and DATA are encrypted when they are formatted; changing it takes a reset. Each of its keys
opens the disk alone, and there must be at least one. See [disk encryption](../security/disk-encryption.md).";

pub(super) const ROWS: &[Row] = &[
    row(
        "machine.systemDiskEncryption.tpm",
        "boolean",
        Some("`false`"),
        "Whether to seal a key in the machine's TPM 2.0. It protects a stolen machine only with Secure Boot.",
        "true",
    ),
    row(
        "machine.systemDiskEncryption.keyServer.url",
        "`http://host:port`",
        Some("no key server"),
        "A Tang server. The machine must reach it with an address from DHCP or kernel arguments.",
        "http://192.168.1.5:7500",
    ),
    row(
        "machine.systemDiskEncryption.keyServer.thumbprint",
        "string",
        None,
        "The thumbprint of the server's signing key, as `tang-show-keys` prints it.",
        "2sJoE6gOU5MahV4N5PxYFoGhW18XCiO1u4sOjvMYF24",
    ),
    row(
        "machine.systemDiskEncryption.recoveryPassphrase",
        "at least 20 characters",
        Some("none: the data is lost with the other keys"),
        "A passphrase for `cortenctl unlock` and for cryptsetup. Generate it at random.",
        "output-of-openssl-rand-hex-24",
    ),
];
