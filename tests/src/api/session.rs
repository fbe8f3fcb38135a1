//! An authenticated HTTP/1.1 connection with one request in flight.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http::header::HOST;
use http::{HeaderMap, Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsConnector, rustls};

/// A response with its complete body.
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Reply {
    /// Parses the body as JSON; null if it is invalid.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or(Value::Null)
    }
}

/// Address of a server and the credentials to use.
pub struct Server {
    pub address: SocketAddr,
    pub tls: Arc<rustls::ClientConfig>,
}

impl Server {
    pub async fn open(&self) -> Result<Session> {
        Session::open(self.address, &self.tls).await
    }
}

/// The event stream of a watch.
pub struct Events {
    body: Incoming,
    rest: Vec<u8>,
}

impl Events {
    pub fn of(body: Incoming) -> Self {
        Self { body, rest: Vec::new() }
    }

    pub async fn next(&mut self) -> Result<Value> {
        let mut read = 0;
        loop {
            if let Some(end) = self.rest[read..].iter().position(|byte| *byte == b'\n') {
                return Ok(serde_json::from_slice(&self.rest.drain(..=read + end).collect::<Vec<u8>>())?);
            }
            read = self.rest.len();
            let frame = self.body.frame().await.context("the watch ended")??;
            self.rest.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
        }
    }
}

pub struct Session {
    sender: SendRequest<Full<Bytes>>,
    authority: String,
    requests: usize,
}

/// Opens a TLS connection without sending a request.
pub async fn connect(address: SocketAddr, tls: &Arc<rustls::ClientConfig>) -> Result<TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(address).await.with_context(|| address.to_string())?;
    tcp.set_nodelay(true)?;
    Ok(TlsConnector::from(tls.clone()).connect(ServerName::from(address.ip()), tcp).await?)
}

impl Session {
    pub async fn open(address: SocketAddr, tls: &Arc<rustls::ClientConfig>) -> Result<Self> {
        let (sender, connection) = handshake(TokioIo::new(connect(address, tls).await?)).await?;
        tokio::spawn(connection.with_upgrades());
        Ok(Self { sender, authority: address.to_string(), requests: 0 })
    }

    /// Returns the number of requests sent.
    pub fn requests(&self) -> usize {
        self.requests
    }

    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Sends a request without reading the response body.
    pub async fn send(
        &mut self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Response<Incoming>> {
        let mut request = Request::builder().method(method).uri(path).header(HOST, &self.authority);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.sender.ready().await?;
        self.requests += 1;
        Ok(self.sender.send_request(request.body(Full::new(body))?).await?)
    }

    /// Sends a request and reads the response, whatever its status.
    pub async fn request_with(
        &mut self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Reply> {
        let description = format!("{method} {path}");
        let response = self.send(method, path, headers, body).await.with_context(|| description.clone())?;
        let (head, body) = response.into_parts();
        let body = body.collect().await.context(description)?.to_bytes();
        Ok(Reply { status: head.status.as_u16(), headers: head.headers, body })
    }

    /// Sends a body of the given media type and reads the response.
    pub async fn request(&mut self, method: Method, path: &str, media: &str, body: Bytes) -> Result<Reply> {
        self.request_with(method, path, &[("content-type", media)], body).await
    }

    pub async fn get(&mut self, path: &str) -> Result<Reply> {
        self.request(Method::GET, path, "application/json", Bytes::new()).await
    }

    /// Reads a response without keeping its body.
    pub async fn discard(&mut self, path: &str, headers: &[(&str, &str)]) -> Result<Reply> {
        let (head, mut body) = self.send(Method::GET, path, headers, Bytes::new()).await?.into_parts();
        while body.frame().await.transpose()?.is_some() {}
        Ok(Reply { status: head.status.as_u16(), headers: head.headers, body: Bytes::new() })
    }

    /// Starts a watch, which occupies the connection.
    pub async fn watch(&mut self, path: &str) -> Result<Events> {
        let response = self.send(Method::GET, path, &[], Bytes::new()).await?;
        ensure!(response.status() == 200, "GET {path}: {}", response.status());
        Ok(Events::of(response.into_body()))
    }

    /// Creates an object and expects success.
    pub async fn create(&mut self, path: &str, object: &Value) -> Result<Value> {
        let response = self.request(Method::POST, path, "application/json", object.to_string().into()).await?;
        ensure!(
            response.status == 201,
            "POST {path}: {}: {}",
            response.status,
            String::from_utf8_lossy(&response.body)
        );
        Ok(response.json())
    }
}
