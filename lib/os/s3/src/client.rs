//! The S3 client, which sends requests with timeouts and retries.

use std::time::Duration;

use bytes::Bytes;
use failures::backoff::Backoff;
use futures_util::Stream;
use http::header::CONTENT_LENGTH;
use http::{Method, Request};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use pki::Roots;
use storage_api::Bucket;
use tokio::time::timeout;
use web_client::{self as web, Body};

use crate::error::Error;
use crate::request::{Operation, Payload, redact_signature, signed};
use crate::response::{error_field, parse_page};

/// The size limit of responses other than objects. It is enough for a page of a thousand keys.
const MAX_RESPONSE_BYTES: usize = 2 << 20;
/// The timeout for the start of a response, and for each chunk of its body.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a whole upload from a stream.
const STREAM_TIMEOUT: Duration = Duration::from_secs(3600);
/// An upload that is slower than this counts as stuck.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));

/// The client of one bucket. Its clones share their connections.
#[derive(Clone)]
pub struct Client {
    bucket: Bucket,
    web: web::Client,
    retries: u32,
}

impl Client {
    /// Creates a client that trusts the bucket's `ca`, or else the CAs that `public_roots` loads.
    ///
    /// # Errors
    /// The `ca` is invalid.
    pub fn new(bucket: &Bucket, public_roots: impl FnOnce() -> Roots) -> Result<Self, Error> {
        let roots = match &bucket.ca {
            Some(ca) => Roots::from_pem(ca.as_bytes())?,
            None if bucket.uses_tls => public_roots(),
            None => Roots::default(),
        };
        Ok(Client { bucket: bucket.clone(), web: web::Client::new(roots.client()), retries: 0 })
    }

    /// Sets how many times a request is retried after a transient error, with backoff. Streams are never retried.
    #[must_use]
    pub fn with_retries(self, retries: u32) -> Self {
        Client { retries, ..self }
    }

    /// Lists the objects whose names begin with `prefix`. Calls `select` with the name and size of each, and collects
    /// the values that it returns.
    ///
    /// # Errors
    /// The server is unreachable, returns an error, or returns anything but a complete listing.
    pub async fn list<T>(&self, prefix: &str, select: impl Fn(&str, u64) -> Option<T>) -> Result<Vec<T>, Error> {
        let mut selected = Vec::new();
        let mut token: Option<String> = None;
        loop {
            let operation = Operation::List { prefix, continuation_token: token.as_deref() };
            let xml = self.fetch(operation, MAX_RESPONSE_BYTES).await?;
            let page = parse_page(&String::from_utf8_lossy(&xml)).ok_or(Error::InvalidListing)?;
            for object in page.objects {
                if let Some(name) = object.key.strip_prefix(&self.bucket.prefix)
                    && let Some(value) = select(name, object.bytes)
                {
                    selected.push(value);
                }
            }
            if page.continuation_token.is_none() {
                return Ok(selected);
            }
            // A server that ignores the token would return the same page forever.
            if page.continuation_token == token {
                return Err(Error::InvalidListing);
            }
            token = page.continuation_token;
        }
    }

    /// Uploads an object. Never reuse a name: rclone's S3 server deletes the old object if the new upload is
    /// interrupted.
    ///
    /// # Errors
    /// The server is unreachable or returns an error. The object may have been stored nevertheless.
    pub async fn put(&self, name: &str, payload: &Payload) -> Result<(), Error> {
        let bytes = payload.bytes.len() as u64;
        let limit = TIMEOUT + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND);
        let operation = Operation::Put { name, md5: Some(&payload.md5) };
        self.retry(|| self.upload(operation, bytes, web::body(payload.bytes.clone()), limit)).await
    }

    /// Uploads an object of `bytes` bytes from a stream, in one request. If the stream ends early, the server stores
    /// nothing.
    ///
    /// # Errors
    /// Fails like [`Self::put`], and if `body` yields an error.
    pub async fn put_stream(&self, name: &str, bytes: u64, body: Body) -> Result<(), Error> {
        self.upload(Operation::Put { name, md5: None }, bytes, body, STREAM_TIMEOUT).await
    }

    /// Reads a whole object.
    ///
    /// # Errors
    /// The server is unreachable or refuses, or the object is missing or has more than `max_bytes`.
    pub async fn get(&self, name: &str, max_bytes: usize) -> Result<Vec<u8>, Error> {
        self.fetch(Operation::Get { name }, max_bytes).await
    }

    /// Begins to read an object of any size.
    ///
    /// # Errors
    /// The server is unreachable or refuses, or the object is missing.
    pub async fn get_stream(
        &self,
        name: &str,
    ) -> Result<impl Stream<Item = Result<Bytes, Error>> + Send + use<>, Error> {
        let request = signed(&self.bucket, Operation::Get { name })?.body(Body::default())?;
        Ok(futures_util::stream::try_unfold(self.send(request, TIMEOUT).await?, |mut body| async move {
            Ok(next_chunk(&Method::GET, &mut body).await?.map(|chunk| (chunk, body)))
        }))
    }

    /// Deletes an object if it exists.
    ///
    /// # Errors
    /// The server is unreachable or refuses.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        match self.fetch(Operation::Delete { name }, MAX_RESPONSE_BYTES).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    /// Sends a body of `bytes` bytes once. `limit` is the timeout for the whole upload.
    async fn upload(&self, operation: Operation<'_>, bytes: u64, body: Body, limit: Duration) -> Result<(), Error> {
        let request = signed(&self.bucket, operation)?.header(CONTENT_LENGTH, bytes).body(body)?;
        collect(&Method::PUT, self.send(request, limit).await?, MAX_RESPONSE_BYTES).await?;
        Ok(())
    }

    /// Sends a request that has no body, with retries, and returns the body of the response.
    async fn fetch(&self, operation: Operation<'_>, max_bytes: usize) -> Result<Vec<u8>, Error> {
        self.retry(|| async {
            let request = signed(&self.bucket, operation)?.body(Body::default())?;
            let method = request.method().clone();
            collect(&method, self.send(request, TIMEOUT).await?, max_bytes).await
        })
        .await
    }

    async fn retry<T, F: Future<Output = Result<T, Error>>>(&self, attempt: impl Fn() -> F) -> Result<T, Error> {
        let mut backoff = RETRY;
        for _ in 0..self.retries {
            match attempt().await {
                Err(error) if error.is_transient() => {}
                outcome => return outcome,
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
        attempt().await
    }

    /// Sends a request and returns the body of a successful response. Redirects are not followed, because the signature
    /// is valid for only one host and path.
    async fn send(&self, request: Request<Body>, limit: Duration) -> Result<Incoming, Error> {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let response = timeout(limit, self.web.send(request)).await.map_err(|_| Error::Timeout(method.clone()))??;
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }
        let body = collect(&method, response.into_body(), MAX_RESPONSE_BYTES).await?;
        let body = redact_signature(&String::from_utf8_lossy(&body), &uri);
        // Only these two fields are kept, because other fields may contain the access key.
        let code = error_field(&body, "Code").to_owned();
        let message = error_field(&body, "Message").to_owned();
        Err(Error::Status { method, status, code, message })
    }
}

async fn next_chunk(method: &Method, body: &mut Incoming) -> Result<Option<Bytes>, Error> {
    let frame = timeout(TIMEOUT, body.frame()).await.map_err(|_| Error::Timeout(method.clone()))?;
    Ok(frame.transpose().map_err(Error::Body)?.and_then(|frame| frame.into_data().ok()))
}

async fn collect(method: &Method, mut body: Incoming, max_bytes: usize) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::with_capacity(body.size_hint().lower().min(max_bytes as u64) as usize);
    while let Some(chunk) = next_chunk(method, &mut body).await? {
        if bytes.len() + chunk.len() > max_bytes {
            return Err(Error::TooLarge(max_bytes));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;
    use crate::request::tests::example;

    /// Makes a call to a server that sends `response`, in which `URL` stands for the URL of the request. Returns the
    /// error in all the forms in which it could be logged, and the request's signature.
    async fn failed_call(response: &str) -> (String, String) {
        daemon::tls::install_provider();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let authority = listener.local_addr().unwrap().to_string();
        let bucket = Bucket { uses_tls: false, authority, path_style: true, ..example() };
        let client = Client::new(&bucket, Roots::default).unwrap();
        let server = async {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            // Read up to the empty line that ends the request's headers.
            while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
            let url = head.split(' ').nth(1).unwrap();
            stream.write_all(response.replace("URL", url).as_bytes()).await.unwrap();
            url.split_once("X-Amz-Signature=").unwrap().1.to_owned()
        };
        let (result, signature) = tokio::join!(client.list("", |_, _| Some(())), server);
        let error = result.unwrap_err();
        (format!("{} {error:?}", daemon::chain(&error)), signature)
    }

    #[tokio::test]
    async fn no_error_reveals_the_signature() {
        // Each row has the server's raw response, and a text that the error must contain.
        for (response, expected) in [
            ("HTTP/1.1 403 No\r\n\r\n<Error><Code>Denied</Code><Message>not URL</Message></Error>", "Denied: not /"),
            ("HTTP/1.1 502 No\r\n\r\n<html>URL</html>", "502"),
            ("HTTP/1.1 307 Elsewhere\r\nLocation: URL\r\n\r\n", "307"),
            // The first of these bodies is not a listing, and the second is shorter than its Content-Length.
            ("HTTP/1.1 200 OK\r\n\r\nURL", "not a whole list"),
            ("HTTP/1.1 200 OK\r\nContent-Length: 9999\r\n\r\nURL", "broke off"),
            // The last two responses are not HTTP, so the error is that of a failed exchange with the server.
            ("URL", "Exchange"),
            ("", "Exchange"),
        ] {
            let (text, signature) = failed_call(response).await;
            assert!(text.contains(expected) && !text.contains(&signature), "{response}: {text}");
        }
    }
}
