//! A Service's source ranges for one IP family, in the form that admission counts and that the kernel stores.

use std::{cmp::Ordering, sync::Arc};

use ipnet::IpNet;
use sha2::{Digest, Sha256};

/// An immutable, sorted list of prefixes that do not overlap.
///
/// Thousands of ports can share a list of thousands of prefixes, so cloning and comparing take constant time. Lists are
/// compared by their SHA-256 digest, with which a tenant cannot construct a list that equals another tenant's.
#[derive(Debug, Clone)]
pub struct PrefixList(Arc<Digested>);

#[derive(Debug)]
struct Digested {
    digest: [u8; 32],
    prefixes: Box<[IpNet]>,
}

impl FromIterator<IpNet> for PrefixList {
    /// Clears the host bits, and omits each prefix that another one contains.
    fn from_iter<I: IntoIterator<Item = IpNet>>(prefixes: I) -> Self {
        let mut prefixes: Vec<IpNet> = prefixes.into_iter().map(|prefix| prefix.trunc()).collect();
        // Prefixes sort by address, then by length, so those within a prefix directly follow it.
        prefixes.sort_unstable();
        prefixes.dedup_by(|next, kept| kept.contains(&*next));
        let mut hash = Sha256::new();
        for prefix in &prefixes {
            hash.update([prefix.max_prefix_len(), prefix.prefix_len()]);
            match prefix {
                IpNet::V4(prefix) => hash.update(prefix.addr().octets()),
                IpNet::V6(prefix) => hash.update(prefix.addr().octets()),
            }
        }
        Self(Arc::new(Digested { digest: hash.finalize().into(), prefixes: prefixes.into() }))
    }
}

impl std::ops::Deref for PrefixList {
    type Target = [IpNet];

    fn deref(&self) -> &[IpNet] {
        &self.0.prefixes
    }
}

impl Ord for PrefixList {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.digest.cmp(&other.0.digest)
    }
}

impl PartialOrd for PrefixList {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for PrefixList {
    fn eq(&self, other: &Self) -> bool {
        self.0.digest == other.0.digest
    }
}

impl Eq for PrefixList {}

impl PrefixList {
    /// Whether a single prefix of the list contains `net`.
    fn covers(&self, net: &IpNet) -> bool {
        self.last_within_or_before(net).is_some_and(|prefix| prefix.contains(net))
    }

    /// Whether any address of `net` is in the list.
    fn overlaps(&self, net: &IpNet) -> bool {
        self.last_within_or_before(net).is_some_and(|prefix| prefix.broadcast() >= net.network())
    }

    fn last_within_or_before(&self, net: &IpNet) -> Option<&IpNet> {
        self[..self.partition_point(|prefix| prefix.addr() <= net.broadcast())].last()
    }
}

/// An allow list or a deny list of clients.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceFilter {
    pub is_deny_list: bool,
    pub prefixes: PrefixList,
}

impl SourceFilter {
    /// Returns the filter that admits only the clients in `prefixes`.
    #[must_use]
    pub fn allow(prefixes: impl IntoIterator<Item = IpNet>) -> Self {
        Self { is_deny_list: false, prefixes: prefixes.into_iter().collect() }
    }

    /// Returns the filter that admits all clients except those in `prefixes`.
    #[must_use]
    pub fn deny(prefixes: impl IntoIterator<Item = IpNet>) -> Self {
        Self { is_deny_list: true, prefixes: prefixes.into_iter().collect() }
    }

    /// Whether every client in `net` is admitted. Returns false if only several allowed prefixes together contain `net`.
    #[must_use]
    pub fn admits(&self, net: &IpNet) -> bool {
        if self.is_deny_list { !self.prefixes.overlaps(net) } else { self.prefixes.covers(net) }
    }

    /// Whether `other` admits every client that this filter admits. Returns false if comparing single prefixes does not
    /// prove that.
    #[must_use]
    pub fn is_subset(&self, other: &Self) -> bool {
        if self == other {
            true
        } else if self.is_deny_list {
            other.is_deny_list && other.prefixes.iter().all(|denied| self.prefixes.covers(denied))
        } else {
            self.prefixes.iter().all(|allowed| other.admits(allowed))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn net(host: u8, length: u8) -> IpNet {
        IpNet::new([10, 0, 0, host].into(), length).unwrap()
    }

    fn filters() -> impl Strategy<Value = SourceFilter> {
        let prefixes = prop::collection::vec((0..16_u8, 28..=32_u8).prop_map(|(host, length)| net(host, length)), 0..4);
        (any::<bool>(), prefixes)
            .prop_map(|(is_deny_list, all)| SourceFilter { is_deny_list, ..SourceFilter::allow(all) })
    }

    proptest! {
        #[test]
        fn subset_admits_no_additional_client(one in filters(), other in filters()) {
            let admits_more = (0..=16).map(|host| net(host, 32)).any(|host| one.admits(&host) && !other.admits(&host));
            prop_assert!(!(admits_more && one.is_subset(&other)));
        }
    }
}
