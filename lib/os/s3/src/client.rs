//! The calls, with their deadlines and retries.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use daemon::backoff::Backoff;
use daemon::web::{self, Body};
use futures_util::Stream;
use http::header::CONTENT_LENGTH;
use http::{Method, Request, request};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use jiff::Timestamp;
use pki::Roots;
use storage_api::Bucket;
use tokio::time::timeout;

use crate::answer;
use crate::error::Error;
use crate::request::{Payload, list_query, signed};

/// Enough for a page of a thousand keys.
const MAX_ANSWER_BYTES: usize = 2 << 20;
/// For the beginning of an answer, and for each chunk of it.
const TIMEOUT: Duration = Duration::from_secs(30);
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
    /// Trusts the bucket's `ca`, or else the authorities in the file `public_roots`.
    ///
    /// # Errors
    /// The `ca` is invalid.
    pub fn new(bucket: &Bucket, public_roots: &Path) -> Result<Self, Error> {
        let roots = match &bucket.ca {
            Some(ca) => Roots::from_pem(ca.as_bytes())?,
            None if bucket.uses_tls => daemon::tls::roots(public_roots).unwrap_or_default(),
            None => Roots::default(),
        };
        Ok(Client { bucket: bucket.clone(), web: web::Client::new(roots.client()), retries: 0 })
    }

    /// Repeats a request this often after transient errors, with back-off. Streams are never repeated.
    #[must_use]
    pub fn with_retries(self, retries: u32) -> Self {
        Client { retries, ..self }
    }

    /// Returns what `select` makes of the name and size of each object whose name begins with `start`.
    ///
    /// # Errors
    /// The server is unreachable, refuses, or answers with something else than a listing.
    pub async fn list<T>(&self, start: &str, select: impl Fn(&str, u64) -> Option<T>) -> Result<Vec<T>, Error> {
        let mut selected = Vec::new();
        let mut query = list_query(&self.bucket, start, None);
        loop {
            let xml = self.fetch(Method::GET, None, &query, MAX_ANSWER_BYTES).await?;
            let xml = String::from_utf8_lossy(&xml);
            let page = answer::page(&xml).ok_or(Error::NotAList)?;
            for (key, bytes) in page.objects {
                selected.extend(key.strip_prefix(&self.bucket.prefix).and_then(|name| select(name, bytes)));
            }
            let Some(token) = page.next else { return Ok(selected) };
            let next = list_query(&self.bucket, start, Some(token));
            if next == query {
                return Err(Error::NotAList);
            }
            query = next;
        }
    }

    /// Stores an object. Use a name once: rclone deletes the old object when a new upload breaks off.
    ///
    /// # Errors
    /// The server is unreachable or refuses. The object may exist all the same.
    pub async fn put(&self, name: &str, payload: &Payload) -> Result<(), Error> {
        let bytes = payload.bytes.len() as u64;
        let limit = TIMEOUT + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND);
        self.retry(|| {
            let request = self.request(&Method::PUT, Some(name), "", Some(&payload.md5));
            self.upload(request, bytes, web::body(payload.bytes.clone()), limit)
        })
        .await
    }

    /// Stores an object in one request. If `body` breaks off, it is short and the server creates no object.
    ///
    /// # Errors
    /// Those of [`Self::put`] and of `body`.
    pub async fn put_stream(&self, name: &str, bytes: u64, body: Body) -> Result<(), Error> {
        self.upload(self.request(&Method::PUT, Some(name), "", None), bytes, body, STREAM_TIMEOUT).await
    }

    /// Reads a whole object.
    ///
    /// # Errors
    /// The server is unreachable or refuses, or the object is missing or has more than `max_bytes`.
    pub async fn get(&self, name: &str, max_bytes: usize) -> Result<Vec<u8>, Error> {
        self.fetch(Method::GET, Some(name), "", max_bytes).await
    }

    /// Begins to read an object of any size.
    ///
    /// # Errors
    /// The server is unreachable or refuses, or the object is missing.
    pub async fn get_stream(
        &self,
        name: &str,
    ) -> Result<impl Stream<Item = Result<Bytes, Error>> + Send + use<>, Error> {
        let request = self.request(&Method::GET, Some(name), "", None).body(Body::default())?;
        Ok(futures_util::stream::try_unfold(self.send(request, TIMEOUT).await?, |mut body| async move {
            Ok(next_chunk(&Method::GET, &mut body).await?.map(|chunk| (chunk, body)))
        }))
    }

    /// Deletes an object if it exists.
    ///
    /// # Errors
    /// The server is unreachable or refuses.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        match self.fetch(Method::DELETE, Some(name), "", MAX_ANSWER_BYTES).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    fn request(&self, method: &Method, name: Option<&str>, query: &str, md5: Option<&str>) -> request::Builder {
        signed(&self.bucket, method, name, query, md5, Timestamp::now())
    }

    async fn upload(&self, request: request::Builder, bytes: u64, body: Body, limit: Duration) -> Result<(), Error> {
        let answer = self.send(request.header(CONTENT_LENGTH, bytes).body(body)?, limit).await?;
        collect(&Method::PUT, answer, MAX_ANSWER_BYTES).await.map(drop)
    }

    async fn fetch(&self, method: Method, name: Option<&str>, query: &str, max_bytes: usize) -> Result<Vec<u8>, Error> {
        self.retry(|| async {
            let request = self.request(&method, name, query, None).body(Body::default())?;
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

    /// Returns the body of a successful answer. Redirects are not followed: the signature holds for one host and path.
    async fn send(&self, request: Request<Body>, limit: Duration) -> Result<Incoming, Error> {
        let method = request.method().clone();
        let response = timeout(limit, self.web.send(request)).await.map_err(|_| Error::Timeout(method.clone()))??;
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }
        let xml = collect(&method, response.into_body(), MAX_ANSWER_BYTES).await?;
        let xml = String::from_utf8_lossy(&xml);
        // The other elements of an error may repeat the access key.
        let [code, message] = ["Code", "Message"].map(|name| answer::element(&xml, name).unwrap_or("").to_owned());
        Err(Error::Refused { method, status, code, message })
    }
}

async fn next_chunk(method: &Method, body: &mut Incoming) -> Result<Option<Bytes>, Error> {
    let frame = timeout(TIMEOUT, body.frame()).await.map_err(|_| Error::Timeout(method.clone()))?;
    Ok(frame.transpose().map_err(Error::BrokenOff)?.and_then(|frame| frame.into_data().ok()))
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
