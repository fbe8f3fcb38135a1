//! Encodes and decodes SPDY header blocks, the lists of names and values that frames such as SYN_STREAM carry. All
//! blocks in one direction of a connection form a single zlib stream, which uses the preset dictionary of the SPDY
//! specification. A connection therefore needs one [`Writer`] and one [`Reader`] for its whole lifetime.
//!
//! A header block is not the same as a *deflate block*, which is the unit of the compressed stream (RFC 1951).

use super::Error;
use flate2::{Decompress, FlushDecompress, Status};

/// Names and values in order.
pub type Headers = Vec<(String, String)>;

/// Maximum decompressed size of a header block in bytes.
const LIMIT: usize = 64 * 1024;

/// First half of the dictionary. Each word gets a four-byte length prefix.
const WORDS: &[&str] = &[
    "options",
    "head",
    "post",
    "put",
    "delete",
    "trace",
    "accept",
    "accept-charset",
    "accept-encoding",
    "accept-language",
    "accept-ranges",
    "age",
    "allow",
    "authorization",
    "cache-control",
    "connection",
    "content-base",
    "content-encoding",
    "content-language",
    "content-length",
    "content-location",
    "content-md5",
    "content-range",
    "content-type",
    "date",
    "etag",
    "expect",
    "expires",
    "from",
    "host",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-range",
    "if-unmodified-since",
    "last-modified",
    "location",
    "max-forwards",
    "pragma",
    "proxy-authenticate",
    "proxy-authorization",
    "range",
    "referer",
    "retry-after",
    "server",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "user-agent",
    "vary",
    "via",
    "warning",
    "www-authenticate",
    "method",
    "get",
    "status",
    "200 OK",
    "version",
    "HTTP/1.1",
    "url",
    "public",
    "set-cookie",
    "keep-alive",
    "origin",
];

/// Second half of the dictionary.
const TEXT: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505\
203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden\
404 Not Found500 Internal Server Error501 Not Implemented503 Service UnavailableJan Feb Mar Apr May Jun Jul Aug Sept \
Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,\
application/xml,application/xhtml+xml,text/plain,text/javascript,publicprivatemax-age=gzip,deflate,sdch\
charset=utf-8charset=iso-8859-1,utf-,*,enq=0.";

/// Adler-32 checksum that identifies the dictionary.
const DICTIONARY_ID: [u8; 4] = [0xe3, 0xc6, 0xa7, 0xc2];
/// RFC 1950: deflate with a window of 32 KiB, fastest level, a dictionary follows.
const ZLIB_HEADER: [u8; 2] = [0x78, 0x20];
/// The empty deflate block that zlib's Z_SYNC_FLUSH writes. Without it, Go's decompressor withholds its output and
/// treats the end of the frame as a truncated stream.
const FLUSH: [u8; 5] = [0, 0, 0, 0xff, 0xff];
/// The FDICT bit in the second byte of a zlib header.
const HAS_DICTIONARY: u8 = 0x20;

fn dictionary() -> Vec<u8> {
    // The dictionary is 1423 bytes long.
    let mut out = Vec::with_capacity(1423);
    for word in WORDS {
        put(&mut out, word);
    }
    out.extend_from_slice(TEXT.as_bytes());
    out
}

/// Appends a length-prefixed string.
fn put(out: &mut Vec<u8>, text: &str) {
    out.extend_from_slice(&u32::try_from(text.len()).unwrap_or(u32::MAX).to_be_bytes());
    out.extend_from_slice(text.as_bytes());
}

/// Appends uncompressed deflate blocks (RFC 1951, 3.2.4).
fn put_uncompressed(out: &mut Vec<u8>, data: &[u8]) {
    for chunk in data.chunks(usize::from(u16::MAX)) {
        let length = u16::try_from(chunk.len()).unwrap_or(u16::MAX);
        // The first byte means "not final, not compressed". The length and its one's complement follow.
        out.push(0);
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(&(!length).to_le_bytes());
        out.extend_from_slice(chunk);
    }
}

/// Writes header blocks uncompressed, since a stream has at most three short headers.
#[derive(Debug, Default)]
pub struct Writer {
    has_written_zlib_header: bool,
}

impl Writer {
    pub fn write(&mut self, headers: &[(&str, &str)], out: &mut Vec<u8>) {
        if !self.has_written_zlib_header {
            out.extend_from_slice(&ZLIB_HEADER);
            out.extend_from_slice(&DICTIONARY_ID);
            self.has_written_zlib_header = true;
        }
        let mut plain = Vec::new();
        plain.extend_from_slice(&u32::try_from(headers.len()).unwrap_or(u32::MAX).to_be_bytes());
        for (name, value) in headers {
            put(&mut plain, &name.to_ascii_lowercase());
            put(&mut plain, value);
        }
        put_uncompressed(out, &plain);
        out.extend_from_slice(&FLUSH);
    }
}

/// Decompresses the header blocks that a peer sends. Blocks must be read in order, since they refer to earlier ones.
#[derive(Debug, Default)]
pub struct Reader {
    inflate: Option<Decompress>,
}

impl Reader {
    /// Reads the header block of one frame.
    pub fn read(&mut self, mut header_block: &[u8]) -> Result<Headers, Error> {
        let inflate = match &mut self.inflate {
            Some(inflate) => inflate,
            unset => {
                // The first header block of a connection starts with the zlib header.
                let (inflate, rest) = start_stream(header_block)?;
                header_block = rest;
                unset.insert(inflate)
            }
        };
        parse(&inflate_all(inflate, header_block)?)
    }
}

/// Parses the zlib header and returns a decompressor primed with the dictionary.
fn start_stream(input: &[u8]) -> Result<(Decompress, &[u8]), Error> {
    let [method, flags, rest @ ..] = input else { return Err(Error::Headers("the zlib header is missing")) };
    // RFC 1950: method 8 is deflate, and the two header bytes must form a multiple of 31.
    if method & 0x0f != 8 || u16::from_be_bytes([*method, *flags]) % 31 != 0 {
        return Err(Error::Headers("not a zlib stream"));
    }
    // The zlib header has been parsed above, so the decompressor sees raw deflate data.
    let expects_zlib_header = false;
    let mut inflate = Decompress::new(expects_zlib_header);
    if flags & HAS_DICTIONARY == 0 {
        return Ok((inflate, rest));
    }
    let Some(rest) = rest.strip_prefix(&DICTIONARY_ID) else {
        return Err(Error::Headers("unknown dictionary"));
    };
    // Emulate a preset dictionary by inflating it as a first deflate block and discarding the output.
    let mut primer = Vec::new();
    put_uncompressed(&mut primer, &dictionary());
    inflate_all(&mut inflate, &primer)?;
    Ok((inflate, rest))
}

fn inflate_all(inflate: &mut Decompress, input: &[u8]) -> Result<Vec<u8>, Error> {
    let mut out = Vec::new();
    let mut chunk = [0; 4096];
    let mut read = 0;
    loop {
        let before_in = inflate.total_in();
        let before_out = inflate.total_out();
        let status = inflate
            .decompress(&input[read..], &mut chunk, FlushDecompress::Sync)
            .map_err(|_| Error::Headers("cannot be decompressed"))?;
        let consumed = usize::try_from(inflate.total_in() - before_in).unwrap_or(usize::MAX);
        let produced = usize::try_from(inflate.total_out() - before_out).unwrap_or(usize::MAX);
        read += consumed;
        out.extend_from_slice(&chunk[..produced]);
        if out.len() > LIMIT {
            return Err(Error::Headers("too long"));
        }
        if status == Status::StreamEnd {
            return Err(Error::Headers("the compressed stream has ended"));
        }
        // Decompression is done when no output is pending and no more input can be consumed.
        if produced < chunk.len() && (read == input.len() || consumed == 0) {
            return Ok(out);
        }
    }
}

/// Parses a decompressed header block: the number of headers, followed by length-prefixed names and values.
fn parse(plain: &[u8]) -> Result<Headers, Error> {
    let mut rest = plain;
    let count = number(&mut rest)?;
    let mut headers = Headers::new();
    for _ in 0..count {
        let name = text(&mut rest)?;
        headers.push((name, text(&mut rest)?));
    }
    Ok(headers)
}

fn number(rest: &mut &[u8]) -> Result<usize, Error> {
    let (head, tail) = rest.split_first_chunk::<4>().ok_or(Error::Headers("truncated"))?;
    *rest = tail;
    Ok(u32::from_be_bytes(*head) as usize)
}

fn text(rest: &mut &[u8]) -> Result<String, Error> {
    let length = number(rest)?;
    let (head, tail) = rest.split_at_checked(length).ok_or(Error::Headers("truncated"))?;
    *rest = tail;
    String::from_utf8(head.to_vec()).map_err(|_| Error::Headers("invalid UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        (0..hex.len()).step_by(2).map(|i| u8::from_str_radix(&hex[i..i + 2], 16).expect("hex")).collect()
    }

    fn pairs(list: &[(&str, &str)]) -> Headers {
        list.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect()
    }

    #[test]
    fn decodes_zlib_output_across_frames() {
        // The blocks were made with Python's zlib.compressobj(9, DEFLATED, 15, 8, 0, dictionary), with a Z_SYNC_FLUSH
        // after each block.
        let mut reader = Reader::default();
        let first =
            "78f9e3c6a7c202253a703a2b294a4dcc851625aca9a0808614cb45a024cc64610024398b209198094adc8c0600000000ffff";
        let want = pairs(&[("streamtype", "error"), ("port", "80"), ("requestid", "0")]);
        assert_eq!(reader.read(&bytes(first)), Ok(want));
        let want = pairs(&[("streamtype", "data"), ("port", "80"), ("requestid", "0")]);
        assert_eq!(reader.read(&bytes("c2aa15540a2512d209000000ffff")), Ok(want), "refers to the block before");
    }

    #[test]
    fn header_blocks_round_trip() {
        let mut writer = Writer::default();
        let mut reader = Reader::default();
        for headers in [&[("streamType", "stdin")][..], &[], &[("a", ""), ("b", "c")]] {
            let mut out = Vec::new();
            writer.write(headers, &mut out);
            let want: Headers = headers.iter().map(|(n, v)| (n.to_lowercase(), (*v).to_owned())).collect();
            assert_eq!(reader.read(&out), Ok(want));
            assert!(out.ends_with(&FLUSH), "Go's reader needs the sync flush");
        }
    }

    #[test]
    fn dictionary_matches_its_checksum() {
        // Compute Adler-32 as in RFC 1950.
        let mut a = 1u32;
        let mut b = 0u32;
        for byte in dictionary() {
            a = (a + u32::from(byte)) % 65521;
            b = (b + a) % 65521;
        }
        assert_eq!((b << 16 | a).to_be_bytes(), DICTIONARY_ID);
        assert_eq!(u16::from_be_bytes(ZLIB_HEADER) % 31, 0, "RFC 1950 requires a multiple of 31");
    }

    #[test]
    fn malformed_input_is_an_error() {
        let stored_block = |plain: &[u8]| {
            let mut out = vec![0x78, 0x01];
            put_uncompressed(&mut out, plain);
            out
        };
        for bad in [
            // The zlib header is missing or incomplete.
            &b""[..],
            b"\x78",
            // The compression method is not deflate.
            b"\x00\x00",
            // The dictionary is unknown.
            b"\x78\x3f\x00\x00\x00\x00",
            // The deflate block is invalid.
            b"\x78\x01\xff\xff\xff",
            // One header is announced, but none follows.
            &stored_block(&[0, 0, 0, 1]),
            // The length of a name exceeds the block.
            &stored_block(&[0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff, 1]),
        ] {
            assert!(Reader::default().read(bad).is_err(), "{bad:?}");
        }
        let bomb = stored_block(&vec![0; 2 * LIMIT]);
        assert_eq!(Reader::default().read(&bomb), Err(Error::Headers("too long")));
    }
}
