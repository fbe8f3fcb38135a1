//! The *tracker*, which knows which nodes hold which container images. It runs on every control-plane machine, and
//! keeps only what the connected nodes announce. This module does no I/O.
//!
//! The tracker also gives out *turns* to pull an image, like TCP's slow start: one node pulls first, and each pull that
//! ends lets several more begin. The registry thus sends the image once, and no holder serves the whole cluster.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use machine_api::v1::{ImagePeer, PeerAnnouncement, PeerImage, PeerResolveRequest, PeerResolveResponse};
use rand::seq::IteratorRandom as _;

/// The number of holders that an answer names, which bounds the attempts for one blob.
const MAX_HOLDERS: usize = 5;
/// The number of concurrent pulls of an image that each finished pull allows.
const FAN_OUT: usize = 4;
/// A turn ends if its node has not asked again for this long.
const TURN_TIMEOUT: Duration = Duration::from_secs(3);
/// One more node may pull after each such interval, so that a node that never finishes cannot hold up the others.
const EXTRA_TURN_INTERVAL: Duration = Duration::from_secs(300);
/// How often the names for which no node asks any more are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

// The limits on what one node can make the tracker keep or search. The excess is ignored, because pods choose the names
// and the credentials, and an error would make their node avoid this tracker.
const MAX_IMAGES: usize = 4096;
const MAX_BLOBS: usize = 1 << 17;
const MAX_TURNS: usize = 64;
/// The number of grants of an image. Short-lived tokens would otherwise exceed the size limit of containerd's labels.
pub(crate) const MAX_GRANTS: usize = 32;
/// The number of grants in a request to resolve a name.
const MAX_REQUEST_GRANTS: usize = 256;
/// The length of an image's name. No registry accepts a longer one.
const MAX_NAME: usize = 512;
/// The length of a digest, a grant or an architecture.
const MAX_WORD: usize = 160;

#[derive(Debug, Default)]
pub(crate) struct Tracker {
    nodes: HashMap<String, Node>,
    /// By the name of the image.
    pulls: HashMap<String, Pulls>,
    /// For each node, the number of entries of `pulls` that it has created.
    created: HashMap<String, usize>,
    last_sweep: Option<Instant>,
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
    /// The node that asked first.
    creator: String,
    /// The nodes that have a turn, each with the time at which it last asked.
    active: HashMap<String, Instant>,
    /// Failed pulls count too, or a registry that is down would fail the nodes one after the other.
    finished: usize,
    first_asked: Instant,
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

/// An announcement that is within the limits, and whose blobs are sorted.
#[derive(Debug)]
pub(crate) struct Announcement(PeerAnnouncement);

impl Announcement {
    /// Drops whatever exceeds the limits. Returns `None` if the address or the architecture is invalid.
    pub(crate) fn new(announcement: PeerAnnouncement) -> Option<Self> {
        let PeerAnnouncement { address, architecture, mut blobs, images } = announcement;
        if address.parse::<IpAddr>().is_err() || architecture.len() > MAX_WORD {
            return None;
        }
        blobs.truncate(MAX_BLOBS);
        blobs.shrink_to_fit();
        blobs.sort_unstable();
        let is_valid = |(name, image): &(String, PeerImage)| {
            let are_words = image.grants.iter().chain([&image.digest]).all(|word| word.len() <= MAX_WORD);
            name.len() <= MAX_NAME && image.grants.len() <= MAX_GRANTS && are_words
        };
        let images = images.into_iter().filter(is_valid).take(MAX_IMAGES).collect();
        Some(Self(PeerAnnouncement { address, architecture, blobs, images }))
    }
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

    pub(crate) fn announce(&mut self, node: &str, Announcement(announcement): Announcement) {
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
        if image.len() > MAX_NAME {
            return Err(ResolveError::NotFound);
        }
        let images = Vec::from_iter(self.nodes.values().filter_map(|node| node.announcement.images.get(image)));
        let known: BTreeSet<&String> = images.iter().flat_map(|image| &image.grants).collect();
        let grant =
            grants.iter().take(MAX_REQUEST_GRANTS).find(|grant| known.contains(grant)).ok_or(ResolveError::NotFound)?;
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
        if self.last_sweep.is_none_or(|last| now.saturating_duration_since(last) >= SWEEP_INTERVAL) {
            self.last_sweep = Some(now);
            for (_, pulls) in self.pulls.extract_if(|_, pulls| !is_recent(pulls.last_asked)) {
                self.created.entry(pulls.creator).and_modify(|count| *count -= 1);
            }
            self.created.retain(|_, count| *count > 0);
        }
        // A pull beyond the limits begins at once, and is not tracked.
        if image.len() > MAX_NAME {
            return true;
        }
        if !self.pulls.contains_key(image) {
            let created = self.created.entry(node.to_owned()).or_default();
            if *created >= MAX_TURNS {
                return true;
            }
            *created += 1;
        }
        let new = || Pulls {
            creator: node.to_owned(),
            active: HashMap::new(),
            finished: 0,
            first_asked: now,
            last_asked: now,
        };
        let pulls = self.pulls.entry(image.to_owned()).or_insert_with(new);
        pulls.last_asked = now;
        pulls.active.retain(|_, asked| is_recent(*asked));
        let extra = now.saturating_duration_since(pulls.first_asked).as_secs() / EXTRA_TURN_INTERVAL.as_secs();
        let turns = (FAN_OUT * pulls.finished).max(1) + extra as usize;
        let is_granted = pulls.active.contains_key(node) || pulls.active.len() < turns;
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
    use super::*;

    /// Connects a node that has the blobs 9 and 1, and the image `web`.
    fn add(tracker: &mut Tracker, node: &str, architecture: &str, digest: &str, grant: &str) {
        let images = [("web".to_owned(), PeerImage { digest: digest.into(), grants: vec![grant.into()] })].into();
        tracker.connect(node);
        let (address, architecture) = ("192.0.2.1".to_owned(), architecture.to_owned());
        let announcement = PeerAnnouncement { address, architecture, blobs: vec![9, 1], images };
        tracker.announce(node, Announcement::new(announcement).unwrap());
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

    #[test]
    fn an_announcement_is_cut_to_the_limits() {
        let kept = |address: &str, count: usize, name: usize, grants: usize, word: usize| {
            let image = PeerImage { digest: "d".into(), grants: vec!["g".repeat(word); grants] };
            let images = (0..count).map(|number| (format!("{number:0name$}"), image.clone())).collect();
            let blobs = vec![0; MAX_BLOBS + 1];
            let announcement = PeerAnnouncement { address: address.into(), images, blobs, ..Default::default() };
            let Announcement(kept) = Announcement::new(announcement)?;
            assert_eq!(kept.blobs.len(), MAX_BLOBS);
            Some(kept.images.len())
        };
        assert_eq!(kept("fd00::1", 1, MAX_NAME, MAX_GRANTS, MAX_WORD), Some(1));
        assert_eq!(kept("example.com", 1, 1, 1, 1), None);
        assert_eq!(kept("192.0.2.1", MAX_IMAGES + 1, 1, 1, 1), Some(MAX_IMAGES));
        assert_eq!(kept("192.0.2.1", 1, MAX_NAME + 1, 1, 1), Some(0));
        assert_eq!(kept("192.0.2.1", 1, 1, MAX_GRANTS + 1, 1), Some(0));
        assert_eq!(kept("192.0.2.1", 1, 1, 1, MAX_WORD + 1), Some(0));
    }

    #[test]
    fn a_node_has_a_limited_number_of_tracked_turns() {
        let (mut tracker, start) = (Tracker::default(), Instant::now());
        assert!((0..2 * MAX_TURNS).all(|image| tracker.ask_for_turn("a", &image.to_string(), start)));
        assert!(tracker.ask_for_turn("b", "web", start));
        assert_eq!(tracker.pulls.len(), MAX_TURNS + 1);
        assert!(tracker.ask_for_turn("a", "db", start + TURN_TIMEOUT));
        assert_eq!((tracker.pulls.len(), tracker.created.len()), (1, 1));
    }

    #[test]
    fn a_slow_pull_lets_one_more_node_begin_every_five_minutes() {
        let (mut tracker, start) = (Tracker::default(), Instant::now());
        for second in 0..700 {
            let now = start + Duration::from_secs(second);
            let pulling = ["a", "b", "c", "d"].into_iter().filter(|node| tracker.ask_for_turn(node, "web", now));
            assert_eq!(pulling.count() as u64, 1 + second / 300, "at {second}");
        }
    }
}
