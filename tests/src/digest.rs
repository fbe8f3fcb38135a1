//! Digests of files that are too large to compare in memory.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context as _, Result};
use aws_lc_rs::digest::{Context, SHA256};

const BLOCK: usize = 1 << 16;
static ZEROS: [u8; BLOCK] = [0; BLOCK];

/// Returns a digest that is equal only for equal contents. It is not the file's SHA-256: a block of zeros counts as one
/// byte, because disk images consist mostly of such blocks.
pub fn of_file(path: &Path) -> Result<Vec<u8>> {
    let name = || path.display().to_string();
    let file = File::open(path).with_context(name)?;
    let (mut digest, mut block) = (Context::new(&SHA256), Vec::with_capacity(BLOCK));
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
