//! Password hashes: PBKDF2 with HMAC-SHA-512 (RFC 8018) and a salt, as `pbkdf2-sha512$rounds$salt$sum` in hexadecimal.

use std::num::NonZeroU32;

use aws_lc_rs::pbkdf2::{self, PBKDF2_HMAC_SHA512};

const NAME: &str = "pbkdf2-sha512";
/// Takes about a tenth of a second, as with etcd's bcrypt cost.
const ROUNDS: NonZeroU32 = NonZeroU32::new(210_000).expect("not zero");
const SALT_BYTES: usize = 16;
const SUM_BYTES: usize = 32;

/// Hashes a password. Slow: must not run on a worker thread of the runtime.
pub fn hash(password: &str) -> String {
    let salt: [u8; SALT_BYTES] = rand::random();
    let mut sum = [0; SUM_BYTES];
    pbkdf2::derive(PBKDF2_HMAC_SHA512, ROUNDS, &salt, password.as_bytes(), &mut sum);
    format!("{NAME}${ROUNDS}${}${}", hex::encode(salt), hex::encode(sum))
}

/// Compares a password with a hash; false for hashes of another format. Slow: must not run on a worker thread of the
/// runtime.
pub fn verify(kept: &str, password: &str) -> bool {
    let parts: Vec<&str> = kept.split('$').collect();
    let [NAME, rounds, salt, sum] = parts[..] else { return false };
    let (Ok(rounds), Ok(salt), Ok(sum)) = (rounds.parse(), hex::decode(salt), hex::decode(sum)) else { return false };
    pbkdf2::verify(PBKDF2_HMAC_SHA512, rounds, &salt, password.as_bytes(), &sum).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_verifies_only_correct_password() {
        let kept = hash("secret");
        assert!(verify(&kept, "secret") && !verify(&kept, "Secret") && !verify(&kept, ""));
        assert_ne!(kept, hash("secret"), "salted");
        for other in ["", "secret", "pbkdf2-sha512$0$00$00", "pbkdf2-sha512$1$zz$00", "md5$1$00$00"] {
            assert!(!verify(other, "secret") && !verify(other, ""), "{other}");
        }
    }
}
