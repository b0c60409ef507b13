//! Counts how often the plan refers to each endpoint and to each bit of the Bloom filter. Several VIPs can share
//! either, and a pass must know whether it is still needed without visiting the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use announcer_core::{
    forwarding::{Backend, Forwarding, Frontend},
    state::Counted,
};
use announcer_ebpf::abi::{BloomFilter, addr_bit, hash_addr};

use super::endpoints::{EndpointKey, tag};

/// What the VIPs needed when each was last written.
#[derive(Debug, Default)]
pub(super) struct Demand {
    pub(super) vips: BTreeSet<IpAddr>,
    /// The frontends that have endpoints on this node.
    local: BTreeMap<Frontend, Arc<Backend>>,
    /// The wildcard frontends among them.
    wildcards: BTreeSet<Frontend>,
    /// The endpoints of the pods with egress.
    egress: Vec<EndpointKey>,
    endpoints: Counted<EndpointKey>,
    /// The references in `endpoints` that accept no new flows. They are usually few, so this takes less memory than
    /// counting the others.
    unready: Counted<EndpointKey>,
    /// The numbers of the bits in [`BloomFilter::vips`].
    vip_bits: Counted<u32>,
    /// The numbers of the bits in [`BloomFilter::endpoints`].
    endpoint_bits: Counted<u32>,
}

impl Demand {
    /// Replaces the references of `vip` with those in `plan`. Adds the endpoints that lose a reference to `released`.
    pub(super) fn update(&mut self, plan: &Forwarding, vip: IpAddr, released: &mut BTreeSet<EndpointKey>) {
        let is_planned = plan.vips.contains_key(&vip);
        if is_planned && self.vips.insert(vip) {
            self.vip_bits.add(bit_of(vip));
        } else if !is_planned && self.vips.remove(&vip) {
            self.vip_bits.remove(bit_of(vip));
        }
        let new = plan.services.range(Frontend::all_of(vip)).filter(|(_, backend)| !backend.local.is_empty());
        if Vec::from_iter(new.clone()) == Vec::from_iter(self.local.range(Frontend::all_of(vip))) {
            return;
        }
        for (frontend, backend) in self.local.extract_if(Frontend::all_of(vip), |_, _| true) {
            self.wildcards.remove(&frontend);
            self.endpoints.replace(keys(&frontend, &backend, false), Vec::new());
            self.unready.replace(keys(&frontend, &backend, true), Vec::new());
            self.endpoint_bits.replace(bits(&backend), Vec::new());
            released.extend(keys(&frontend, &backend, false));
        }
        for (frontend, backend) in new {
            self.local.insert(*frontend, Arc::clone(backend));
            self.wildcards.extend(frontend.is_wildcard().then_some(*frontend));
            self.endpoints.replace(Vec::new(), keys(frontend, backend, false));
            self.unready.replace(Vec::new(), keys(frontend, backend, true));
            self.endpoint_bits.replace(Vec::new(), bits(backend));
        }
    }

    /// Replaces the endpoints of the pods with egress, and adds the previous ones to `released`.
    pub(super) fn set_egress(&mut self, keys: Vec<EndpointKey>, released: &mut BTreeSet<EndpointKey>) {
        let bits = |keys: &[EndpointKey]| Vec::from_iter(keys.iter().map(|(pod, _)| bit_of(pod.ip())));
        self.endpoint_bits.replace(bits(&self.egress), bits(&keys));
        released.extend(&self.egress);
        self.unready.replace(self.egress.clone(), keys.clone());
        self.endpoints.replace(std::mem::replace(&mut self.egress, keys.clone()), keys);
    }

    /// Returns whether an endpoint accepts new flows, or `None` if nothing refers to it. An endpoint that serves
    /// several ports of a Service accepts them if it does on any port.
    pub(super) fn readiness(&self, key: &EndpointKey) -> Option<bool> {
        let references = self.endpoints.count(key);
        (references > 0).then(|| references > self.unready.count(key))
    }

    /// Returns the frontends that have endpoints on this node.
    pub(super) fn local(&self) -> impl Iterator<Item = (&Frontend, &Backend)> {
        self.local.iter().map(|(frontend, backend)| (frontend, backend.as_ref()))
    }

    /// Returns the wildcard frontends in `plan` that have endpoints on this node.
    pub(super) fn wildcards<'p>(&self, plan: &'p Forwarding) -> Vec<(&'p Frontend, &'p Backend)> {
        let planned = self.wildcards.iter().filter_map(|frontend| plan.services.get_key_value(frontend));
        planned.map(|(frontend, backend)| (frontend, backend.as_ref())).collect()
    }

    /// Returns the Bloom filter, without the peers.
    pub(super) fn filter(&self) -> BloomFilter {
        let mut filter = BloomFilter::default();
        self.vip_bits.iter().for_each(|bit| set_bit(&mut filter.vips, *bit));
        self.endpoint_bits.iter().for_each(|bit| set_bit(&mut filter.endpoints, *bit));
        filter
    }
}

fn keys(frontend: &Frontend, backend: &Backend, only_unready: bool) -> Vec<EndpointKey> {
    let tag = tag(&backend.service, frontend);
    let selected = backend.local.iter().filter(|(_, is_ready)| !only_unready || !**is_ready);
    selected.map(|(address, _)| (*address, tag)).collect()
}

fn bits(backend: &Backend) -> Vec<u32> {
    let node_port = backend.node_port.map(|port| port.to_be().into());
    backend.local.keys().map(|address| bit_of(address.ip())).chain(node_port).collect()
}

fn bit_of(ip: IpAddr) -> u32 {
    addr_bit(hash_addr(ip.into()))
}

pub(super) fn set_bit(bits: &mut [u64], bit: u32) {
    bits[(bit / 64) as usize] |= 1 << (bit % 64);
}
