//! Notices another allocator that takes announcer's Services for its own: each then overwrites what the other has written.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use super::{Moment, ObjectName, Service};
use crate::names;

/// How long an overwrite is remembered.
const REMEMBERED: Duration = Duration::from_secs(300);
/// Most Services whose overwrites are counted.
const MOST: usize = 1_000;

/// For each Service, how often somebody else has replaced its addresses, and when last.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Overwrites(BTreeMap<ObjectName, (u32, Moment)>);

impl Overwrites {
    /// Looks at a change of a Service.
    pub(super) fn see(&mut self, name: &ObjectName, (old, new): (&Service, &Service), now: Moment) {
        let is_overwritten = |service: &Service| service.ingress.iter().any(|one| is_foreign(service, one.ip));
        if is_overwritten(new) && !is_overwritten(old) {
            self.0.retain(|_, (_, last)| now.since(*last) < REMEMBERED);
            if self.0.len() < MOST || self.0.contains_key(name) {
                let (times, last) = self.0.entry(name.clone()).or_default();
                (*times, *last) = (times.saturating_add(1), now);
            }
        }
    }

    /// The warning for the first Service that was overwritten again after announcer had put it right. Once may be somebody's edit.
    #[must_use]
    pub fn problem(&self, now: Moment) -> Option<String> {
        let mut contested = self.0.iter().filter(|(_, (times, last))| *times > 1 && now.since(*last) < REMEMBERED);
        contested.next().map(|(name, _)| contested_service(name))
    }
}

/// Whether somebody else has written an address into the status of a Service that announcer has satisfied. announcer writes addresses along with a
/// condition that names them.
#[must_use]
pub fn is_foreign(service: &Service, address: IpAddr) -> bool {
    let satisfied = service.conditions.iter().find(|one| one.kind == names::CONDITION_IPAM && one.status);
    service.ingress.iter().any(|one| one.ip == address)
        && satisfied.is_some_and(|one| one.message.split([' ', ',']).all(|word| word.parse() != Ok(address)))
}

/// The warning about a Service. `announcer explain` finds it in the nodes' reports by these words.
#[must_use]
pub fn contested_service(name: &ObjectName) -> String {
    format!(
        "another load balancer and announcer overwrite the address of {name} in turn: switch the other one off (k3s' ServiceLB, MetalLB, \
         kube-vip, Cilium's LB IPAM), or have it serve only a loadBalancerClass of its own"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Condition, Ingress};

    /// `assigned`: by announcer's condition.
    fn showing(address: &str, assigned: &str) -> Service {
        let condition = Condition {
            kind: names::CONDITION_IPAM.to_owned(),
            status: true,
            reason: String::new(),
            message: format!("{assigned} assigned"),
            observed_generation: None,
            last_transition: None,
        };
        let ingress = vec![Ingress { ip: address.parse().unwrap(), ip_mode: None }];
        Service { load_balancer: true, ingress, conditions: vec![condition], ..Service::default() }
    }

    #[test]
    fn only_the_second_overwrite_by_somebody_else_is_told_and_only_for_a_while() {
        let name = ObjectName { namespace: "shop".into(), name: "web".into() };
        let (ours, theirs) = (showing("10.0.0.1", "10.0.0.1"), showing("10.0.0.9", "10.0.0.1"));
        let moved = showing("10.0.0.2", "10.0.0.2");
        let told = |versions: &[&Service], seconds| {
            let mut overwrites = Overwrites::default();
            versions.windows(2).for_each(|two| overwrites.see(&name, (two[0], two[1]), Moment::default()));
            overwrites.problem(Moment(Duration::from_secs(seconds))).is_some()
        };
        assert!(!told(&[&ours, &moved, &ours, &moved], 0));
        assert!(!told(&[&ours, &theirs, &ours], 0));
        assert!(told(&[&ours, &theirs, &ours, &theirs], 299));
        assert!(!told(&[&ours, &theirs, &ours, &theirs], 300));
    }
}
