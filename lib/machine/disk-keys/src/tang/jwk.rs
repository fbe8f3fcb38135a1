//! Public keys of the curve P-521 as JSON Web Keys (RFC 7518, 6.2).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use p521::PublicKey;
use p521::elliptic_curve::sec1::ToSec1Point as _;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

pub(super) const COORDINATE_BYTES: usize = 66;

/// Returns `None` unless the key is a point of the curve.
pub(super) fn parse(jwk: &Value) -> Option<PublicKey> {
    if jwk["crv"] != "P-521" {
        return None;
    }
    let coordinate = |name: &str| {
        let bytes = decode(&jwk[name])?;
        let padding = COORDINATE_BYTES.checked_sub(bytes.len())?;
        Some([vec![0; padding], bytes].concat())
    };
    // In SEC 1, the byte 4 marks an uncompressed point. The coordinates are padded with leading zeros.
    let uncompressed = [vec![4], coordinate("x")?, coordinate("y")?].concat();
    PublicKey::from_sec1_bytes(&uncompressed).ok()
}

/// Encodes a key for Tang's key exchange algorithm, ECMR (elliptic-curve McCallum-Relyea).
pub(super) fn of(key: &PublicKey) -> Value {
    let [x, y] = coordinates(key);
    json!({"alg": "ECMR", "crv": "P-521", "kty": "EC", "x": x, "y": y})
}

/// Returns the key's SHA-256 thumbprint (RFC 7638), by which Tang identifies it.
pub(super) fn thumbprint(key: &PublicKey) -> String {
    let [x, y] = coordinates(key);
    URL_SAFE_NO_PAD.encode(Sha256::digest(format!(r#"{{"crv":"P-521","kty":"EC","x":"{x}","y":"{y}"}}"#)))
}

fn coordinates(key: &PublicKey) -> [String; 2] {
    let compress = false;
    let point = key.to_sec1_point(compress);
    // Skip the byte that marks the point as uncompressed.
    let (x, y) = point.as_bytes()[1..].split_at(COORDINATE_BYTES);
    [x, y].map(|bytes| URL_SAFE_NO_PAD.encode(bytes))
}

pub(super) fn decode(text: &Value) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.as_str()?).ok()
}
