use super::plain;

/// Limits the number of UDP entries in a map, which reserves the remaining capacity for TCP.
///
/// The limit is needed because spoofed UDP clients cannot be distinguished from real ones. The datapath counts the
/// entries that it inserts. Whenever the agent scans the map, it counts the UDP entries that remain and updates the
/// limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Quota {
    /// Number of entries inserted by the datapath since the maps were created.
    pub added: u64,
    /// The datapath stops inserting when `added` reaches this value. 0 means no limit yet.
    pub limit: u64,
}

/// Index in [`super::TablesHeader::udp_quotas`] of the UDP quota for the `FLOWS` map.
pub const QUOTA_FLOWS: usize = 0;
/// Index in [`super::TablesHeader::udp_quotas`] of the UDP quota for the `AFFINITY` map.
pub const QUOTA_AFFINITIES: usize = 1;

/// Returns the maximum number of UDP entries in a map of the given `capacity`.
#[must_use]
pub const fn udp_share(capacity: u32) -> u32 {
    capacity - capacity / 4
}

impl Quota {
    #[inline(always)]
    #[must_use]
    pub const fn has_room(&self) -> bool {
        self.limit == 0 || self.added < self.limit
    }

    /// Returns the new limit after a map scan. `self` is the quota at the start of the scan, `entries` is the number of
    /// UDP entries that remain, and `capacity` is the size of the map.
    #[must_use]
    pub const fn next_limit(&self, entries: u64, capacity: u32) -> u64 {
        let limit = self.added + (udp_share(capacity) as u64).saturating_sub(entries);
        if limit == 0 { 1 } else { limit }
    }
}

plain!(Quota = 16);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Each round generates three numbers: the entries that expire, the new clients before the agent's map scan,
        /// and the new clients during the scan.
        #[test]
        fn udp_flood_never_exceeds_udp_share_of_flow_table(
            rounds in prop::collection::vec((0..500_u64, 0..2_000_u32, 0..2_000_u32), 1..20)
        ) {
            let (mut quota, mut entries) = (Quota::default(), 0);
            quota.limit = quota.next_limit(0, 1_000);
            let flood = |quota: &mut Quota, clients| (0..clients).filter(|_| quota.has_room().then(|| quota.added += 1).is_some()).count() as u64;
            for (ended, before, during) in rounds {
                entries += flood(&mut quota, before);
                entries -= ended.min(entries);
                let (at_scan, counted) = (quota, entries);
                entries += flood(&mut quota, during);
                quota.limit = at_scan.next_limit(counted, 1_000);
                prop_assert!(entries <= 750);
                prop_assert_eq!(quota.has_room(), entries < 750);
            }
        }
    }
}
