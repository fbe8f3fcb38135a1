//! The rows of `machine.systemDiskEncryption`.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
With this section, the STATE and DATA partitions are encrypted when they are formatted. To change the section later,
you must reset the machine. Configure at least one key. Each key can open the disk on its own. See
[disk encryption](../security/disk-encryption.md).";

pub(super) const ROWS: &[Row] = &[
    row(
        "machine.systemDiskEncryption.tpm",
        "boolean",
        Some("`false`"),
        "Seals a disk key in the machine's TPM 2.0. This protects a stolen machine only if Secure Boot is enabled.",
        "true",
    ),
    row(
        "machine.systemDiskEncryption.keyServer.url",
        "`http://host:port`",
        Some("no key server"),
        "The URL of a Tang server, for network-bound disk encryption. The machine must be able to reach it with an\n\
         address from DHCP or from kernel arguments.",
        "http://192.168.1.5:7500",
    ),
    row(
        "machine.systemDiskEncryption.keyServer.thumbprint",
        "string",
        None,
        "The thumbprint of the Tang server's signing key, as `tang-show-keys` prints it.",
        "2sJoE6gOU5MahV4N5PxYFoGhW18XCiO1u4sOjvMYF24",
    ),
    row(
        "machine.systemDiskEncryption.recoveryPassphrase",
        "at least 20 characters",
        Some("none, so losing the other keys loses the data"),
        "A passphrase that opens the disk with `cortenctl unlock` or with cryptsetup. Generate it at random.",
        "output-of-openssl-rand-hex-24",
    ),
];
