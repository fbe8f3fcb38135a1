//! ImageLocality: prefers nodes that have the pod's images. Images on few nodes count less, so that the first node to
//! pull an image does not attract all replicas.

use crate::cache::Cache;
use crate::framework::{ClusterEvent, Cycle, MAX_NODE_SCORE, Normalize, Plugin, Score};
use crate::node::NodeInfo;
use crate::pod::Pod;

const MIB: i64 = 1024 * 1024;
/// A node whose images add up to less than this size gets the score 0. Both thresholds are upstream's.
const MIN_THRESHOLD: i64 = 23 * MIB;
/// Size per container above which the score does not rise any more.
const MAX_CONTAINER_THRESHOLD: i64 = 1000 * MIB;

pub struct ImageLocality;

impl Plugin for ImageLocality {
    fn name(&self) -> &'static str {
        "ImageLocality"
    }

    fn score<'a>(&'a self, cycle: &Cycle<'a>, _: &[&'a NodeInfo]) -> Option<Score<'a>> {
        let num_nodes = i64::try_from(cycle.cache.nodes().count()).unwrap_or(i64::MAX);
        // Pairs an image with the number of nodes that have it.
        let with_count = |image: String| {
            let nodes = i64::try_from(cycle.cache.nodes_with_image(&image)).unwrap_or(i64::MAX);
            (image, nodes)
        };
        let images = cycle.pod.spec.images.iter().map(|image| normalized_image_name(image));
        let images: Vec<(String, i64)> = images.map(with_count).collect();
        if images.iter().all(|(_, nodes)| *nodes == 0) {
            return None;
        }
        let max_threshold = MAX_CONTAINER_THRESHOLD * i64::try_from(images.len()).unwrap_or(i64::MAX);
        let score_of = move |info: &NodeInfo| {
            let size_on_node = |(image, nodes): &(String, i64)| {
                info.node.images.get(image.as_str()).map(|size| scaled_size(*size, *nodes, num_nodes))
            };
            let sum: i64 = images.iter().filter_map(size_on_node).sum();
            let clamped = sum.clamp(MIN_THRESHOLD, max_threshold);
            MAX_NODE_SCORE * (clamped - MIN_THRESHOLD) / (max_threshold - MIN_THRESHOLD)
        };
        Some(Score { of: Box::new(score_of), normalize: Normalize::None })
    }

    fn queueing_hint(&self, _: &Pod, _: &ClusterEvent, _: &Cache) -> bool {
        false
    }
}

/// Scales the size of an image by the fraction of nodes that have it.
#[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "sizes of images, far below 2^52")]
fn scaled_size(size: i64, nodes_with_image: i64, num_nodes: i64) -> i64 {
    (size as f64 * (nodes_with_image as f64 / num_nodes.max(1) as f64)) as i64
}

/// Appends the tag `latest` to a name without tag or digest, since nodes report images with a tag.
fn normalized_image_name(image: &str) -> String {
    let after_host = image.rsplit('/').next().unwrap_or(image);
    if after_host.contains(':') || image.contains('@') { image.to_owned() } else { format!("{image}:latest") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_get_a_tag() {
        for (name, expected) in [
            ("a", "a:latest"),
            ("host:5000/a", "host:5000/a:latest"),
            ("host:5000/a:1", "host:5000/a:1"),
            ("a@sha256:0", "a@sha256:0"),
        ] {
            assert_eq!(normalized_image_name(name), expected);
        }
    }
}
