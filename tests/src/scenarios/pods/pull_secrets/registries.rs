//! Debian's docker-registry behind passwords from htpasswd or behind a token service. It listens on the cluster's
//! bridge, or on this host's loopback for a machine in QEMU.

use std::fs;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Result;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use image::Tool;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use pki::{Ca, IssueRequest, Usage};
use qemu::DriverName;
use qemu::drivers::namespace::{self, BRIDGE_ADDRESS};
use qemu::kubectl::output;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;

use crate::context::Context;
use crate::scenarios::boot::upgrade::server::HOST;

pub const HOSTS: [&str; 5] = ["private.test", "machine.test", "stale.test", "file.test", "registry-1.docker.io"];
/// The ports of the registry with passwords, of the one with tokens, and of its token service.
const BASIC: u16 = 443;
const BEARER: u16 = 5000;
const TOKENS: u16 = 5001;

/// The running servers, which have the test image as `team/web` for `user` with the password `right`.
pub struct Registries {
    pub ca: Ca,
    /// The address at which the nodes reach them.
    pub address: Ipv4Addr,
    /// The file that `skopeo login` has written for `private.test`.
    pub login: String,
    servers: Vec<Child>,
    runtime: Runtime,
}

impl Registries {
    pub fn start(context: &Context) -> Result<Registries> {
        image::ensure_tools(&[Tool::new("skopeo", "skopeo"), Tool::new("htpasswd", "apache2-utils")])?;
        let program = crate::support::packages::debian("docker-registry")?.join("usr/bin/docker-registry");
        let is_qemu = context.cluster.driver == DriverName::Qemu;
        let mut all = Registries {
            ca: Ca::generate("registries")?,
            address: if is_qemu { HOST } else { BRIDGE_ADDRESS },
            login: String::new(),
            servers: Vec::new(),
            runtime: Runtime::new()?,
        };
        let mut start = |local| all.serve(context, &program, local).and_then(|()| all.push(context, local));
        if is_qemu {
            start(Ipv4Addr::LOCALHOST)?;
        } else {
            linux::netns::run_in(&namespace::segment(&context.cluster), || start(BRIDGE_ADDRESS))??;
        }
        Ok(all)
    }

    fn serve(&mut self, context: &Context, program: &Path, local: Ipv4Addr) -> Result<()> {
        let folder = &context.cluster.folder;
        let file = |name: &str, text: &str| -> Result<PathBuf> {
            fs::write(folder.join(name), text)?;
            Ok(folder.join(name))
        };
        let own = self.ca.issue(IssueRequest {
            common_name: "registry".into(),
            dns_names: HOSTS.map(str::to_owned).into(),
            usage: Usage::Server,
            valid_for_days: 1,
            ..IssueRequest::default()
        })?;
        let (certificate, key) = (file("registry.crt", &own.cert_pem)?, file("registry.key", &own.key_pem)?);
        let tls = json!({"certificate": certificate, "key": key});
        let users = output(Command::new("htpasswd").args(["-nbB", "user", "right"]))?;
        let basic = json!({"htpasswd": {"realm": "test", "path": file("htpasswd", &users)?}});
        let bearer = json!({"token": {
            "realm": format!("https://{}:{TOKENS}/", HOSTS[0]), "service": "registry", "issuer": "test",
            "rootcertbundle": file("registry-ca.crt", self.ca.cert_pem())?,
        }});
        let token = token(&own.cert_pem, &own.key_pem)?;
        // containerd 2.3 refuses a token service without TLS for a registry with it.
        let token_tls = {
            let _runtime = self.runtime.enter();
            daemon::tls::server_config(&certificate, &key, None, daemon::tls::ClientAuth::None, &[])?
        };
        self.runtime.spawn(serve_tokens(TcpListener::bind((local, TOKENS))?, token_tls.into(), token));
        for (port, auth) in [(BASIC, basic), (BEARER, bearer)] {
            let config = json!({
                "version": "0.1", "auth": auth, "http": {"addr": format!("{local}:{port}"), "tls": tls},
                "storage": {"filesystem": {"rootdirectory": folder.join("registry")}},
            });
            let config = file(&format!("registry-{port}.json"), &config.to_string())?;
            let mut command = Command::new(program);
            self.servers.push(command.arg("serve").arg(config).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
            context.eventually("the registry", || Ok(TcpStream::connect((local, port)).map(drop)?))?;
        }
        Ok(())
    }

    fn push(&mut self, context: &Context, local: Ipv4Addr) -> Result<()> {
        let file = context.cluster.folder.join("auth.json");
        let skopeo = |args: &[&str]| {
            output(Command::new("skopeo").env("REGISTRY_AUTH_FILE", &file).env("NO_PROXY", "*").args(args))
        };
        let host = local.to_string();
        skopeo(&["login", "--tls-verify=false", "--username=user", "--password=right", &host])?;
        let archive = format!("oci-archive:{}", context.artifacts.image.test_web.display());
        skopeo(&[
            "--insecure-policy",
            "copy",
            "--dest-tls-verify=false",
            &archive,
            &format!("docker://{host}/team/web"),
        ])?;
        // Only the node resolves the registries' names.
        self.login = fs::read_to_string(&file)?.replace(&host, HOSTS[0]);
        Ok(())
    }
}

impl Drop for Registries {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

/// Returns the token service's answer, which grants the pull.
fn token(certificate: &str, key: &str) -> Result<Value> {
    let mut header = Header::new(Algorithm::ES256);
    header.x5c = Some(vec![certificate.lines().filter(|line| !line.starts_with('-')).collect()]);
    let access = json!({"type": "repository", "name": "team/web", "actions": ["pull"]});
    let claims = json!({"iss": "test", "aud": "registry", "exp": pki::now() + 3600, "access": [access]});
    Ok(json!({"access_token": jsonwebtoken::encode(&header, &claims, &EncodingKey::from_ec_pem(key.as_bytes())?)?}))
}

/// Answers OAuth requests with the right password or refresh token.
async fn serve_tokens(listener: TcpListener, tls: TlsAcceptor, token: Value) -> Result<()> {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    loop {
        let token = Bytes::from(token.to_string());
        let service = service_fn(move |request| grant(request, token.clone()));
        let handshake = tls.accept(listener.accept().await?.0);
        tokio::spawn(async move {
            let stream = TokioIo::new(handshake.await?);
            anyhow::Ok(hyper::server::conn::http1::Builder::new().serve_connection(stream, service).await?)
        });
    }
}

async fn grant(request: Request<Incoming>, token: Bytes) -> Result<Response<Full<Bytes>>> {
    let form = request.into_body().collect().await?.to_bytes();
    let is_right =
        str::from_utf8(&form)?.split('&').any(|field| matches!(field, "password=right" | "refresh_token=right"));
    Ok(if is_right { Response::new(token.into()) } else { Response::builder().status(401).body(Full::default())? })
}
