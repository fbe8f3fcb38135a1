//! The table `chains.txt`, and its certificates.

use std::fs;
use std::path::Path;

use anyhow::{Result, bail};

use crate::support::openssl;

pub struct Chain {
    pub name: &'static str,
    /// The certificates to trust, in PEM.
    pub trusted: String,
    /// The certificates that are sent and the leaf's key, in PEM. The file `NAME.pem` has them too.
    pub identity: String,
    is_stricter: bool,
    verdicts: [&'static str; 2],
}

impl Chain {
    pub fn make_all(folder: &Path) -> Result<Vec<Chain>> {
        let rows = include_str!("chains.txt").lines().filter(|line| !line.starts_with('#'));
        rows.map(|row| Self::make(folder, row)).collect()
    }

    fn make(folder: &Path, row: &'static str) -> Result<Chain> {
        let [title, links, client, server] = row.split(" | ").collect::<Vec<_>>()[..] else { bail!("bad row {row}") };
        let name = title.trim_start_matches('!');
        let links = links.replace("$CA", "basicConstraints=critical,CA:TRUE");
        let links = links.replace("$IP", "subjectAltName=IP:127.0.0.1");
        let last = links.matches('>').count();
        let mut trusted = String::new();
        let mut identity = String::new();
        for (depth, words) in links.split('>').enumerate() {
            let issuer = depth.checked_sub(1).map(|above| format!("{name}-{above}"));
            let subject = if depth == last { "/CN=jo" } else { "" };
            let own = format!("{subject} {}", words.replace("absent", "").replace("trusted", ""));
            let certificate = openssl::issue(folder, &format!("{name}-{depth}"), issuer.as_deref(), &own)?;
            if words.contains("absent") {
                continue;
            }
            if depth == 0 || words.contains("trusted") {
                trusted += &certificate;
            }
            if depth > 0 || depth == last {
                identity.insert_str(0, &certificate);
            }
        }
        identity += &fs::read_to_string(folder.join(format!("{name}-{last}.key")))?;
        fs::write(folder.join(format!("{name}.pem")), &identity)?;
        Ok(Chain { name, trusted, identity, is_stricter: name != title, verdicts: [client, server] })
    }

    /// Returns the expected outcomes as a client and as a server.
    pub fn verdicts(&self, is_upstream: bool) -> [&'static str; 2] {
        if self.is_stricter && is_upstream { ["jo", "ok"] } else { self.verdicts }
    }
}
