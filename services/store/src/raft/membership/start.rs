//! Start of a member: with an empty data directory it bootstraps a new cluster with others, or joins an existing one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::{Identity, MemberNode, random_id};
use crate::config::{ClusterFlags, ClusterState, Config, Url};
use crate::error::Error;
use crate::raft::transport::Transport;
use crate::raft::wire::pb;
use crate::raft::wire::pb::peer_client::PeerClient;

/// Time for other members to answer whether they know this one.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Time that a joining member waits to be found in the membership, since the addition may not have reached the member
/// that it asks.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The result of [`decide`].
#[derive(Clone, Debug)]
pub struct Start {
    pub identity: Identity,
    /// The initial members, if this is one of them.
    pub initial_members: BTreeMap<u64, MemberNode>,
    /// All members as reported by another one, if this one joins.
    pub discovered: BTreeMap<u64, MemberNode>,
}

fn hash(parts: &[&[u8]]) -> u64 {
    let mut digest = Sha256::new();
    for part in parts {
        digest.update((part.len() as u64).to_be_bytes());
        digest.update(part);
    }
    let bytes = digest.finalize();
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[..8]);
    u64::from_be_bytes(number).max(1)
}

/// Derives cluster and member ids of the initial members from the flags, so that all members get the same ids without
/// communication.
fn initial_members(config: &Config) -> Result<(u64, BTreeMap<u64, MemberNode>), Error> {
    let named = config.cluster.initial_peer_urls().map_err(|e| Error::Layout(e.to_string()))?;
    Ok(with_ids(named, &config.cluster.initial_cluster_token))
}

/// Derives the ids for a cluster that is restored from a snapshot. They depend on the snapshot's digest, so that
/// members of the old cluster and of other restorations are not accepted.
///
/// The flags are invalid or contradict each other.
pub fn restored(
    flags: &ClusterFlags,
    own: (&str, &[Url]),
    salt: &str,
) -> Result<(u64, u64, BTreeMap<u64, MemberNode>), Error> {
    let mut named = flags.initial_peer_urls().map_err(|e| Error::Layout(e.to_string()))?;
    if named.is_empty() {
        named.insert(own.0.to_owned(), own.1.iter().map(Url::to_string).collect());
    }
    let (cluster, initial_members) = with_ids(named, &format!("{}-{salt}", flags.initial_cluster_token));
    let member = initial_members.iter().find(|(_, node)| node.name == own.0).map(|(id, _)| *id);
    let member = member.ok_or_else(|| Error::Layout("--initial-cluster does not name this member".into()))?;
    Ok((cluster, member, initial_members))
}

fn with_ids(named: BTreeMap<String, BTreeSet<String>>, token: &str) -> (u64, BTreeMap<u64, MemberNode>) {
    let token = token.as_bytes();
    let mut members = BTreeMap::new();
    for (name, urls) in named {
        let urls: Vec<String> = urls.into_iter().collect();
        let id = hash(&[b"member", token, urls.join(",").as_bytes()]);
        members.insert(id, MemberNode { name, peer_urls: urls, ..MemberNode::default() });
    }
    let ids: Vec<u8> = members.keys().flat_map(|id| id.to_be_bytes()).collect();
    (hash(&[b"cluster", token, &ids]), members)
}

/// Decides how to start, from the identity in the data directory, the flags, and the answers of other members.
/// `has_entries` tells whether this member has received entries or a snapshot from the cluster.
///
/// An initial member is known to others already; or a joining member is unknown to them, or gets no answer.
pub async fn decide(
    known: Option<Identity>,
    has_entries: bool,
    config: &Config,
    transport: &Transport,
) -> Result<Start, Error> {
    let flags = &config.cluster;
    let several = flags.initial_peer_urls().map_err(|e| Error::Layout(e.to_string()))?.len() > 1;
    let alone = |identity: Identity| Start {
        identity,
        initial_members: BTreeMap::from([(identity.member, MemberNode::of(config, identity.incarnation))]),
        discovered: BTreeMap::new(),
    };
    if let Some(identity) = known {
        if !identity.is_initial_member && !has_entries {
            // It may have been removed before it received anything. To learn that, it has to know other members.
            return Ok(Start {
                discovered: rediscover_members(identity.cluster, config, transport).await?,
                ..alone(identity)
            });
        }
        if !identity.is_initial_member || !several {
            return Ok(alone(identity));
        }
        let (_, initial_members) = initial_members(config)?;
        return Ok(Start { identity, initial_members, discovered: BTreeMap::new() });
    }
    let incarnation = random_id();
    if flags.initial_cluster_state == ClusterState::Existing {
        return join(config, transport, incarnation).await;
    }
    if !several {
        let identity = Identity { cluster: random_id(), member: random_id(), incarnation, is_initial_member: true };
        return Ok(alone(identity));
    }
    let (cluster, initial_members) = initial_members(config)?;
    let own: Vec<String> = config.initial_advertise_peer_urls.iter().map(Url::to_string).collect();
    let me = initial_members.iter().find(|(_, node)| node.name == config.name).map(|(id, _)| *id);
    let member = me.ok_or_else(|| Error::Layout("--initial-cluster does not name this member".into()))?;
    for response in query_peers(config, transport, &own).await {
        let known = response.members.iter().find(|m| m.id == member);
        if response.cluster == cluster && known.is_some_and(|m| m.incarnation != 0) {
            return Err(Error::Layout(format!(
                "member {member:x} has already been bootstrapped: with an empty data directory it can only come back as a new member"
            )));
        }
    }
    let identity = Identity { cluster, member, incarnation, is_initial_member: true };
    Ok(Start { identity, initial_members, discovered: BTreeMap::new() })
}

/// Asks all other members of `--initial-cluster` at once for the membership; returns the answers that arrive in time.
async fn query_peers(config: &Config, transport: &Transport, own: &[String]) -> Vec<pb::DescribeResponse> {
    let others = config.cluster.initial_cluster.iter().filter_map(|pair| pair.split_once('=')).map(|(_, url)| url);
    let calls = others.filter(|url| !own.iter().any(|o| o == url)).map(|url| {
        let mut peer = PeerClient::new(transport.connect(&[url.to_owned()]));
        async move {
            let response = tokio::time::timeout(DISCOVERY_TIMEOUT, peer.describe(pb::DescribeRequest {})).await;
            match response {
                Ok(Ok(response)) => Some(response.into_inner()),
                Ok(Err(error)) => {
                    tracing::info!(url, %error, "a member of --initial-cluster does not answer");
                    None
                }
                Err(_) => {
                    tracing::info!(url, "a member of --initial-cluster does not answer in time");
                    None
                }
            }
        }
    });
    futures_util::future::join_all(calls).await.into_iter().flatten().collect()
}

async fn join(config: &Config, transport: &Transport, incarnation: u64) -> Result<Start, Error> {
    let mut own: Vec<String> = config.initial_advertise_peer_urls.iter().map(Url::to_string).collect();
    own.sort();
    let deadline = Instant::now() + JOIN_TIMEOUT;
    loop {
        let mut started = None;
        let answers = query_peers(config, transport, &own).await;
        for response in &answers {
            let mine = |m: &&pb::Member| {
                let mut urls = m.peer_urls.clone();
                urls.sort();
                urls == own
            };
            match response.members.iter().find(mine) {
                Some(found) if found.incarnation == 0 => {
                    let identity =
                        Identity { cluster: response.cluster, member: found.id, incarnation, is_initial_member: false };
                    return Ok(Start { identity, initial_members: BTreeMap::new(), discovered: discovered(response) });
                }
                Some(found) => started = Some(found.id),
                None => {}
            }
        }
        if let Some(id) = started {
            return Err(Error::Layout(format!(
                "member {id:x} with these peer URLs was started before: remove it from the cluster and add it as a new one"
            )));
        }
        if Instant::now() >= deadline {
            let reason = match answers.is_empty() {
                true => "no other member of --initial-cluster answers",
                false => "unmatched member while checking PeerURLs: add this member to the cluster first",
            };
            return Err(Error::Layout(format!("cannot join: {reason}")));
        }
        tokio::time::sleep(DISCOVERY_TIMEOUT / 4).await;
    }
}

/// Asks the other members of a cluster for its members.
async fn rediscover_members(
    cluster: u64,
    config: &Config,
    transport: &Transport,
) -> Result<BTreeMap<u64, MemberNode>, Error> {
    let own: Vec<String> = config.initial_advertise_peer_urls.iter().map(Url::to_string).collect();
    let deadline = Instant::now() + JOIN_TIMEOUT;
    loop {
        let answers = query_peers(config, transport, &own).await;
        match answers
            .iter()
            .filter(|response| response.cluster == cluster)
            .map(discovered)
            .find(|members| !members.is_empty())
        {
            Some(members) => return Ok(members),
            None if Instant::now() >= deadline => {
                return Err(Error::Layout("cannot join: no other member of --initial-cluster answers".into()));
            }
            None => tokio::time::sleep(DISCOVERY_TIMEOUT / 4).await,
        }
    }
}

fn discovered(response: &pb::DescribeResponse) -> BTreeMap<u64, MemberNode> {
    let node = |m: &pb::Member| MemberNode {
        peer_urls: m.peer_urls.clone(),
        incarnation: m.incarnation,
        ..MemberNode::default()
    };
    response.members.iter().map(|m| (m.id, node(m))).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn config(name: &str, token: &str) -> Config {
        Config::try_parse_from([
            "store",
            "--data-dir=/d",
            &format!("--name={name}"),
            "--initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:2,c=http://127.0.0.1:3",
            &format!("--initial-cluster-token={token}"),
        ])
        .unwrap()
    }

    #[test]
    fn initial_members_derive_identical_ids() {
        let (cluster, members) = initial_members(&config("a", "t")).unwrap();
        assert_eq!(initial_members(&config("b", "t")).unwrap(), (cluster, members.clone()));
        assert_eq!(members.len(), 3);
        let (other, others) = initial_members(&config("a", "u")).unwrap();
        assert!(other != cluster && others.keys().all(|id| !members.contains_key(id)));
    }
}
