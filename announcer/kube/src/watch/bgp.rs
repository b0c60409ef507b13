//! Watches announcer's and Cilium's BGP resources.

use std::sync::Arc;

use announcer_core::{
    names,
    state::{
        BgpAdvertisement, BgpClusterConfig, BgpPeerConfig,
        event::{Kind, StateEvent, WatchUpdate},
    },
};
use kube::{Client, api::DynamicObject};
use tokio::{sync::mpsc, task::JoinSet};

use super::{
    cilium::{self, OptionalKind},
    convert,
    watcher::Restarts,
};
use crate::crd::{
    bgp::{self, Owner},
    cilium::GROUP,
};

/// Watch parameters for a BGP resource that exists as both an announcer CRD and a Cilium CRD. In each array, index 0 is
/// for announcer and index 1 is for Cilium.
struct BothKinds<V> {
    kinds: [Kind; 2],
    names: [&'static str; 2],
    read: [fn(&DynamicObject) -> Option<V>; 2],
    events: [fn(WatchUpdate<String, V>) -> StateEvent; 2],
}

/// Starts a watch for each BGP resource kind of `owner` (announcer or Cilium). Missing CRDs are tolerated.
pub(super) fn watch(
    tasks: &mut JoinSet<()>,
    owner: Owner,
    client: &Client,
    restarts: &Restarts,
    sender: &mpsc::Sender<StateEvent>,
) {
    let (clusters, peers, advertisements) = kinds(owner);
    tasks.spawn(clusters.watch(client.clone(), Arc::clone(restarts), sender.clone()));
    tasks.spawn(peers.watch(client.clone(), Arc::clone(restarts), sender.clone()));
    tasks.spawn(advertisements.watch(client.clone(), Arc::clone(restarts), sender.clone()));
}

/// Returns the BGP resource kinds of `owner`.
pub(super) fn kinds(
    owner: Owner,
) -> (OptionalKind<BgpClusterConfig>, OptionalKind<BgpPeerConfig>, OptionalKind<BgpAdvertisement>) {
    let clusters = BothKinds {
        kinds: [Kind::BgpClusterConfigs, Kind::CiliumBgpClusterConfigs],
        names: ["BGPClusterConfig", "CiliumBGPClusterConfig"],
        read: [|object| Some(bgp::cluster_config(object)); 2],
        events: [StateEvent::BgpClusterConfigs, StateEvent::CiliumBgpClusterConfigs],
    };
    let peers = BothKinds {
        kinds: [Kind::BgpPeerConfigs, Kind::CiliumBgpPeerConfigs],
        names: ["BGPPeerConfig", "CiliumBGPPeerConfig"],
        read: [
            |object| Some(bgp::peer_config(object, Owner::Announcer)),
            |object| Some(bgp::peer_config(object, Owner::Cilium)),
        ],
        events: [StateEvent::BgpPeerConfigs, StateEvent::CiliumBgpPeerConfigs],
    };
    let advertisements = BothKinds {
        kinds: [Kind::BgpAdvertisements, Kind::CiliumBgpAdvertisements],
        names: ["BGPServiceAdvertisement", "CiliumBGPAdvertisement"],
        read: [
            |object| Some(bgp::advertisement(object, Owner::Announcer)),
            |object| Some(bgp::advertisement(object, Owner::Cilium)),
        ],
        events: [StateEvent::BgpAdvertisements, StateEvent::CiliumBgpAdvertisements],
    };
    (clusters.of(owner), peers.of(owner), advertisements.of(owner))
}

impl<V> BothKinds<V> {
    fn of(self, owner: Owner) -> OptionalKind<V> {
        let (index, group, id): (usize, _, fn(&DynamicObject) -> String) = match owner {
            Owner::Announcer => (0, names::GROUP, convert::name),
            Owner::Cilium => (1, GROUP, cilium::id),
        };
        OptionalKind {
            kind: self.kinds[index],
            group,
            name: self.names[index],
            id,
            read: self.read[index],
            event: self.events[index],
            remedy: None,
        }
    }
}
