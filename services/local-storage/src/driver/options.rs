//! Parses the `mountOptions` of a StorageClass or PersistentVolume into the flags and the data of mount(2), and rejects
//! the options that a volume cannot have.

use linux::mount::MsFlags;
use storage_api::{Format, Layout};

use super::error::Error;

/// The flags for access times. They exclude each other, so the last one wins.
const ATIME: MsFlags = MsFlags::MS_RELATIME.union(MsFlags::MS_NOATIME).union(MsFlags::MS_STRICTATIME);
/// The flags that affect a whole file system. A directory volume cannot have these flags, because it shares its file
/// system with other volumes.
const FILE_SYSTEM_WIDE: MsFlags = MsFlags::MS_SYNCHRONOUS.union(MsFlags::MS_DIRSYNC).union(MsFlags::MS_LAZYTIME);
const FLAGS: [(&str, MsFlags); 16] = [
    ("defaults", MsFlags::empty()),
    ("rw", MsFlags::empty()),
    ("exec", MsFlags::empty()),
    ("async", MsFlags::empty()),
    ("atime", MsFlags::empty()),
    ("ro", MsFlags::MS_RDONLY),
    ("nodev", MsFlags::MS_NODEV),
    ("nosuid", MsFlags::MS_NOSUID),
    ("noexec", MsFlags::MS_NOEXEC),
    ("relatime", MsFlags::MS_RELATIME),
    ("noatime", MsFlags::MS_NOATIME),
    ("strictatime", MsFlags::MS_STRICTATIME),
    ("nodiratime", MsFlags::MS_NODIRATIME),
    ("sync", MsFlags::MS_SYNCHRONOUS),
    ("dirsync", MsFlags::MS_DIRSYNC),
    ("lazytime", MsFlags::MS_LAZYTIME),
];

#[derive(Debug, PartialEq, Eq)]
pub struct Options {
    pub flags: MsFlags,
    /// The options that are not in [`FLAGS`]. Only the file system understands these data options.
    pub data: Vec<String>,
}

impl Options {
    pub fn parse(options: &[String], layout: &Layout) -> Result<Options, Error> {
        let mut parsed = Options { flags: MsFlags::MS_NODEV | MsFlags::MS_NOSUID, data: Vec::new() };
        for option in options.iter().flat_map(|options| options.split(',')).filter(|option| !option.is_empty()) {
            let refuse = |reason| Err(Error::MountOption { option: option.to_owned(), reason });
            let flag = FLAGS.iter().find(|(name, _)| *name == option).map(|(_, flag)| *flag);
            match (option, flag) {
                ("dev" | "suid", _) => return refuse("is not allowed: volumes are always nodev and nosuid"),
                // A directory shares its file system, so it takes neither data options nor file-system-wide flags.
                _ if layout.format == Format::Directory
                    && flag.is_none_or(|flag| flag.intersects(FILE_SYSTEM_WIDE)) =>
                {
                    return refuse("cannot be set for a volume of type: directory");
                }
                // Discarding would free the blocks that are reserved for the volume.
                ("discard", _) if layout.is_reserved() => return refuse("needs a StorageClass with sparse: \"true\""),
                (_, Some(flag)) if flag.intersects(ATIME) => parsed.flags = (parsed.flags - ATIME) | flag,
                (_, Some(flag)) => parsed.flags |= flag,
                (_, None) => parsed.data.push(option.to_owned()),
            }
        }
        Ok(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_honoured_or_refused_by_name() {
        // Spaces separate the entries of `mountOptions`. The expected text is "FLAGS;DATA" or the start of the error.
        for (options, format, sparse, expected) in [
            ("", Format::Ext4, false, "MS_NOSUID MS_NODEV;"),
            ("noatime,ro commit=1 relatime", Format::Ext4, false, "MS_RDONLY MS_NOSUID MS_NODEV MS_RELATIME;commit=1"),
            ("discard", Format::Xfs, true, "MS_NOSUID MS_NODEV;discard"),
            ("discard", Format::Xfs, false, "mountOptions: discard needs a StorageClass with sparse"),
            ("noexec,suid", Format::Ext4, false, "mountOptions: suid is not allowed"),
            ("noexec", Format::Directory, false, "MS_NOSUID MS_NODEV MS_NOEXEC;"),
            ("sync", Format::Directory, false, "mountOptions: sync cannot be set"),
            ("commit=1", Format::Directory, false, "mountOptions: commit=1 cannot be set"),
        ] {
            let options: Vec<String> = options.split(' ').map(str::to_owned).collect();
            let found = match Options::parse(&options, &Layout { format, sparse, ..Layout::default() }) {
                Ok(Options { flags, data }) => {
                    let names: Vec<&str> = flags.iter_names().map(|(name, _)| name).collect();
                    format!("{};{}", names.join(" "), data.join(","))
                }
                Err(error) => error.to_string(),
            };
            assert!(found.starts_with(expected), "{options:?}: {found}");
        }
    }
}
