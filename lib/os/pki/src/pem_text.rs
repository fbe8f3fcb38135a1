//! Lenient PEM parsing. Users' files may contain comments, curve parameters, or certificates and a key together.

use pem::{EncodeConfig, LineEnding, Pem};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;

use crate::Error;

/// Returns the blocks of one type. As in Go, a damaged block is skipped, and the following blocks are still read.
pub fn sections<T: PemObject>(text: &[u8]) -> impl Iterator<Item = T> {
    split(text).filter_map(|section| T::from_pem_slice(section).ok())
}

/// Returns the blocks of every type, with their headers, and leaves out damaged ones.
pub fn pem_blocks(text: &str) -> impl Iterator<Item = Pem> {
    split(text.as_bytes()).filter_map(|section| pem::parse(section).ok())
}

/// Returns a "CERTIFICATE" PEM block.
#[must_use]
pub fn certificate_pem(der: &[u8]) -> String {
    encode("CERTIFICATE", der)
}

/// Splits the text before each line that starts a block.
fn split(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_start = |at: &usize| (*at == 0 || text[at - 1] == b'\n') && text[*at..].starts_with(b"-----BEGIN ");
    let starts: Vec<usize> = (0..text.len()).filter(is_start).chain([text.len()]).collect();
    (1..starts.len()).map(move |next| &text[starts[next - 1]..starts[next]])
}

/// Returns the first private key. The format is detected from the content, because PEM labels are often wrong.
pub fn private_key(text: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    let reason = match sections::<PrivateKeyDer<'static>>(text).next() {
        Some(key) => return Ok(PrivateKeyDer::try_from(key.secret_der().to_vec()).unwrap_or(key)),
        None if String::from_utf8_lossy(text).contains("ENCRYPTED") => "it has a passphrase; `openssl pkey` removes it",
        None => "the text has no PEM block with a private key",
    };
    Err(Error::Key(reason.to_owned()))
}

pub fn encode(label: &str, der: &[u8]) -> String {
    pem::encode_config(&Pem::new(label, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}
