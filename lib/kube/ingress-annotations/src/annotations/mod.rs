//! The annotations of one Ingress, parsed. Names and defaults are those of ingress-nginx's package `annotations`.

pub mod access;
pub mod balancing;
pub mod cors;
mod reader;
pub mod routing;
pub mod transport;

use std::collections::BTreeSet;

use serde_json::Value;

use self::access::{Access, Limits};
use self::balancing::{Affinity, Canary};
use self::cors::Cors;
use self::reader::Reader;
use self::routing::Routing;
use self::transport::Transport;
use crate::Finding;
use crate::pattern::Patterns;
use crate::template::Template;

#[derive(Debug)]
pub struct Annotations {
    /// True if the Ingress has the class `nginx`, so that ingress-nginx's defaults apply.
    pub has_nginx_class: bool,
    /// True if the Ingress has neither a supported annotation nor the class `nginx`.
    pub is_plain: bool,
    pub access: Access,
    pub limits: Option<Limits>,
    pub routing: Routing,
    pub cors: Option<Cors>,
    pub canary: Option<Canary>,
    pub affinity: Option<Affinity>,
    pub upstream_hash_by: Option<Template>,
    pub transport: Transport,
    /// The name of a ConfigMap with headers for responses.
    pub custom_headers: Option<String>,
    /// The key of an unsupported annotation that ingress-nginx would apply to the whole host. Because it may restrict
    /// access, the host's other Ingresses fail closed too (they answer with status 500).
    pub(crate) closes_host: Option<String>,
}

impl Annotations {
    /// Parses the annotations of an Ingress, and returns them with the problems found.
    pub(crate) fn read(
        ingress: &Value,
        has_nginx_class: bool,
        patterns: &Patterns,
    ) -> (Annotations, BTreeSet<Finding>) {
        let mut reader = Reader::new(ingress, patterns);
        let annotations = Annotations {
            has_nginx_class,
            is_plain: !has_nginx_class && reader.is_empty(),
            access: Access::read(&mut reader),
            limits: Limits::read(&mut reader),
            routing: Routing::read(&mut reader, has_nginx_class),
            cors: Cors::read(&mut reader),
            canary: Canary::read(&mut reader),
            affinity: Affinity::read(&mut reader),
            upstream_hash_by: reader.template("upstream-hash-by"),
            transport: Transport::read(&mut reader, has_nginx_class),
            custom_headers: reader.reference("custom-headers"),
            closes_host: reader.closes_host.take(),
        };
        (annotations, reader.finish())
    }
}
