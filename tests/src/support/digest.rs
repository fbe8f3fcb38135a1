//! Digests of files that are too large to compare in memory.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use aws_lc_rs::digest::{Context, SHA256};

const BLOCK: usize = 1 << 16;
static ZEROS: [u8; BLOCK] = [0; BLOCK];

/// Returns a digest that is equal only for equal contents. It is not the file's SHA-256: a block of zeros counts as one
/// byte, because disk images consist mostly of such blocks.
pub fn of_file(path: &Path) -> Result<Vec<u8>> {
    let name = || path.display().to_string();
    let file = File::open(path).with_context(name)?;
    let mut digest = Context::new(&SHA256);
    let mut block = Vec::with_capacity(BLOCK);
    while (&file).take(BLOCK as u64).read_to_end(&mut block).with_context(name)? > 0 {
        let is_zeros = block == ZEROS;
        digest.update(&[u8::from(is_zeros)]);
        if !is_zeros {
            digest.update(&block);
        }
        block.clear();
    }
    Ok(digest.finish().as_ref().to_vec())
}

/// Builds the image and its boot media twice from the same input; every file must have the same bytes.
pub fn same_bytes(request: &image::Request) -> Result<()> {
    let build = || -> Result<Vec<(PathBuf, Vec<u8>)>> {
        let built = image::build(request)?;
        let files = built.files().into_iter().chain(image::build_media(&built)?.files());
        files.map(|file| of_file(&file).map(|digest| (file, digest))).collect()
    };
    let first = build()?;
    for (file, _) in &first {
        // An existing file might be reused instead of rebuilt.
        fs::remove_file(file).with_context(|| file.display().to_string())?;
    }
    let second = build()?;
    let differ = first.iter().zip(&second).find(|(a, b)| a != b);
    match differ {
        Some(((file, _), _)) => bail!("{} differs between two builds from the same input", file.display()),
        None => Ok(()),
    }
}
