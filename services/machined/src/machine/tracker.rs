//! The *tracker*, which knows which nodes hold which container images. It runs on every control-plane machine, and
//! keeps only what the connected nodes announce. This module does no I/O.
//!
//! The tracker also gives out *turns* to pull an image, like TCP's slow start: one node pulls first, and each pull that
//! ends lets several more begin. The registry thus sends the image once, and no holder serves the whole cluster.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use machine_api::v1::{ImagePeer, PeerAnnouncement, PeerResolveRequest, PeerResolveResponse};
use rand::seq::IteratorRandom as _;

/// The number of holders that an answer names, which bounds the attempts for one blob.
const MAX_HOLDERS: usize = 5;
/// The number of concurrent pulls of an image that each finished pull allows.
const FAN_OUT: usize = 4;
/// A turn ends if its node has not asked again for this long.
const TURN_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct Tracker {
    nodes: HashMap<String, Node>,
    /// By the name of the image.
    pulls: HashMap<String, Pulls>,
}

#[derive(Debug, Default)]
struct Node {
    /// A node connects twice if the cluster's endpoint leads to this machine.
    connections: usize,
    /// Its blobs are sorted.
    announcement: PeerAnnouncement,
}

#[derive(Debug)]
struct Pulls {
    /// The nodes that have a turn, each with the time at which it last asked.
    active: HashMap<String, Instant>,
    /// Failed pulls count too, or a registry that is down would fail the nodes one after the other.
    finished: usize,
    last_asked: Instant,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ResolveError {
    /// The text does not reveal whether a node has the image.
    #[error("no other node has pulled the image anonymously or with the same credentials")]
    NotFound,
    #[error("the nodes have different images under this name")]
    Ambiguous,
}

impl Tracker {
    pub(crate) fn connect(&mut self, node: &str) {
        self.nodes.entry(node.to_owned()).or_default().connections += 1;
    }

    pub(crate) fn disconnect(&mut self, node: &str) {
        let Some(entry) = self.nodes.get_mut(node) else { return };
        entry.connections -= 1;
        if entry.connections == 0 {
            self.nodes.remove(node);
        }
    }

    pub(crate) fn announce(&mut self, node: &str, mut announcement: PeerAnnouncement) {
        announcement.blobs.sort_unstable();
        if let Some(entry) = self.nodes.get_mut(node) {
            entry.announcement = announcement;
        }
    }

    pub(crate) fn locate(&self, caller: &str, blob: u64) -> Vec<ImagePeer> {
        self.holders(caller, |node| node.blobs.binary_search(&blob).is_ok())
    }

    /// Finds the image of a name in place of its registry. All nodes that have the name must agree on its digest, and
    /// one of them must have pulled it with one of the request's grants.
    pub(crate) fn resolve(
        &self,
        caller: &str,
        request: &PeerResolveRequest,
    ) -> Result<PeerResolveResponse, ResolveError> {
        let PeerResolveRequest { image, grants, architecture } = request;
        let images = Vec::from_iter(self.nodes.values().filter_map(|node| node.announcement.images.get(image)));
        let known: BTreeSet<&String> = images.iter().flat_map(|image| &image.grants).collect();
        let grant = grants.iter().find(|grant| known.contains(grant)).ok_or(ResolveError::NotFound)?;
        let digests: BTreeSet<&String> = images.iter().map(|image| &image.digest).collect();
        let [digest] = Vec::from_iter(digests)[..] else { return Err(ResolveError::Ambiguous) };
        let holders =
            self.holders(caller, |node| node.architecture == *architecture && node.images.contains_key(image));
        Ok(PeerResolveResponse { digest: digest.clone(), grant: grant.clone(), holders })
    }

    /// Picks some of the matching nodes at random, to spread the load.
    fn holders(&self, caller: &str, matches: impl Fn(&PeerAnnouncement) -> bool) -> Vec<ImagePeer> {
        let all = self.nodes.iter().filter(|(name, node)| *name != caller && matches(&node.announcement));
        let chosen = all.sample(&mut rand::rng(), MAX_HOLDERS).into_iter();
        chosen
            .map(|(name, node)| ImagePeer { name: name.clone(), address: node.announcement.address.clone() })
            .collect()
    }

    /// Returns true if the node has a turn to pull the image. It must keep asking for as long as it pulls.
    pub(crate) fn ask_for_turn(&mut self, node: &str, image: &str, now: Instant) -> bool {
        let is_recent = |asked: Instant| now.saturating_duration_since(asked) < TURN_TIMEOUT;
        self.pulls.retain(|_, pulls| is_recent(pulls.last_asked));
        let new = || Pulls { active: HashMap::new(), finished: 0, last_asked: now };
        let pulls = self.pulls.entry(image.to_owned()).or_insert_with(new);
        pulls.last_asked = now;
        pulls.active.retain(|_, asked| is_recent(*asked));
        let is_granted = pulls.active.contains_key(node) || pulls.active.len() < (FAN_OUT * pulls.finished).max(1);
        if is_granted {
            pulls.active.insert(node.to_owned(), now);
        }
        is_granted
    }

    pub(crate) fn finish_turn(&mut self, node: &str, image: &str) {
        if let Some(pulls) = self.pulls.get_mut(image)
            && pulls.active.remove(node).is_some()
        {
            pulls.finished += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use machine_api::v1::PeerImage;

    use super::*;

    /// Connects a node that has the blobs 9 and 1, and the image `web`.
    fn add(tracker: &mut Tracker, node: &str, architecture: &str, digest: &str, grant: &str) {
        let images = [("web".to_owned(), PeerImage { digest: digest.into(), grants: vec![grant.into()] })].into();
        tracker.connect(node);
        let address = String::new();
        tracker
            .announce(node, PeerAnnouncement { address, architecture: architecture.into(), blobs: vec![9, 1], images });
    }

    #[test]
    fn a_blob_is_located_at_a_few_other_nodes_while_they_are_connected() {
        let mut tracker = Tracker::default();
        add(&mut tracker, "a", "amd64", "d", "g");
        tracker.connect("a");
        tracker.disconnect("a");
        assert_eq!([("b", 1), ("b", 2), ("a", 1)].map(|(caller, blob)| tracker.locate(caller, blob).len()), [1, 0, 0]);
        tracker.disconnect("a");
        assert!(tracker.locate("b", 1).is_empty());
        (0..100).for_each(|node| add(&mut tracker, &node.to_string(), "amd64", "d", "g"));
        assert_eq!(tracker.locate("b", 9).len(), MAX_HOLDERS);
    }

    #[test]
    fn a_name_is_resolved_only_with_a_known_grant_and_if_all_nodes_agree() {
        let mut tracker = Tracker::default();
        add(&mut tracker, "a", "amd64", "old", "one");
        add(&mut tracker, "b", "arm64", "old", "two");
        let resolve = |tracker: &Tracker, image: &str, grants: &[&str]| {
            let grants = grants.iter().map(ToString::to_string).collect();
            let request = PeerResolveRequest { image: image.into(), grants, architecture: "amd64".into() };
            let found = tracker.resolve("z", &request)?;
            Ok(format!(
                "{} {} {}",
                found.digest,
                found.grant,
                found.holders.into_iter().map(|p| p.name).collect::<String>()
            ))
        };
        assert_eq!(resolve(&tracker, "web", &["three", "two", "one"]), Ok("old two a".to_owned()));
        assert_eq!(resolve(&tracker, "db", &["one"]), Err(ResolveError::NotFound));
        add(&mut tracker, "c", "amd64", "new", "other");
        assert_eq!(resolve(&tracker, "web", &["one"]), Err(ResolveError::Ambiguous));
        assert_eq!(resolve(&tracker, "web", &["three"]), Err(ResolveError::NotFound));
    }

    #[test]
    fn a_thousand_nodes_pull_in_six_rounds() {
        let (mut tracker, now) = (Tracker::default(), Instant::now());
        let mut waiting: Vec<String> = (0..1000).map(|node| node.to_string()).collect();
        let mut rounds = Vec::new();
        while !waiting.is_empty() {
            let pulling = Vec::from_iter(waiting.extract_if(.., |node| tracker.ask_for_turn(node, "web", now)));
            for node in &pulling {
                tracker.finish_turn(node, "web");
            }
            rounds.push(pulling.len());
        }
        assert_eq!(rounds, [1, 4, 20, 100, 500, 375]);
    }

    #[test]
    fn the_turn_of_a_silent_node_goes_to_one_other() {
        let (mut tracker, start) = (Tracker::default(), Instant::now());
        for (second, node, image, is_granted) in [
            (0, "a", "web", true),
            (0, "b", "web", false),
            (0, "b", "db", true),
            (2, "a", "web", true),
            (4, "b", "web", false),
            (5, "b", "web", true),
            (5, "c", "web", false),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(tracker.ask_for_turn(node, image, now), is_granted, "{node} at {second}");
        }
        assert_eq!(tracker.pulls.len(), 1);
    }
}
