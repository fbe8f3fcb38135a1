//! containerd from an archive that its project publishes, which an image can have in place of Debian's package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use arch::Arch;
use sha2::{Digest, Sha256};

use super::{OLDEST_CONTAINERD, compare};

/// The programs that an image takes, by their names in the archive's directory `bin`.
const PROGRAMS: [&str; 2] = ["containerd", "containerd-shim-runc-v2"];

/// An archive such as `containerd-2.3.9-linux-amd64.tar.gz`, with the checksum that it must have.
#[derive(Debug, Clone)]
pub struct ContainerdArchive {
    pub file: PathBuf,
    /// The SHA-256 checksum in hexadecimal.
    pub sha256: String,
}

/// A verified and unpacked [`ContainerdArchive`].
#[derive(Debug)]
pub struct Containerd {
    pub version: String,
    pub sha256: String,
    folder: PathBuf,
}

impl ContainerdArchive {
    /// Finds the archive in a directory that also has the published file `ARCHIVE.sha256sum`.
    pub fn in_directory(directory: &Path) -> Result<ContainerdArchive> {
        let entries = fs::read_dir(directory).with_context(|| directory.display().to_string())?;
        let mut sums: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        sums.retain(|path| path.extension().is_some_and(|extension| extension == "sha256sum"));
        let [sum] = sums.as_slice() else {
            anyhow::bail!("{} must have one archive of containerd and its .sha256sum file", directory.display());
        };
        let line = String::from_utf8(crate::read(sum)?)?;
        let sha256 = line.split_whitespace().next().unwrap_or_default().to_owned();
        Ok(ContainerdArchive { file: sum.with_extension(""), sha256 })
    }

    /// Verifies the archive, and unpacks its programs into the empty directory `folder`.
    ///
    /// # Errors
    /// The checksum differs, the archive is for another architecture or too old, or it lacks a program.
    pub(crate) fn unpack(&self, arch: &Arch, folder: &Path) -> Result<Containerd> {
        let unpack = || {
            let name = self.file.file_name().unwrap_or_default().to_string_lossy();
            let version = version(&name, arch.debian)?.to_owned();
            ensure!(compare(&version, ">=", OLDEST_CONTAINERD)?, "Corten needs {OLDEST_CONTAINERD} or later");
            let bytes = fs::read(&self.file)?;
            let sha256 = hex::encode(Sha256::digest(&bytes));
            ensure!(sha256.eq_ignore_ascii_case(&self.sha256), "its SHA-256 checksum is {sha256}, not {}", self.sha256);
            // tar reads a copy, so that it unpacks the very bytes that were verified.
            let copy = folder.join("archive.tar.gz");
            fs::write(&copy, bytes)?;
            let mut tar = Command::new("tar");
            tar.args(["--extract", "--no-same-owner", "--file"]).arg(&copy).arg("--directory").arg(folder);
            crate::run(tar.args(PROGRAMS.map(|name| format!("bin/{name}"))))?;
            Ok(Containerd { version, sha256, folder: folder.to_owned() })
        };
        unpack().with_context(|| self.file.display().to_string())
    }
}

impl Containerd {
    /// Returns the file that replaces the program at this path of the image, if the archive has one.
    pub fn program(&self, path: &str) -> Option<PathBuf> {
        let name = path.strip_prefix("usr/bin/").filter(|name| PROGRAMS.contains(name))?;
        Some(self.folder.join("bin").join(name))
    }
}

/// Takes the version from the name of an archive. The programs cannot be asked, since they may be for another CPU.
fn version<'a>(file_name: &'a str, architecture: &str) -> Result<&'a str> {
    let rest = file_name.strip_prefix("containerd-static-").or_else(|| file_name.strip_prefix("containerd-"));
    let version = rest.and_then(|rest| rest.strip_suffix(&format!("-linux-{architecture}.tar.gz")));
    version
        .filter(|version| version.starts_with(|first: char| first.is_ascii_digit()))
        .with_context(|| format!("this board needs an archive named containerd-VERSION-linux-{architecture}.tar.gz"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_gives_the_version_and_must_fit_the_board() {
        for (name, expected) in [
            ("containerd-2.3.9-linux-amd64.tar.gz", Some("2.3.9")),
            ("containerd-static-2.4.0-rc.0-linux-amd64.tar.gz", Some("2.4.0-rc.0")),
            ("containerd-2.3.9-linux-arm64.tar.gz", None),
            ("containerd-2.3.9-windows-amd64.tar.gz", None),
            ("containerd-latest-linux-amd64.tar.gz", None),
        ] {
            assert_eq!(version(name, "amd64").ok(), expected, "{name}");
        }
    }

    /// Packs empty programs as containerd's releases do, and unpacks them again.
    fn unpack(version: &str, programs: &[&str], checksum: Option<&str>) -> Result<String> {
        let folder = tempfile::tempdir()?;
        let name = format!("containerd-{version}-linux-{}.tar.gz", arch::NATIVE.debian);
        let script =
            format!("mkdir bin; (cd bin; touch \"$@\"); tar czf {name} bin; sha256sum {name} > {name}.sha256sum");
        crate::run(Command::new("sh").args(["-c", &script, "sh"]).args(programs).current_dir(&folder))?;
        let mut archive = ContainerdArchive::in_directory(folder.path())?;
        archive.sha256 = checksum.map_or(archive.sha256, str::to_owned);
        let unpacked = tempfile::tempdir()?;
        let containerd = archive.unpack(arch::NATIVE, unpacked.path())?;
        assert!(containerd.program("usr/bin/containerd").unwrap().is_file());
        assert_eq!(containerd.program("usr/bin/crun"), None);
        Ok(containerd.version)
    }

    #[test]
    fn an_unfit_archive_is_refused_by_its_name() {
        assert_eq!(unpack("2.3.9", &PROGRAMS, None).unwrap(), "2.3.9");
        for (result, expected) in [
            (unpack("2.3.9", &PROGRAMS, Some("00")), ", not 00"),
            (unpack("1.7.28", &PROGRAMS, None), "needs 2.1 or later"),
            (unpack("2.3.9", &["containerd"], None), "bin/containerd-shim-runc-v2"),
        ] {
            let error = format!("{:#}", result.unwrap_err());
            assert!(error.contains(".tar.gz: ") && error.contains(expected), "{error}");
        }
    }
}
