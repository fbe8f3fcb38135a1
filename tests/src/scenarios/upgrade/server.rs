//! Web servers and registries that offer an image to a virtual machine until the test ends.

use std::collections::HashMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::images::unpack;

/// Files by the last part of their paths.
type Files = HashMap<String, Vec<u8>>;

/// Serves an image and its manifest, and returns the image's URL.
pub(super) fn files(image: &str) -> Result<String> {
    let read = |ending: &str| Ok((format!("corten.efi{ending}"), fs::read(format!("{image}{ending}"))?));
    Ok(format!("{}/corten.efi", serve(["", ".manifest"].into_iter().map(read).collect::<Result<_>>()?)?))
}

/// Serves an OCI archive under any name with the tag 1, and returns the registry's URL.
pub(super) fn registry(archive: &[u8]) -> Result<String> {
    let named = |(path, bytes): (String, Vec<u8>)| (path.replace("blobs/sha256/", "sha256:"), bytes);
    let mut files: Files = unpack(archive)?.into_iter().map(named).collect();
    let index: Value = serde_json::from_slice(files.get("index.json").context("no index.json")?)?;
    let manifest = index["manifests"][0]["digest"].as_str().and_then(|digest| files.get(digest));
    let manifest = manifest.context("no manifest")?.clone();
    files.insert("1".to_owned(), manifest);
    serve(files)
}

fn serve(files: Files) -> Result<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let url = format!("http://10.0.2.2:{}", listener.local_addr()?.port());
    std::thread::spawn(move || {
        let files = &files;
        std::thread::scope(|scope| {
            for client in listener.incoming().flatten() {
                scope.spawn(move || drop(answer(&client, files)));
            }
        });
    });
    Ok(url)
}

fn answer(mut client: &TcpStream, files: &Files) -> Result<()> {
    let head: Vec<String> =
        BufReader::new(client).lines().map_while(Result::ok).take_while(|l| !l.is_empty()).collect();
    let request = head.first().context("no request")?;
    let path = request.split([' ', '?']).nth(1).context("no path")?;
    let Some(body) = path.rsplit('/').next().and_then(|name| files.get(name)) else {
        return Ok(client.write_all(b"HTTP/1.1 404 Not Found\r\nConnection: close\r\n\r\n")?);
    };
    let kind = if path.contains("/manifests/") { "vnd.oci.image.manifest.v1+json" } else { "octet-stream" };
    let fields = format!("Connection: close\r\nContent-Type: application/{kind}\r\nContent-Length: {}", body.len());
    client.write_all(format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n").as_bytes())?;
    Ok(client.write_all(if request.starts_with("GET ") { body } else { &[] })?)
}
