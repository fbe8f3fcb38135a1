//! Wipes key material from the heap and the stack.

use std::ops::{Deref, DerefMut};
use std::{fmt, io};

use zeroize::Zeroizing;

/// How much of the stack is wiped. It exceeds what the deepest call in this crate uses, even in a debug build.
const STACK_BYTES: usize = 256 << 10;

/// Bytes that are wiped on drop, compared in constant time and never printed. The buffer cannot grow, so no
/// reallocation leaves a copy behind.
#[derive(Clone)]
pub struct Secret(Zeroizing<Vec<u8>>);

impl Secret {
    pub(crate) fn zeroed(length: usize) -> Secret {
        vec![0; length].into()
    }

    /// Generates random bytes with AWS-LC. `rand` is not used, because its earlier output can be recovered from the
    /// state that it keeps in memory.
    pub(crate) fn random(length: usize) -> io::Result<Secret> {
        let mut secret = Secret::zeroed(length);
        aws_lc_rs::rand::fill(&mut secret).map_err(|_| io::Error::other("the random number generator failed"))?;
        Ok(secret)
    }
}

impl From<Vec<u8>> for Secret {
    fn from(bytes: Vec<u8>) -> Secret {
        Secret(Zeroizing::new(bytes))
    }
}

impl Deref for Secret {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for Secret {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Secret) -> bool {
        aws_lc_rs::constant_time::verify_slices_are_equal(self, other).is_ok()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "a secret of {} bytes", self.len())
    }
}

/// Runs `work`, then wipes the stack that it has used, where hash functions, elliptic-curve arithmetic and system calls
/// leave copies of keys.
pub fn wiping_stack<T>(work: impl FnOnce() -> T) -> T {
    // A separate frame puts the locals of `work` below this function's frame, in the area that is wiped.
    #[inline(never)]
    fn in_own_frame<T>(work: impl FnOnce() -> T) -> T {
        work()
    }
    let outcome = in_own_frame(work);
    zeroize::zeroize_stack::<STACK_BYTES>();
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Needle;

    #[test]
    fn the_search_of_memory_finds_a_secret_that_is_alive() {
        // Other tests use `Needle` to check that a secret is gone from memory. This test shows that its search works.
        let secret = Secret::random(32).unwrap();
        assert!(Needle::of(&secret).is_in_memory());
    }
}
