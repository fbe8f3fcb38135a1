//! `machine.upgrade`: the keys whose signature allows an image.

use super::distinct;
use crate::reader::Map;
use crate::values::{self, Invalid};

pub(super) fn trusted_keys(map: Map<'_>) -> Vec<[u8; 32]> {
    let keys = distinct(&map.items("trustedKeys"), |field| field.parse(public_key));
    map.finish();
    keys
}

fn public_key(text: &str) -> Result<[u8; 32], Invalid> {
    values::base64(text)?.try_into().map_err(|_| "is not a public key from `cortenctl gen upgrade-key`".into())
}
