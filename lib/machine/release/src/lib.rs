//! Describes system images and driver layers: their versions, and the manifests with which an administrator allows
//! machines to install them. The crate `release-signing` signs and verifies manifests.
//!
//! This crate owns the fields of os-release, the manifests' format, and the rules for which data formats and Kubernetes
//! versions an upgrade may move between. It must never do I/O. Start reading at [`Release`], [`Manifest`] and
//! [`Layer`].

mod layer;
mod level;
mod manifest;

use serde::{Deserialize, Serialize};

pub use layer::{KERNEL_PLACEHOLDER, Layer, LayerManifest, kernel_tag};
pub use level::Level;
pub use manifest::{MANIFEST_SUFFIX, MAX_MANIFEST_BYTES, Manifest, OCI_LABEL};

/// The format version of everything that this system stores on its two writable partitions, STATE and DATA. Raise it
/// with any change to what is stored.
const DATA_FORMAT: u32 = 6;
/// The lowest `DATA_FORMAT` of a system that can still read what this system writes. Raising it prevents rollbacks to
/// older systems.
const OLDEST_READER: u32 = 1;
/// The first format whose systems can mount a DATA partition with XFS.
const OLDEST_XFS_READER: u32 = 3;
/// The first format whose systems can assemble a mirrored system disk.
const OLDEST_MIRROR_READER: u32 = 6;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("its os-release has no valid {0}: it is not an image of Corten that can be upgraded to")]
    Field(&'static str),
    #[error("is not an Ed25519 private key in PKCS#8 PEM; `cortenctl gen upgrade-key` makes one")]
    Key,
    #[error("{0:?} is not a release of Kubernetes")]
    Level(String),
    #[error("the random source failed")]
    Random,
    #[error(
        "the machine trusts no key for upgrades: run `cortenctl patch -p @trust.yaml` with the trust.yaml of the \
         release. For an image of your own, use `cortenctl gen upgrade-key` and `cortenctl gen manifest IMAGE`"
    )]
    NoKeys,
    #[error("the manifest has no valid signature by a key in machine.upgrade.trustedKeys")]
    Signature,
    #[error("the manifest is malformed: {0}")]
    Malformed(String),
    #[error("the image is for the board {image}, but the machine runs {machine}")]
    Board { image: String, machine: String },
    #[error("version {0} cannot read this machine's data; to run it, reinstall the machine and restore a snapshot")]
    Unreadable(String),
    #[error(
        "there is no way back: the running system cannot read the data that version {0} writes, not even after a \
         failed trial; take a snapshot, then pass --no-way-back"
    )]
    NoWayBack(String),
    #[error("the layer was built for the {what} {layer}, not {wanted}")]
    Unfit { what: &'static str, layer: String, wanted: String },
}

/// A build of the operating system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Release {
    /// A semantic version. From 0.2.0 on, its build metadata is the commit: `0.2.0+1a2b3c4d`.
    pub version: String,
    /// The board's name, which also determines the CPU architecture.
    pub board: String,
    /// The kernel's release, as `uname -r` prints it. Empty for a release that predates driver layers.
    #[serde(default)]
    pub kernel: String,
    #[serde(default)]
    pub kubernetes: Level,
    pub data_format: u32,
    /// The lowest `data_format` of a system that this one can be rolled back to.
    pub oldest_reader: u32,
}

impl Release {
    /// Describes the system that is built from this source, except for its commit and its kernel.
    pub fn of_source(board: &str) -> Self {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let board = board.to_owned();
        let kernel = String::new();
        Self { version, board, kernel, kubernetes: Level::OWN, data_format: DATA_FORMAT, oldest_reader: OLDEST_READER }
    }

    /// Describes this system on a machine whose DATA partition uses XFS, which older systems cannot mount.
    #[must_use]
    pub fn on_xfs(self) -> Self {
        Self { oldest_reader: self.oldest_reader.max(OLDEST_XFS_READER), ..self }
    }

    /// Describes this system on a machine with a mirrored system disk, which older systems cannot assemble.
    #[must_use]
    pub fn on_mirror(self) -> Self {
        Self { oldest_reader: self.oldest_reader.max(OLDEST_MIRROR_READER), ..self }
    }

    pub fn supports_mirror(&self) -> bool {
        self.data_format >= OLDEST_MIRROR_READER
    }

    /// Renders the text of os-release(5).
    pub fn to_os_release(&self) -> String {
        let Self { version, board, kernel, kubernetes, data_format, oldest_reader } = self;
        // The commit gets its own field, BUILD_ID. VERSION_ID becomes a node label, which cannot hold a plus sign, and
        // the boot loader sorts by IMAGE_VERSION.
        let (number, commit) = version.split_once('+').unwrap_or((version, ""));
        format!(
            "NAME=\"Corten\"\nID=corten\nVERSION_ID={number}\nIMAGE_VERSION={number}\nBUILD_ID={commit}\n\
             PRETTY_NAME=\"Corten {version}\"\nCORTEN_BOARD={board}\nCORTEN_DATA_FORMAT={data_format}\n\
             CORTEN_OLDEST_READER={oldest_reader}\nCORTEN_KERNEL={kernel}\nCORTEN_KUBERNETES={kubernetes}\n"
        )
    }

    /// Parses the output of [`Release::to_os_release`].
    ///
    /// # Errors
    /// [`Error::Field`] if the version, the board or a data format is missing, or a format is not a number.
    /// [`Error::Level`] if the Kubernetes version is malformed. The commit, the kernel and the Kubernetes version are
    /// optional.
    pub fn from_os_release(text: &str) -> Result<Self, Error> {
        let field = |name: &'static str| {
            text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).ok_or(Error::Field(name))
        };
        let number = |name| field(name)?.parse().map_err(|_| Error::Field(name));
        Ok(Self {
            version: match field("BUILD_ID").unwrap_or_default() {
                "" => field("IMAGE_VERSION")?.to_owned(),
                commit => format!("{}+{commit}", field("IMAGE_VERSION")?),
            },
            board: field("CORTEN_BOARD")?.to_owned(),
            kernel: field("CORTEN_KERNEL").unwrap_or_default().to_owned(),
            kubernetes: field("CORTEN_KUBERNETES").map_or(Ok(Level::default()), str::parse)?,
            data_format: number("CORTEN_DATA_FORMAT")?,
            oldest_reader: number("CORTEN_OLDEST_READER")?,
        })
    }

    /// Checks that a machine running this system may switch to `next`, as an upgrade or a downgrade. If
    /// `needs_way_back` is true, a rollback to this system must also remain possible.
    ///
    /// # Errors
    /// [`Error::Board`] for another board, [`Error::Unreadable`] if `next` cannot read this system's data. With
    /// `needs_way_back`, [`Error::NoWayBack`] if this system cannot read the data of `next`.
    pub fn admits(&self, next: &Release, needs_way_back: bool) -> Result<(), Error> {
        if next.board != self.board {
            Err(Error::Board { image: next.board.clone(), machine: self.board.clone() })
        } else if next.data_format < self.oldest_reader {
            Err(Error::Unreadable(next.version.clone()))
        } else if needs_way_back && self.data_format < next.oldest_reader {
            Err(Error::NoWayBack(next.version.clone()))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn os_release_round_trips() {
        let release = Release { kernel: "6.12".to_owned(), ..Release::of_source("metal-arm64") };
        assert_eq!(Release::from_os_release(&release.to_os_release()), Ok(release));
        assert_eq!(Release::from_os_release("IMAGE_VERSION=13\n"), Err(Error::Field("CORTEN_BOARD")));
    }

    #[test]
    fn the_commit_has_a_field_that_older_systems_lack() {
        let release = Release { version: "0.2.0+1a2b3c4d.dirty".to_owned(), ..Release::of_source("board") };
        let text = release.to_os_release();
        assert!(text.contains("\nVERSION_ID=0.2.0\nIMAGE_VERSION=0.2.0\n"), "{text}");
        assert_eq!(Release::from_os_release(&text), Ok(release));
        let older = text.replace("BUILD_ID=1a2b3c4d.dirty\n", "");
        assert_eq!(Release::from_os_release(&older).unwrap().version, "0.2.0");
    }

    #[test]
    fn a_missing_kubernetes_version_defaults_to_1_35() {
        let release = Release::of_source("board");
        let older = release.to_os_release().replace("CORTEN_KUBERNETES", "OTHER");
        assert_eq!(Release::from_os_release(&older).unwrap().kubernetes.to_string(), "1.35");
        // The same default applies to JSON. Remove the field, which holds the Kubernetes version of this build.
        let mut record = serde_json::to_value(&release).unwrap();
        assert_eq!(record.as_object_mut().unwrap().remove("kubernetes").unwrap(), apimachinery::level::RELEASE);
        assert_eq!(serde_json::from_value::<Release>(record).unwrap().kubernetes.to_string(), "1.35");
    }

    #[test]
    fn a_machine_with_xfs_cannot_switch_to_a_system_without_xfs_support() {
        let this = Release::of_source("board");
        // Format 2 predates `OLDEST_XFS_READER`.
        let earlier = Release { data_format: 2, ..this.clone() };
        let with_way_back = true;
        let without_way_back = false;
        assert_eq!(earlier.admits(&this, with_way_back), Ok(()));
        assert_eq!(this.admits(&earlier, with_way_back), Ok(()));
        assert_eq!(this.clone().on_xfs().admits(&this, with_way_back), Ok(()));
        assert!(matches!(this.on_xfs().admits(&earlier, without_way_back), Err(Error::Unreadable(_))));
    }

    #[test]
    fn a_machine_with_a_mirror_cannot_switch_to_a_system_that_cannot_assemble_it() {
        let this = Release::of_source("board");
        let earlier = Release { data_format: OLDEST_MIRROR_READER - 1, ..this.clone() };
        let needs_way_back = false;
        assert!(this.supports_mirror() && !earlier.supports_mirror());
        assert_eq!(this.admits(&earlier, needs_way_back), Ok(()));
        assert_eq!(this.clone().on_mirror().admits(&this, needs_way_back), Ok(()));
        assert!(matches!(this.on_mirror().admits(&earlier, needs_way_back), Err(Error::Unreadable(_))));
    }

    #[test]
    fn data_must_stay_readable_in_both_directions() {
        let release =
            |board, data_format, oldest_reader| Release { data_format, oldest_reader, ..Release::of_source(board) };
        // The running system has the board `b`, writes format 3, and can be read by systems from format 2 on.
        // `want` is `Ok` or the name of the expected error.
        for (next, needs_way_back, want) in [
            (release("b", 3, 2), true, "Ok"),
            (release("b", 4, 3), true, "Ok"),
            (release("b", 2, 1), true, "Ok"),
            (release("b", 4, 4), true, "NoWayBack"),
            (release("b", 4, 4), false, "Ok"),
            (release("b", 1, 1), false, "Unreadable"),
            (release("other", 3, 2), false, "Board"),
        ] {
            let got = format!("{:?}", release("b", 3, 2).admits(&next, needs_way_back));
            assert!(got.contains(want), "{next:?}: {got}");
        }
    }
}
