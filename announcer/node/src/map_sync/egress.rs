//! Programs the pods whose outgoing flows have a VIP as their source, and limits their share of the flow table.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use announcer_core::{
    forwarding::{Backend, Frontend, whole_ip::EgressSource},
    state::{Moment, Protocol},
};
use announcer_ebpf::abi::{
    Addr, DEFAULT_FLOWS, EgressPod, MAX_EGRESS_PODS, MAX_NODE_PORTS, Subnet, hash_end, node_port_key,
};

use super::{CapacityError, Error, MapSync, Store, SyncPass, endpoints::egress_key};

/// Outgoing flows may use one in this many entries of the flow table.
const FLOW_TABLE_DIVISOR: i64 = 2;
/// How long a pod stays in the maps after its egress has ended. Meanwhile, another thread removes its masquerade
/// exemption. In the opposite order, packets would leave with the pod's IP.
const REMOVAL_DELAY: Duration = Duration::from_secs(1);

/// The contents of the `EGRESS_PODS` and `NODE_PORTS` maps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EgressMaps {
    pub pods: BTreeMap<Addr, EgressPod>,
    pub node_ports: BTreeMap<u32, u32>,
}

/// The programmed pods, and their use of the flow table at its last scan.
#[derive(Debug)]
pub(super) struct EgressPods {
    /// The contents of the maps, with all budgets set to 0.
    written: EgressMaps,
    /// When each programmed pod whose egress has ended, or has another VIP now, is removed.
    removals: BTreeMap<Addr, Moment>,
    /// Number of flow table entries at the last scan, plus the budget since then, by endpoint index.
    used: BTreeMap<u16, i64>,
    /// Size of the flow table.
    capacity: u32,
}

impl EgressPods {
    pub(super) fn adopt(mut written: EgressMaps) -> Self {
        let used = written.pods.values().map(|pod| (pod.endpoint, pod.budget)).collect();
        written.pods.values_mut().for_each(|pod| pod.budget = 0);
        Self { written, removals: BTreeMap::new(), used, capacity: DEFAULT_FLOWS }
    }

    /// Schedules the removal of the pods that do not match `sources`. Returns those that must stay programmed for now.
    pub(super) fn plan_removals(
        &mut self,
        sources: &BTreeMap<IpAddr, EgressSource<'_>>,
        pass: &mut SyncPass<'_>,
    ) -> BTreeMap<Addr, EgressPod> {
        let (scheduled, mut staying) = (std::mem::take(&mut self.removals), BTreeMap::new());
        for (pod, entry) in &self.written.pods {
            if sources.get(&pod.ip()).is_some_and(|source| source.vip == entry.vip.ip()) {
                continue;
            }
            let at = scheduled.get(pod).copied().unwrap_or(pass.now + REMOVAL_DELAY);
            self.removals.insert(*pod, at);
            if pass.now < at {
                pass.recheck_at(at);
                staying.insert(*pod, *entry);
            }
        }
        staying
    }

    /// Sets each pod's budget from the result of a scan.
    pub(super) fn renew(
        &mut self,
        used: BTreeMap<u16, i64>,
        capacity: u32,
        store: &mut impl Store,
    ) -> Result<(), Error> {
        (self.used, self.capacity) = (used, capacity);
        if self.written.pods.is_empty() { Ok(()) } else { self.write(self.written.clone(), store) }
    }

    /// Writes the maps, with the budgets until the next scan.
    ///
    /// The budgets divide the room that is left, first among the VIPs and then among their pods, so they cannot
    /// overfill the table. A pod also stops when it has as many entries as there is room, divided by its VIP's active
    /// pods. A single pod therefore gets half of the entries at most, and an idle pod reserves none. Switches share a
    /// packet buffer in this way (Choudhury and Hahne, "Dynamic queue length thresholds").
    fn write(&mut self, wanted: EgressMaps, store: &mut impl Store) -> Result<(), Error> {
        let room = i64::from(self.capacity) / FLOW_TABLE_DIVISOR - self.used.values().sum::<i64>();
        let mut maps = wanted.clone();
        let mut by_vip = BTreeMap::<Addr, Vec<&mut EgressPod>>::new();
        for pod in maps.pods.values_mut() {
            by_vip.entry(pod.vip).or_default().push(pod);
        }
        let vips = by_vip.len();
        for pods in by_vip.into_values() {
            // The additional share stays free for a pod that appears later.
            let share = room / (vips * pods.len() + 1) as i64;
            let active =
                pods.iter().filter(|pod| self.used.get(&pod.endpoint).is_some_and(|used| *used > 0)).count().max(1);
            for pod in pods {
                let used = self.used.entry(pod.endpoint).or_default();
                // Each new entry both adds to the pod's use and reduces the room.
                pod.budget = share.min((room / active as i64 - *used) / 2);
                *used += pod.budget;
            }
        }
        store.set_egress(&maps)?;
        self.written = wanted;
        Ok(())
    }
}

impl<S: Store> MapSync<S> {
    /// Returns the IPs of the pods whose outgoing flows the datapath translates, except those that are being removed.
    pub fn egress_pods(&self) -> impl Iterator<Item = IpAddr> {
        self.egress.written.pods.keys().filter(|pod| !self.egress.removals.contains_key(pod)).map(|pod| pod.ip())
    }

    /// Returns the IPs of the pods that are being removed.
    pub fn ending_egress_pods(&self) -> impl Iterator<Item = IpAddr> {
        self.egress.removals.keys().map(|pod| pod.ip())
    }

    /// Programs the pods in `sources` and `staying`, and removes all others. Their endpoints and Services must have been
    /// written.
    pub(super) fn write_egress(
        &mut self,
        sources: &BTreeMap<IpAddr, EgressSource<'_>>,
        staying: BTreeMap<Addr, EgressPod>,
        pass: &mut SyncPass<'_>,
    ) -> Result<(), Error> {
        let mut wanted = EgressMaps { pods: staying, ..EgressMaps::default() };
        // If the map is full, a new pod must not replace one that has egress.
        let mut by_admission = Vec::from_iter(sources);
        by_admission.sort_by_key(|(pod, _)| !self.egress.written.pods.contains_key(&Addr::from(**pod)));
        for (pod, source) in by_admission {
            if wanted.pods.contains_key(&Addr::from(*pod)) {
                continue;
            }
            if wanted.pods.len() < MAX_EGRESS_PODS as usize {
                wanted.pods.extend(self.egress_entry(*pod, source).map(|entry| (Addr::from(*pod), entry)));
                continue;
            }
            pass.refused.insert(CapacityError::Full {
                of: "pod IPs with egress",
                most: MAX_EGRESS_PODS,
                what: format!("egress for some pods of Service {}", source.service),
                remedy: "run fewer such pods on this node",
                service: Some(source.service.clone()),
            });
        }
        // Few nodes have such pods, and the others need not visit their frontends.
        if !sources.is_empty() {
            wanted.node_ports.extend(node_ports(self.demand.local(), sources).take(MAX_NODE_PORTS as usize));
        }
        if wanted != self.egress.written {
            // What the pods have spent since the last scan stays counted. Otherwise, each change would renew the
            // budgets.
            for pod in self.store.egress()?.pods.values() {
                *self.egress.used.entry(pod.endpoint).or_default() -= pod.budget;
            }
            self.egress.write(wanted, &mut self.store)?;
            pass.writes += 1;
        }
        self.egress.removals.retain(|_, at| pass.now < *at);
        Ok(())
    }

    /// Returns `None` if the pod's endpoint or its VIP did not fit in the maps.
    fn egress_entry(&self, pod: IpAddr, source: &EgressSource<'_>) -> Option<EgressPod> {
        let (vip_index, vip) = self.vips.get(&source.vip.into())?;
        let mut entry = EgressPod {
            vip: source.vip.into(),
            endpoint: self.endpoints.index(&egress_key(pod, source.vip))?,
            vip_index: *vip_index as u16,
            link: vip.link as u16,
            ..EgressPod::default()
        };
        for (subnet, net) in entry.other_subnets.iter_mut().zip(&source.settings.other_subnets) {
            *subnet = Subnet { network: net.network().into(), netmask: net.netmask().into() };
        }
        Some(entry)
    }
}

/// Returns the entries of the `NODE_PORTS` map.
fn node_ports<'p>(
    local: impl Iterator<Item = (&'p Frontend, &'p Backend)>,
    sources: &BTreeMap<IpAddr, EgressSource<'_>>,
) -> impl Iterator<Item = (u32, u32)> {
    let udp = local.filter(|(frontend, _)| frontend.protocol == Protocol::Udp);
    udp.filter_map(|(_, backend)| {
        let mut pods = backend.local.keys().filter_map(|pod| Some((sources.get(&pod.ip())?, pod.port())));
        let (source, target) = pods.find(|(source, _)| source.settings.sees_node_port_replies)?;
        let vip = Addr::from(source.vip);
        Some((node_port_key(vip, backend.node_port?.to_be()), hash_end(vip, target.to_be())))
    })
}
