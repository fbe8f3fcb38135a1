//! Web servers and registries that offer an image to a virtual machine until the test ends.

use std::collections::HashMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::images::unpack;

/// The address at which a virtual machine reaches this host's loopback.
pub const HOST: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);

/// Files by the last part of their paths.
type Files = HashMap<String, Vec<u8>>;

/// Serves an image and its manifest, and returns the image's URL.
pub(super) fn files(image: &str) -> Result<String> {
    let read = |ending: &str| Ok((format!("corten.efi{ending}"), fs::read(format!("{image}{ending}"))?));
    Ok(format!("{}/corten.efi", serve(["", ".manifest"].into_iter().map(read).collect::<Result<_>>()?)?))
}

/// Serves an OCI archive under any name with the tag 1, and returns the registry's URL.
pub fn registry(archive: &[u8]) -> Result<String> {
    serve(registry_files(archive)?)
}

/// Returns the files that make a web server such a registry.
pub fn registry_files(archive: &[u8]) -> Result<Files> {
    let named = |(path, bytes): (String, Vec<u8>)| (path.replace("blobs/sha256/", "sha256:"), bytes);
    let mut files: Files = unpack(archive)?.into_iter().map(named).collect();
    let index: Value = serde_json::from_slice(files.get("index.json").context("no index.json")?)?;
    let manifest = index["manifests"][0]["digest"].as_str().and_then(|digest| files.get(digest));
    let manifest = manifest.context("no manifest")?.clone();
    files.insert("1".to_owned(), manifest);
    Ok(files)
}

/// Serves the files that a directory has at the time of each request.
pub fn directory(listener: TcpListener, folder: PathBuf) {
    accept(listener, move |name| fs::read(folder.join(name)).ok());
}

fn serve(files: Files) -> Result<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let url = format!("http://{HOST}:{}", listener.local_addr()?.port());
    accept(listener, move |name| files.get(name).cloned());
    Ok(url)
}

fn accept(listener: TcpListener, files: impl Fn(&str) -> Option<Vec<u8>> + Send + Sync + 'static) {
    std::thread::spawn(move || {
        let files = &files;
        std::thread::scope(|scope| {
            for client in listener.incoming().flatten() {
                scope.spawn(move || drop(answer(&client, files)));
            }
        });
    });
}

fn answer(mut client: &TcpStream, files: impl Fn(&str) -> Option<Vec<u8>>) -> Result<()> {
    let head: Vec<String> =
        BufReader::new(client).lines().map_while(Result::ok).take_while(|l| !l.is_empty()).collect();
    let request = head.first().context("no request")?;
    let path = request.split([' ', '?']).nth(1).context("no path")?;
    let Some(body) = path.rsplit('/').next().and_then(files) else {
        return Ok(client.write_all(b"HTTP/1.1 404 Not Found\r\nConnection: close\r\n\r\n")?);
    };
    let kind = if path.contains("/manifests/") { "vnd.oci.image.manifest.v1+json" } else { "octet-stream" };
    let fields = format!("Connection: close\r\nContent-Type: application/{kind}\r\nContent-Length: {}", body.len());
    client.write_all(format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n").as_bytes())?;
    Ok(client.write_all(if request.starts_with("GET ") { &body } else { &[] })?)
}
