//! Indexes the tar file of an image archive, so that its entries can be read in any order without unpacking it.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::de::DeserializeOwned;
use tar::EntryType;

use super::ImportError;

/// Size limit in bytes for a JSON document, as in containerd.
const MAX_DOCUMENT: u64 = 20 * 1024 * 1024;
/// Limits the length of a chain of links, which may be a cycle.
const MAX_LINKS: usize = 8;
/// The limits on a peer's archive: the number of entries, and the bytes of JSON that are parsed in total. The latter
/// also bounds the work for indexes that name the same manifests many times.
const MAX_PEER_ENTRIES: usize = 4096;
const MAX_PEER_JSON: u64 = 4 * 1024 * 1024;

#[derive(Debug)]
pub(super) struct Archive {
    entries: HashMap<String, Entry>,
    /// The number of bytes that [`Archive::json`] may still parse.
    json_budget: AtomicU64,
}

#[derive(Debug)]
pub(super) enum Entry {
    File(Section),
    /// Another name for the entry at this path. `docker save` uses links for repeated layers.
    Link(String),
    /// A manifest generated during the import.
    Generated(Vec<u8>),
}

/// A range of the tar file, with a read position of its own.
#[derive(Debug, Clone)]
pub(super) struct Section {
    file: Arc<File>,
    /// The position of the next read in the tar file.
    offset: u64,
    /// The number of bytes that are left to read.
    size: u64,
}

impl Read for Section {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = buffer.len().min(usize::try_from(self.size).unwrap_or(usize::MAX));
        let length = self.file.read_at(&mut buffer[..wanted], self.offset)?;
        self.offset += length as u64;
        self.size -= length as u64;
        Ok(length)
    }
}

impl Archive {
    pub(super) fn index(mut file: Arc<File>) -> Result<Self, ImportError> {
        file.rewind()?;
        let length = file.metadata()?.len();
        let mut entries = HashMap::new();
        for entry in tar::Archive::new(&*file).entries_with_seek()? {
            // The library's error is dropped, because its message would quote raw bytes of the file.
            let entry = entry.map_err(|_| ImportError::Format("it is not a tar file, or is damaged".to_owned()))?;
            let name = clean(&String::from_utf8_lossy(&entry.path_bytes()));
            let link = String::from_utf8_lossy(&entry.link_name_bytes().unwrap_or_default()).into_owned();
            let section = Section { file: file.clone(), offset: entry.raw_file_position(), size: entry.size() };
            let found = match entry.header().entry_type() {
                EntryType::Regular if section.offset.saturating_add(section.size) > length => {
                    return Err(ImportError::Format(format!("truncated in {name}")));
                }
                EntryType::Regular => Entry::File(section),
                // The target of a symbolic link is relative to the link's directory.
                EntryType::Symlink => Entry::Link(format!("{name}/../{link}")),
                EntryType::Link => Entry::Link(link),
                _ => continue,
            };
            entries.insert(name, found);
        }
        Ok(Self { entries, json_budget: AtomicU64::new(u64::MAX) })
    }

    /// Indexes an archive from a peer, which is not trusted. It must be a plain OCI layout, as `export.rs` writes.
    pub(super) fn index_untrusted(mut file: Arc<File>) -> Result<Self, ImportError> {
        file.rewind()?;
        // Except in raw mode, the library reads extension entries, such as long names, into memory.
        for (position, entry) in tar::Archive::new(&*file).entries_with_seek()?.raw(true).enumerate() {
            let is_regular = entry.is_ok_and(|entry| entry.header().entry_type() == EntryType::Regular);
            if !is_regular || position >= MAX_PEER_ENTRIES {
                return Err(ImportError::Format(
                    "it has too many entries, or one that is not a regular file".to_owned(),
                ));
            }
        }
        let mut archive = Self::index(file)?;
        // The conversion of Docker's format hashes a file as often as this document names it.
        archive.entries.remove("manifest.json");
        Ok(Self { json_budget: AtomicU64::new(MAX_PEER_JSON), ..archive })
    }

    /// Adds an entry to the index, unless the name is taken.
    pub(super) fn add(&mut self, name: String, entry: Entry) {
        self.entries.entry(name).or_insert(entry);
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.open(name).is_ok()
    }

    pub(super) fn size(&self, name: &str) -> Result<u64, ImportError> {
        Ok(self.open(name)?.limit())
    }

    pub(super) fn json<T: DeserializeOwned>(&self, name: &str) -> Result<T, ImportError> {
        let document = self.open(name)?;
        let spend = |left: u64| left.checked_sub(document.limit());
        if self.json_budget.try_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_err() {
            return Err(ImportError::Format("its indexes and manifests are too large".to_owned()));
        }
        let reader = BufReader::new(document.take(MAX_DOCUMENT));
        serde_json::from_reader(reader).map_err(|error| ImportError::Format(format!("{name}: {error}")))
    }

    /// Opens an entry for reading, following links. The reader's limit is the entry's size.
    pub(super) fn open(&self, name: &str) -> Result<io::Take<Box<dyn Read + Send>>, ImportError> {
        let sized = |reader: Box<dyn Read + Send>, size| Ok(reader.take(size));
        let mut path = name;
        for _ in 0..MAX_LINKS {
            match self.entries.get(&clean(path)) {
                Some(Entry::File(section)) => return sized(Box::new(section.clone()), section.size),
                Some(Entry::Generated(bytes)) => {
                    return sized(Box::new(io::Cursor::new(bytes.clone())), bytes.len() as u64);
                }
                Some(Entry::Link(target)) => path = target,
                None => break,
            }
        }
        Err(ImportError::Missing(name.to_owned()))
    }
}

/// Resolves `.` and `..` lexically. The result is only used as a key of the index, never as a path on the disk.
fn clean(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_image_archive() {
        let mut seed = tar::Builder::new(Vec::<u8>::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(2);
        seed.append_data(&mut header, "blobs/a", b"{}".as_slice()).unwrap();
        header.set_size(0);
        header.set_entry_type(EntryType::Symlink);
        seed.append_link(&mut header, "index.json", "blobs/a").unwrap();
        let file = Arc::new(tempfile::tempfile().unwrap());
        fuzzing::check(2000, &[seed.into_inner().unwrap()], |bytes| {
            file.write_all_at(bytes, 0).unwrap();
            file.set_len(bytes.len() as u64).unwrap();
            Archive::index(Arc::clone(&file))
                .and_then(|archive| archive.json::<serde_json::Value>("index.json"))
                .is_ok()
        });
    }

    fn untrusted(names: &[&str], content: &str) -> Result<Archive, ImportError> {
        let mut tar = tar::Builder::new(tempfile::tempfile()?);
        for name in names {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            tar.append_data(&mut header, name, content.as_bytes())?;
        }
        Archive::index_untrusted(tar.into_inner()?.into())
    }

    #[test]
    fn an_archive_from_a_peer_is_plain_and_bounded() {
        assert!(untrusted(&["a"; MAX_PEER_ENTRIES], "").is_ok());
        assert!(untrusted(&["a"; MAX_PEER_ENTRIES + 1], "").is_err());
        assert!(untrusted(&[&"a".repeat(200)], "").is_err(), "a long name needs an extension entry");
        assert!(!untrusted(&["./manifest.json"], "[]").unwrap().has("manifest.json"));
        let archive = untrusted(&["a"], &format!("1{}", " ".repeat(MAX_PEER_JSON as usize / 2 - 1))).unwrap();
        assert_eq!([(); 3].map(|()| archive.json::<u8>("a").is_ok()), [true, true, false]);
    }
}
