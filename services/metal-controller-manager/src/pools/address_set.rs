//! A set of IP addresses that is stored as runs of consecutive addresses. The allocator uses it to find the first free
//! address of a pool with one lookup, however many addresses are in use.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::steps;

#[derive(Debug, Default)]
pub struct AddressSet {
    /// Maps the first address of each run to its last. Runs never overlap or touch.
    runs: BTreeMap<IpAddr, IpAddr>,
}

impl AddressSet {
    pub fn insert(&mut self, ip: IpAddr) {
        if self.run_containing(ip).is_some() {
            return;
        }
        // Merge `ip` with the run that ends just before it and the run that starts just after it, if they exist.
        let run_before = predecessor(ip).and_then(|previous| self.run_containing(previous));
        let first = run_before.map_or(ip, |(first, _)| first);
        let last = successor(ip).and_then(|next| self.runs.remove(&next)).unwrap_or(ip);
        self.runs.insert(first, last);
    }

    pub fn remove(&mut self, ip: IpAddr) {
        let Some((first, last)) = self.run_containing(ip) else { return };
        self.runs.remove(&first);
        if first < ip
            && let Some(previous) = predecessor(ip)
        {
            self.runs.insert(first, previous);
        }
        if ip < last
            && let Some(next) = successor(ip)
        {
            self.runs.insert(next, last);
        }
    }

    /// Returns the lowest address that is at least `start`, has the same family, and is not in the set.
    pub fn first_absent_from(&self, start: IpAddr) -> Option<IpAddr> {
        // Count the lookup, so that tests can check how much work an allocation takes.
        steps::count();
        match self.run_containing(start) {
            Some((_, last)) => successor(last),
            None => Some(start),
        }
    }

    /// Returns the first and the last address of the run that contains `ip`.
    fn run_containing(&self, ip: IpAddr) -> Option<(IpAddr, IpAddr)> {
        let (&first, &last) = self.runs.range(..=ip).next_back()?;
        (ip <= last).then_some((first, last))
    }
}

/// Returns the next address of the same family, or `None` after the last one.
pub fn successor(ip: IpAddr) -> Option<IpAddr> {
    Some(match ip {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits().checked_add(1)?).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits().checked_add(1)?).into(),
    })
}

fn predecessor(ip: IpAddr) -> Option<IpAddr> {
    Some(match ip {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits().checked_sub(1)?).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits().checked_sub(1)?).into(),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn it_agrees_with_a_plain_set() {
        // Use the highest eight IPv4 addresses, so that the test also covers an address without a successor.
        let ip = |host: u8| IpAddr::from([255, 255, 255, host]);
        let mut random = fuzzing::Random(1);
        let mut set = AddressSet::default();
        let mut model = BTreeSet::new();
        for _ in 0..2000 {
            let host = 248 + random.below(8) as u8;
            if random.below(3) == 0 {
                set.remove(ip(host));
                model.remove(&host);
            } else {
                set.insert(ip(host));
                model.insert(host);
            }
            for start in 247..=255 {
                let expected = (start..=255).find(|host| !model.contains(host)).map(ip);
                assert_eq!(set.first_absent_from(ip(start)), expected, "{model:?} from {start}");
            }
        }
    }
}
