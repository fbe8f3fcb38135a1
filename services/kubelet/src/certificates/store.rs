//! Certificate files: `STEM-DATE.pem` holds certificate and key, and `STEM-current.pem` links to the one in use.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use daemon::fs::{WriteOptions, sync_parent, write_atomic};
use pki::CertInfo;

pub fn current(dir: &Path, stem: &str) -> PathBuf {
    dir.join(format!("{stem}-current.pem"))
}

/// Loads the current certificate and key, unless missing or expired.
pub fn load(dir: &Path, stem: &str, now: i64) -> Option<(String, CertInfo)> {
    let pem = fs::read_to_string(current(dir, stem)).ok()?;
    let info = CertInfo::from_pem(&pem).ok()?;
    (now < info.not_after).then_some((pem, info))
}

/// Writes a new timestamped file and atomically makes it current. Blocks.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
pub fn save(dir: &Path, stem: &str, pem: &str, timestamp: &str) -> io::Result<()> {
    let path = dir.join(format!("{stem}-{timestamp}.pem"));
    write_atomic(&path, pem.as_bytes(), WriteOptions::PRIVATE.durable())?;
    let fresh = dir.join(format!("{stem}-current.new"));
    let _ = fs::remove_file(&fresh);
    symlink(&path, &fresh)?;
    fs::rename(fresh, current(dir, stem))?;
    sync_parent(&path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn symlink_tracks_newest_and_expired_certs_are_ignored() {
        let dir = std::env::temp_dir().join(format!("kubelet-pki-{}", std::process::id()));
        let request = pki::IssueRequest { common_name: "n".into(), valid_for_days: 1, ..Default::default() };
        let pair = pki::self_signed(&request).unwrap();
        let pem = format!("{}{}", pair.cert_pem, pair.key_pem);
        assert!(load(&dir, "kubelet-client", 0).is_none());
        save(&dir, "kubelet-client", "old", "2026-01-01-00-00-00").unwrap();
        save(&dir, "kubelet-client", &pem, "2026-01-02-00-00-00").unwrap();
        let now = pki::now();
        let (found, info) = load(&dir, "kubelet-client", now).unwrap();
        assert_eq!((found, info.common_name.as_str()), (pem, "n"));
        assert!(load(&dir, "kubelet-client", now + 3 * 86400).is_none());
        let path = dir.join("kubelet-client-2026-01-02-00-00-00.pem");
        assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);
        fs::remove_dir_all(dir).unwrap();
    }
}
