//! The directory of CNI plugins, to which the DaemonSets of other pod networks add theirs.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// The target of /opt/cni/bin. It is on the data disk, because some plugins take hundreds of megabytes.
pub const PLUGINS: &str = "/var/opt/cni/bin";
/// The runtime's cache of the plugins' answers, with a JSON object for each network of a sandbox.
pub const RESULTS: &str = "/var/lib/cni/results";
/// containerd does not call `loopback` by itself, but the CNI configuration of another pod network may name it.
const OURS: [&str; 2] = ["corten-cni", "loopback"];

/// Restores our plugins, so that a boot runs nothing from the data disk unless a pod configures it.
///
/// Each is a `#!` line for the image's program. A link would dangle inside the pods that mount the directory, where
/// `cp` refuses to replace it and Multus does not find it.
pub fn restore_plugins(folder: &Path) -> linux::Result<()> {
    OURS.iter().try_for_each(|name| {
        let path = folder.join(name);
        restore(&path, &format!("#!/usr/bin/corten-cni {name}\n"))
            .map_err(|e| linux::Error::new("write", path.display().to_string(), e))
    })
}

fn restore(path: &Path, line: &str) -> io::Result<()> {
    let is_alike = |about: fs::Metadata| about.is_file() && about.len() == line.len() as u64;
    // An intact file stays, since the disk may be full.
    if !(path.symlink_metadata().is_ok_and(is_alike) && fs::read(path)? == line.as_bytes()) {
        let _ = fs::remove_file(path);
        fs::write(path, line)?;
    }
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))
}

/// Removes the results that a power cut has left unfinished. containerd writes them without syncing, and can never stop
/// a sandbox whose result it cannot parse, while it does without a missing one.
pub fn remove_torn_results(folder: &Path) {
    for file in fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if fs::read(&file).is_ok_and(|json| !json.trim_ascii_end().ends_with(b"}")) {
            // One pod's result must not stop the boot.
            let _ = fs::remove_file(file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_plugins_are_replaced() {
        let folder = std::env::temp_dir().join(format!("init-cni-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("other"), "foreign").unwrap();
        std::os::unix::fs::symlink("other", folder.join("loopback")).unwrap();
        restore_plugins(&folder).unwrap();
        let read = |name| fs::read_to_string(folder.join(name)).unwrap();
        let expected = ["foreign", "#!/usr/bin/corten-cni loopback\n", "#!/usr/bin/corten-cni corten-cni\n"];
        assert_eq!(["other", "loopback", "corten-cni"].map(read), expected);
        fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn only_torn_results_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        for (content, is_kept) in [("{}", true), ("{}\n", true), ("", false), ("\0\0", false), ("{\"kind", false)] {
            let file = folder.path().join("corten-1-eth0");
            fs::write(&file, content).unwrap();
            remove_torn_results(folder.path());
            assert_eq!(file.exists(), is_kept, "{content:?}");
        }
    }
}
