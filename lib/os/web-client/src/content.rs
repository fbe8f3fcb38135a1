//! Reads a whole response into memory, up to a size limit, and decompresses it if the server used gzip.

use std::io::Read as _;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH};
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Incoming;

use super::{Error, redirect};

/// Makes a request through `send`, follows redirects and returns the decoded response, whatever its status.
///
/// # Errors
/// `send` fails, a redirect is refused, or the body is damaged or exceeds `limit` bytes before or after decoding.
pub async fn fetch<F, E>(
    mut request: Request<Bytes>,
    limit: usize,
    send: impl Fn(Request<Bytes>) -> F,
) -> Result<Response<Bytes>, E>
where
    F: Future<Output = Result<Response<Incoming>, E>>,
    E: From<Error>,
{
    request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
    let (mut head, body) = redirect::follow(request, send).await?.into_parts();
    let mut body = match Limited::new(body, limit).collect().await {
        Ok(collected) => collected.to_bytes(),
        Err(error) if error.is::<LengthLimitError>() => return Err(Error::TooLarge(limit).into()),
        Err(_) => return Err(Error::Truncated.into()),
    };
    let is_gzip = head.headers.get(CONTENT_ENCODING).is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"gzip"));
    if is_gzip && !body.is_empty() {
        body = gunzip(&body, limit)?;
        head.headers.remove(CONTENT_ENCODING);
        head.headers.remove(CONTENT_LENGTH);
    }
    Ok(Response::from_parts(head, body))
}

fn gunzip(compressed: &[u8], limit: usize) -> Result<Bytes, Error> {
    let mut plain = Vec::new();
    // Read one byte more than the limit, to tell a body that is too large from a body that just fits.
    MultiGzDecoder::new(compressed)
        .take((limit as u64).saturating_add(1))
        .read_to_end(&mut plain)
        .map_err(Error::Gzip)?;
    if plain.len() > limit { Err(Error::TooLarge(limit)) } else { Ok(plain.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_holds_after_decoding() {
        let mut compressed = Vec::new();
        flate2::read::GzEncoder::new(&[0; 1000][..], Default::default()).read_to_end(&mut compressed).unwrap();
        assert_eq!(gunzip(&compressed, 1000).unwrap().len(), 1000);
        assert!(matches!(gunzip(&compressed, 999), Err(Error::TooLarge(999))));
        assert!(matches!(gunzip(&compressed[..compressed.len() - 1], 1000), Err(Error::Gzip(_))));
    }
}
