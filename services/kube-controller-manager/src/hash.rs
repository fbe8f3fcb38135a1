//! Short, stable content hashes for labels and for the names of ReplicaSets, revisions and EndpointSlices.

/// Computes the 32-bit FNV-1a hash.
pub fn fnv32(text: &str) -> u32 {
    text.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

/// Encodes a hash without vowels, so that it forms no words. `collisions` is the owner's `status.collisionCount`.
pub fn label(text: &str, collisions: Option<i64>) -> String {
    const LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let hash = match collisions {
        Some(collisions) => fnv32(&format!("{text}{collisions}")),
        None => fnv32(text),
    };
    hash.to_string().bytes().map(|digit| char::from(LETTERS[usize::from(digit) % LETTERS.len()])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stable_safe_and_different_after_a_collision() {
        assert_eq!(fnv32("a"), 0xe40c_292c, "the published test vector");
        let first = label("template", None);
        assert_eq!(first, label("template", None));
        assert_ne!(first, label("template", Some(1)));
        assert!(first.bytes().all(|b| b"bcdfghjklmnpqrstvwxz2456789".contains(&b)));
    }
}
