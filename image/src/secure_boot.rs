//! The owner's Secure Boot keys: makes them with OpenSSL and efitools, and signs UEFI programs and kernel modules.

use crate::host::{Tool, ensure_tools};
use crate::tree::{self, Tree};
use crate::{read, run};
use anyhow::{Context, Result, ensure};
use arch::Arch;
use disk_layout::esp;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The firmware's variables, each with the key that signs it.
const VARIABLES: [(&str, &str); 3] = [("PK", "PK"), ("KEK", "PK"), ("db", "KEK")];
/// Marks the entries of the variables as Corten's. It is only a label.
const OWNER: &str = "7c0f5b1e-3a52-4c0d-9d6b-c07e4b007001";
/// Twenty years. Firmware ignores the dates, but other tools do not.
const DAYS: &str = "7305";

/// The last bytes of a signed module.
pub(crate) const MODULE_MARKER: &[u8] = b"~Module signature appended~\n";
/// The kernel's `struct module_signature` for PKCS#7, up to the length of the signature.
const MODULE_SIGNATURE_HEAD: [u8; 8] = [0, 0, 2, 0, 0, 0, 0, 0];

/// A directory with the keys, their certificates and the signed variables.
#[derive(Debug, Clone)]
pub struct Keys(PathBuf);

impl Keys {
    /// Makes the directory `folder` with new keys. The firmware will also trust the signers in `trusted`, which are
    /// certificates in PEM or DER, or signature lists whose names end in `.esl`.
    pub fn generate(folder: &Path, trusted: &[PathBuf]) -> Result<()> {
        ensure_tools(&[Tool::new("openssl", "openssl"), Tool::new("sign-efi-sig-list", "efitools")])?;
        ensure!(!folder.exists(), "{} exists; keys are never overwritten, so name a new directory", folder.display());
        let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
        made.with_context(|| format!("make {}", folder.display()))?;
        let keys = Keys(folder.to_owned());
        let written = VARIABLES.iter().try_for_each(|(name, signer)| {
            keys.make_pair(name)?;
            keys.make_variable(name, signer, if *name == "db" { trusted } else { &[] })
        });
        written.or_else(|error| tree::remove(folder).and(Err(error)))
    }

    /// Checks that `folder` has all that an image needs. The private keys of PK and KEK may be kept elsewhere.
    pub fn open(folder: &Path) -> Result<Keys> {
        for file in ["db.key", "db.crt", "PK.auth", "KEK.auth", "db.auth"].map(|name| folder.join(name)) {
            ensure!(file.is_file(), "{} is missing; `cargo image --generate-keys` makes keys", file.display());
        }
        ensure_tools(&[Tool::new("sbsign", "sbsigntool")])?;
        Ok(Keys(folder.to_owned()))
    }

    /// Signs a UEFI program in place.
    pub fn sign(&self, program: &Path) -> Result<()> {
        let mut command = Command::new("sbsign");
        command.arg("--key").arg(self.file("db", "key")).arg("--cert").arg(self.file("db", "crt"));
        run(command.arg("--output").arg(program).arg(program)).map(drop)
    }

    /// Appends a signature to a kernel module. Debian's kernel accepts it if the firmware's `db` has the certificate.
    pub(crate) fn sign_module(&self, module: Vec<u8>, work: &Path) -> Result<Vec<u8>> {
        ensure_tools(&[Tool::new("openssl", "openssl")])?;
        let file = work.join("unsigned.ko");
        std::fs::write(&file, &module)?;
        let mut command = Command::new("openssl");
        command.args(["cms", "-sign", "-binary", "-noattr", "-nocerts", "-md", "sha256", "-outform", "DER"]);
        command.arg("-signer").arg(self.file("db", "crt")).arg("-inkey").arg(self.file("db", "key"));
        let signature = run(command.arg("-in").arg(file))?;
        let length = u32::try_from(signature.len())?.to_be_bytes();
        Ok([&module, &signature, &MODULE_SIGNATURE_HEAD[..], &length, MODULE_MARKER].concat())
    }

    /// Signs the loader in a root file system and adds the variables, so that an installed disk gets both.
    pub(crate) fn equip(&self, root: &mut Tree, arch: &Arch, work: &Path) -> Result<()> {
        let loader = work.join("loader.efi");
        std::fs::write(&loader, root.read(arch.efi.loader_source)?)?;
        self.sign(&loader)?;
        root.file(arch.efi.loader_source, 0o644, &loader);
        for (path, (name, _)) in esp::KEYS.iter().zip(VARIABLES) {
            root.file(&format!("{}/{path}", esp::KEYS_SOURCE), 0o644, &self.file(name, "auth"));
        }
        Ok(())
    }

    fn file(&self, name: &str, extension: &str) -> PathBuf {
        self.0.join(format!("{name}.{extension}"))
    }

    /// RSA with 2048 bits is the only kind that all firmware accepts.
    fn make_pair(&self, name: &str) -> Result<()> {
        let mut command = Command::new("openssl");
        command.args(["req", "-new", "-x509", "-newkey", "rsa:2048", "-nodes", "-sha256", "-days", DAYS]);
        command.args(["-subj", &format!("/CN=Corten Secure Boot {name}")]);
        run(command.arg("-keyout").arg(self.file(name, "key")).arg("-out").arg(self.file(name, "crt"))).map(drop)
    }

    fn make_variable(&self, name: &str, signer: &str, others: &[PathBuf]) -> Result<()> {
        let mut entries = self.signature_list(&self.file(name, "crt"))?;
        for file in others {
            entries.extend(self.signature_list(file).with_context(|| file.display().to_string())?);
        }
        let list = self.file(name, "esl");
        std::fs::write(&list, entries)?;
        let mut command = Command::new("sign-efi-sig-list");
        command.arg("-k").arg(self.file(signer, "key")).arg("-c").arg(self.file(signer, "crt"));
        run(command.arg(name).arg(list).arg(self.file(name, "auth"))).map(drop)
    }

    fn signature_list(&self, file: &Path) -> Result<Vec<u8>> {
        if file.extension().is_some_and(|extension| extension == "esl") {
            return read(file);
        }
        // Efitools reads only PEM, and vendors publish DER.
        let pem = self.file("entry", "pem");
        let list = self.file("entry", "esl");
        run(Command::new("openssl").args(["x509", "-in"]).arg(file).arg("-out").arg(&pem))?;
        run(Command::new("cert-to-efi-sig-list").args(["-g", OWNER]).arg(&pem).arg(&list))?;
        let entries = read(&list)?;
        [pem, list].iter().try_for_each(std::fs::remove_file)?;
        Ok(entries)
    }
}
