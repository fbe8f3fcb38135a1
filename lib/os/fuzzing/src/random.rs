//! Seeded pseudo-random numbers, for reproducible failures.

/// A SplitMix64 generator. The constants in [`Self::next_u64`] are those of its reference implementation.
#[derive(Debug)]
pub struct Random(pub u64);

impl Random {
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number in `0..n`, or zero if `n` is zero.
    pub fn below(&mut self, n: usize) -> usize {
        usize::try_from(self.next_u64() % n.max(1) as u64).unwrap_or_default()
    }

    /// Changes one or two bytes in place, often to a small number or a boundary value.
    pub(crate) fn overwrite(&mut self, bytes: &mut [u8]) {
        for _ in 0..=self.below(2) {
            let Some(byte) = bytes.get_mut(self.below(bytes.len())) else { return };
            let any = self.next_u64().to_le_bytes()[0];
            *byte = match self.below(4) {
                0 => any,
                1 => any % 32,
                2 => [0, 0x7f, 0x80, 0xc0, 0xff][self.below(5)],
                _ => *byte ^ (1 << (any % 8)),
            };
        }
    }

    /// Applies one to five mutations: changes a bit or byte, deletes or duplicates a slice, truncates, or inserts a
    /// token that parsers often mishandle. The result is never empty.
    pub fn mutate(&mut self, bytes: &mut Vec<u8>) {
        const DICTIONARY: [&[u8]; 15] = [
            b"[[[[[[[[",
            b"{{{{",
            b"\"",
            b"\\u0000",
            b"\\ud800",
            b"\xff\xff",
            b"-1e400",
            b"99999999999999999999",
            b"null",
            b"*x",
            b"&x ",
            b"\n",
            b"<<",
            b"\0",
            b"%",
        ];
        for _ in 0..=self.below(5) {
            let at = self.below(bytes.len() + 1);
            let end = (at + self.below(16)).min(bytes.len());
            match self.below(6) {
                0 if at < bytes.len() => bytes[at] ^= 1 << self.below(8),
                1 if at < bytes.len() => bytes[at] = self.next_u64().to_le_bytes()[0],
                2 => drop(bytes.drain(at..end)),
                3 => {
                    let piece = bytes[at..end].to_vec();
                    let to = self.below(bytes.len() + 1);
                    bytes.splice(to..to, piece);
                }
                4 => bytes.truncate(at.max(1)),
                _ => drop(bytes.splice(at..at, DICTIONARY[self.below(DICTIONARY.len())].iter().copied())),
            }
        }
        if bytes.is_empty() {
            bytes.push(b'x');
        }
    }
}
