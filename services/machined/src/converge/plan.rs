//! Decides which files a new configuration changes, and which services must restart to read them. Pure.

use std::collections::BTreeSet;

use node_services::SERVICES;
use pki::CertInfo;

use crate::files::Entry;

/// Replaces only the certificates, with their keys, that name something else than before. Every issued certificate is
/// different, so taking them all would restart every service.
pub(super) fn renew(old: &[Entry], issued: &[Entry]) -> Vec<Entry> {
    let names = |files: &[Entry], path: &str| {
        let info = CertInfo::from_pem(content(files, path)?).ok()?;
        Some((BTreeSet::from_iter(info.dns_names), BTreeSet::from_iter(info.ips)))
    };
    let choose = |new: &Entry| {
        let stem = new.path.strip_suffix(".crt").or_else(|| new.path.strip_suffix(".key"));
        let is_renamed =
            stem.map(|stem| format!("{stem}.crt")).is_some_and(|crt| names(old, &crt) != names(issued, &crt));
        old.iter().find(|entry| entry.path == new.path && !is_renamed).unwrap_or(new).clone()
    };
    issued.iter().map(choose).collect()
}

/// Lists the paths that only `old` has.
pub(super) fn obsolete<'a>(old: &'a [Entry], new: &[Entry]) -> Vec<&'a str> {
    old.iter().map(|entry| entry.path.as_str()).filter(|path| content(new, path).is_none()).collect()
}

/// Lists the services that read a changed file, in start order. A service reads its argument file and, recursively,
/// the files that are named in one that it reads.
pub(super) fn restarts(old: &[Entry], new: &[Entry]) -> Vec<&'static str> {
    let is_affected = |args_file: String| {
        let mut read: Vec<&Entry> = new.iter().filter(|entry| entry.path == args_file).collect();
        let is_named = |read: &[&Entry], entry: &Entry| read.iter().any(|file| file.content.contains(&entry.path));
        while let Some(next) = new.iter().find(|entry| !read.contains(entry) && is_named(&read, entry)) {
            read.push(next);
        }
        read.iter().any(|entry| content(old, &entry.path) != Some(entry.content.as_str()))
    };
    SERVICES.iter().filter(|spec| is_affected(spec.args_file())).map(|spec| spec.name).collect()
}

fn content<'a>(files: &'a [Entry], path: &str) -> Option<&'a str> {
    files.iter().find(|entry| entry.path == path).map(|entry| entry.content.as_str())
}

#[cfg(test)]
mod tests {
    use machine_config::Document;

    use super::*;
    use crate::credentials::{self, Node};
    use crate::tests::{document, keys, node};

    #[test]
    fn only_readers_of_changed_files_restart() {
        let base = Document::read("c", &document().0).unwrap();
        let render = |patch: &str, node: &Node, old: &[Entry]| {
            let config = base.clone().patch("p", patch).unwrap().check().unwrap();
            let mut files = renew(old, &credentials::own_files(&config, keys(&config), node).unwrap());
            files.extend(crate::args::files(&config, node, true));
            files
        };
        let old = render("{}", &node(), &[]);
        let table: &[(&str, &[&str])] = &[
            ("cluster: {name: other}", &[]),
            ("machine: {kubelet: {extraArgs: {v: '2'}}}", &["kubelet"]),
            ("machine: {kubelet: {extraConfig: {maxPods: 50}}}", &["kubelet"]),
            ("machine: {certSANs: [other.example]}", &["kube-apiserver"]),
            ("cluster: {apiServer: {auditPolicy: {rules: []}}}", &["kube-apiserver"]),
            ("cluster: {loadBalancerPools: [{name: a, addresses: [192.0.2.1]}]}", &["metal-controller-manager"]),
        ];
        for (patch, expected) in table {
            assert_eq!(restarts(&old, &render(patch, &node(), &old)), *expected, "{patch}");
        }
        let ip = "192.0.2.7".parse().unwrap();
        let moved = render("{}", &Node { ip, addresses: vec![ip], ..node() }, &old);
        assert_eq!(restarts(&old, &moved), ["store", "kube-apiserver", "kubelet"]);
        let fewer = render("cluster: {apiServer: {admissionControl: null}}", &node(), &old);
        assert_eq!(obsolete(&old, &fewer), ["/etc/kubernetes/admission.yaml"]);
        assert_eq!(restarts(&old, &fewer), ["kube-apiserver"]);
    }
}
