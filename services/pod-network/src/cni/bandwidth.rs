//! Implements the annotations `kubernetes.io/ingress-bandwidth` and `kubernetes.io/egress-bandwidth`, as the CNI
//! project's `bandwidth` plugin does.
//!
//! Both qdiscs are on the node, out of the pod's reach. Only egress can be shaped, so the pod's outgoing traffic is
//! redirected through an ifb interface.

use netlink::{Handle, Link, TokenBucket};

use super::config::Bandwidth;
use super::{Error, code};
use crate::INTERFACE_PREFIX;

pub const IFB_PREFIX: &str = "ifb";

/// Names the ifb interface that belongs to the node's end of a veth pair.
pub fn ifb(host: &str) -> String {
    host.replacen(INTERFACE_PREFIX, IFB_PREFIX, 1)
}

pub async fn limit(node: &Handle, host: &Link, limits: Bandwidth) -> Result<(), Error> {
    if let Some(bucket) = bucket(limits.ingress_rate, limits.ingress_burst, host.mtu) {
        node.limit_rate(host.index, bucket).await?;
    }
    if let Some(bucket) = bucket(limits.egress_rate, limits.egress_burst, host.mtu) {
        let name = ifb(&host.name);
        node.add_ifb(&name, host.mtu).await?;
        let queue = node.link_by_name(&name).await?;
        let queue = queue.ok_or_else(|| Error::new(code::NETWORK, format!("interface {name} not found")))?;
        node.limit_rate(queue.index, bucket).await?;
        node.redirect_ingress(host.index, queue.index).await?;
    }
    Ok(())
}

/// Converts a limit in bits. The burst is at most a tenth of a second: containerd asks for 512 MiB at any rate, which
/// would leave most pods without a limit. It is at least two packets, since the kernel drops what exceeds it.
fn bucket(rate_bits: u64, burst_bits: u64, mtu: u32) -> Option<TokenBucket> {
    let rate = Some(rate_bits.div_ceil(8)).filter(|rate| *rate > 0)?;
    let asked = if burst_bits == 0 { u64::MAX } else { burst_bits / 8 };
    let burst = asked.min(rate / 10).max(2 * u64::from(mtu));
    let bytes = |amount: u64| u32::try_from(amount).unwrap_or(u32::MAX);
    // The queue holds 50 ms of traffic, but at most 16 MiB.
    let waiting = (rate / 20).min(16 << 20).max(8 * u64::from(mtu));
    Some(TokenBucket { rate, burst: bytes(burst), limit: bytes(waiting) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bursts_and_queues_follow_the_rate_within_bounds() {
        let containerd = u64::from(u32::MAX);
        for (rate, burst, expected) in [
            (0, containerd, None),
            (8_000_000, containerd, Some((1_000_000, 100_000, 50_000))),
            (8_000_000, 0, Some((1_000_000, 100_000, 50_000))),
            (8_000_000, 80_000, Some((1_000_000, 10_000, 50_000))),
            (1_000, containerd, Some((125, 3_000, 12_000))),
            (8_000_000_000_000, 0, Some((1_000_000_000_000, u32::MAX, 16 << 20))),
        ] {
            let found = bucket(rate, burst, 1500).map(|bucket| (bucket.rate, bucket.burst, bucket.limit));
            assert_eq!(found, expected, "{rate} bit/s");
        }
    }
}
