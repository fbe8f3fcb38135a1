//! Makes requests from the bridge, as a scraper or Grafana would.

use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use daemon::web;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{Method, Request};
use qemu::drivers::namespace::segment;

use crate::context::Context;

const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Client<'a> {
    context: &'a Context,
    /// The cluster's CA in PEM.
    pub ca: String,
    pub token: String,
}

impl<'a> Client<'a> {
    /// Trusts the cluster's CA, and has the token of a service account.
    pub fn new(context: &'a Context, namespace: &str, account: &str) -> Result<Self> {
        let mut ca = String::new();
        context.eventually("the cluster's CA", || {
            let map = context.get("configmap kube-root-ca.crt")?;
            map["data"]["ca.crt"].as_str().context("no ca.crt")?.clone_into(&mut ca);
            Ok(())
        })?;
        let token = context.kubectl(&format!("create token {account} --namespace={namespace}"))?.trim().to_owned();
        Ok(Client { context, ca, token })
    }

    /// Returns the status and the body of the answer. A form is POSTed.
    pub fn send(&self, url: &str, form: Option<&str>) -> Result<(u16, String)> {
        let request = Request::builder().uri(url).header(AUTHORIZATION, format!("Bearer {}", self.token));
        let request = match form {
            Some(_) => request.method(Method::POST).header(CONTENT_TYPE, "application/x-www-form-urlencoded"),
            None => request,
        };
        let request = request.body(Bytes::from(form.unwrap_or_default().to_owned()))?;
        let client = web::Client::new(pki::Roots::from_pem(self.ca.as_bytes())?.client());
        let exchange = || -> Result<_> {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            Ok(runtime.block_on(async { tokio::time::timeout(TIMEOUT, client.fetch(request, 64 << 20)).await })??)
        };
        let response =
            linux::netns::run_in(&segment(&self.context.cluster), exchange)?.with_context(|| url.to_owned())?;
        Ok((response.status().as_u16(), String::from_utf8_lossy(response.body()).into_owned()))
    }

    /// Returns the body of an answer, which must have the status 200.
    pub fn read(&self, url: &str, form: Option<&str>) -> Result<String> {
        let (status, body) = self.send(url, form)?;
        anyhow::ensure!(status == 200, "{url}: {status} {body}");
        Ok(body)
    }
}
