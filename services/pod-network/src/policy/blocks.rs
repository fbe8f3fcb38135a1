//! Turns `ipBlock` peers into disjoint address ranges. Pure.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{AddrParseError, IpNet};
use serde::Deserialize;

/// The first and the last address, both of one family.
pub type Range = (IpAddr, IpAddr);

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct IpBlock {
    pub cidr: String,
    except: Vec<String>,
}

impl IpBlock {
    /// Returns the parts of the block that no exception covers.
    pub fn ranges(&self) -> Result<Vec<Range>, AddrParseError> {
        let bounds = |text: &String| text.parse().map(|net: IpNet| (net.network(), net.broadcast()));
        let (first, last) = bounds(&self.cidr)?;
        let holes = self.except.iter().map(bounds).collect::<Result<Vec<Range>, _>>()?;
        let mut ranges = Vec::new();
        let mut start = Some(first);
        for (low, high) in merge(holes).into_iter().filter(|(low, high)| *low <= last && *high >= first) {
            ranges.extend(start.zip(step(low, -1)).filter(|(start, end)| start <= end));
            start = step(high, 1);
        }
        ranges.extend(start.map(|start| (start, last)).filter(|(start, end)| start <= end));
        Ok(ranges)
    }
}

/// Sorts ranges and joins those that overlap or touch.
pub fn merge(mut ranges: Vec<Range>) -> Vec<Range> {
    ranges.sort_unstable();
    ranges.dedup_by(|next, kept| {
        let joins = next.0 <= kept.1 || Some(next.0) == step(kept.1, 1);
        if joins {
            kept.1 = kept.1.max(next.1);
        }
        joins
    });
    ranges
}

/// Adds to an address. Returns `None` beyond the ends of its family.
pub fn step(address: IpAddr, by: i8) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(v4) => Ipv4Addr::from_bits(v4.to_bits().checked_add_signed(by.into())?).into(),
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits().checked_add_signed(by.into())?).into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_are_cut_out_up_to_the_ends_of_a_family() {
        let table: [(&str, &[&str], &str); 7] = [
            ("10.0.0.7/24", &[], "10.0.0.0-10.0.0.255"),
            ("10.0.0.0/24", &["10.0.0.128/25"], "10.0.0.0-10.0.0.127"),
            ("10.0.0.0/24", &["10.0.0.0/25", "10.0.0.128/25"], ""),
            ("10.0.0.0/24", &["10.0.0.9/32", "10.0.0.8/29"], "10.0.0.0-10.0.0.7 10.0.0.16-10.0.0.255"),
            ("10.0.0.0/24", &["9.0.0.0/8", "11.0.0.0/8", "::/0"], "10.0.0.0-10.0.0.255"),
            ("0.0.0.0/0", &["0.0.0.0/8", "255.0.0.0/8"], "1.0.0.0-254.255.255.255"),
            ("::/0", &["::/1", "ffff::/16"], "8000::-fffe:ffff:ffff:ffff:ffff:ffff:ffff:ffff"),
        ];
        for (cidr, except, expected) in table {
            let block = IpBlock { cidr: cidr.into(), except: except.iter().map(|text| (*text).into()).collect() };
            let ranges: Vec<_> = block.ranges().unwrap().iter().map(|(low, high)| format!("{low}-{high}")).collect();
            assert_eq!(ranges.join(" "), expected, "{cidr} without {except:?}");
        }
    }
}
