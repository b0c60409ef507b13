//! Encodes route changes as UPDATE messages (RFC 4271 section 4.3, RFC 4760).

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use announcer_core::{
    bgp::Routes,
    state::{Family, RouteAttributes},
};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use netgauze_bgp_pkt::{
    BgpMessage,
    community::{Community, LargeCommunity},
    nlri::{Ipv4Unicast, Ipv4UnicastAddress, Ipv6Unicast, Ipv6UnicastAddress},
    path_attribute::{
        As4PathSegment, AsPath, AsPathSegmentType, Communities, LargeCommunities, LocalPreference, MpReach, MpUnreach,
        MultiExitDiscriminator, NextHop, Origin, PathAttribute, PathAttributeValue,
    },
    update::BgpUpdateMessage,
};

use super::open::Negotiated;

/// Maximum number of prefixes per UPDATE, so that it fits in 4,096 bytes with all attributes.
const MAX_PREFIXES: usize = 72;
/// Maximum number of communities per route, as `[standard, large]`. With both at their maximum, the communities take up
/// 2,560 bytes.
const MAX_COMMUNITIES: [usize; 2] = [256, 128];
/// Default value of the `LOCAL_PREF` attribute on iBGP sessions. Most routers use the same default.
const LOCAL_PREFERENCE: u32 = 100;

/// The session parameters needed to build UPDATE messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Context {
    pub(super) negotiated: Negotiated,
    pub(super) local_asn: u32,
    /// The local address of the session.
    pub(super) local: IpAddr,
}

/// The IPv4 and IPv6 next hops that a BGP session advertises with its routes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct NextHops {
    v4: Option<Ipv4Addr>,
    v6: Option<Ipv6Addr>,
}

impl NextHops {
    /// Selects a next hop for each address family.
    ///
    /// The session's local address is the next hop for its own family. For the other family, the next hop is another
    /// address on the same interface.
    fn new(links: &[Vec<IpNet>], local: IpAddr) -> Self {
        let link = links.iter().find(|link| link.iter().any(|net| net.addr() == local));
        // Skip /32 and /128 addresses: they may be loopback addresses, which the peer cannot resolve as on-link.
        let others = link.into_iter().flatten().filter(|net| net.prefix_len() < net.max_prefix_len()).map(IpNet::addr);
        let addresses: Vec<IpAddr> = std::iter::once(local).chain(others).collect();
        let v6 = |is_link_local: bool| {
            addresses.iter().find_map(|ip| match ip {
                IpAddr::V6(ip) if ip.is_unicast_link_local() == is_link_local => Some(*ip),
                _ => None,
            })
        };
        Self {
            v4: addresses.iter().find_map(|ip| if let IpAddr::V4(ip) = ip { Some(*ip) } else { None }),
            v6: v6(false).or_else(|| v6(true)),
        }
    }
}

/// The Adj-RIB-Out: the attributes and next hop of each advertised prefix.
pub(super) type AdjRibOut = BTreeMap<IpNet, (RouteAttributes, IpAddr)>;

/// Returns the desired Adj-RIB-Out. A route is omitted if its address family was not negotiated or has no usable next
/// hop.
pub(super) fn wanted(context: &Context, routes: &Routes) -> AdjRibOut {
    let next_hops = NextHops::new(&routes.links, context.local);
    let v6 = next_hops.v6.map(IpAddr::V6);
    let next_hop = |family| match family {
        _ if !context.negotiated.families.contains(&family) => None,
        Family::V4 => next_hops.v4.map(IpAddr::V4).or_else(|| v6.filter(|_| context.negotiated.extended_next_hop)),
        Family::V6 => v6,
    };
    let hops = [next_hop(Family::V4), next_hop(Family::V6)];
    let routes = routes.prefixes.iter().filter_map(|(prefix, attributes)| {
        Some((*prefix, (attributes.clone(), hops[usize::from(prefix.addr().is_ipv6())]?)))
    });
    routes.collect()
}

/// Returns the UPDATE messages that change the Adj-RIB-Out from `known` to `wanted`.
pub(super) fn messages(context: &Context, known: &AdjRibOut, wanted: &AdjRibOut) -> Vec<BgpMessage> {
    let (gone_v4, gone_v6) = by_family(known.keys().filter(|prefix| !wanted.contains_key(prefix)));
    let withdrawn_v4 = gone_v4.chunks(MAX_PREFIXES).map(|nets| BgpUpdateMessage::new(nets, vec![], vec![]));
    let withdrawn_v6 = gone_v6.chunks(MAX_PREFIXES).map(|nets| {
        let unreachable = MpUnreach::Ipv6Unicast { nlri: nets.into() };
        BgpUpdateMessage::new(vec![], vec![attribute(PathAttributeValue::MpUnreach(unreachable))], vec![])
    });
    let mut groups: BTreeMap<&(RouteAttributes, IpAddr), Vec<&IpNet>> = BTreeMap::new();
    for (prefix, path) in wanted.iter().filter(|(prefix, path)| known.get(prefix) != Some(path)) {
        groups.entry(path).or_default().push(prefix);
    }
    let announced = groups.into_iter().flat_map(|((attributes, next_hop), prefixes)| {
        let (v4, v6) = by_family(prefixes.into_iter());
        let v4: Vec<_> =
            v4.chunks(MAX_PREFIXES).map(|nets| announce_v4(context, attributes, *next_hop, nets)).collect();
        let v6: Vec<_> =
            v6.chunks(MAX_PREFIXES).map(|nets| announce_v6(context, attributes, *next_hop, nets)).collect();
        v4.into_iter().chain(v6)
    });
    withdrawn_v4.chain(withdrawn_v6).chain(announced).map(BgpMessage::Update).collect()
}

/// Builds the End-of-RIB marker for an address family (RFC 4724 section 2).
pub(super) fn end_of_rib(family: Family) -> BgpMessage {
    let unreachable = || attribute(PathAttributeValue::MpUnreach(MpUnreach::Ipv6Unicast { nlri: Box::default() }));
    let attributes = if family == Family::V4 { vec![] } else { vec![unreachable()] };
    BgpMessage::Update(BgpUpdateMessage::new(vec![], attributes, vec![]))
}

fn by_family<'p>(prefixes: impl Iterator<Item = &'p IpNet>) -> (Vec<Ipv4UnicastAddress>, Vec<Ipv6UnicastAddress>) {
    let (mut v4, mut v6) = (Vec::new(), Vec::new());
    // Pools never allocate multicast addresses.
    let unicast_v4 = |net: Ipv4Net| Ipv4Unicast::from_net(net).ok().map(Ipv4UnicastAddress::new_no_path_id);
    let unicast_v6 = |net: Ipv6Net| Ipv6Unicast::from_net(net).ok().map(|net| Ipv6UnicastAddress::new(None, net));
    for prefix in prefixes {
        match prefix {
            IpNet::V4(net) => v4.extend(unicast_v4(*net)),
            IpNet::V6(net) => v6.extend(unicast_v6(*net)),
        }
    }
    (v4, v6)
}

fn announce_v4(
    context: &Context,
    attributes: &RouteAttributes,
    next_hop: IpAddr,
    nets: &[Ipv4UnicastAddress],
) -> BgpUpdateMessage {
    match next_hop {
        IpAddr::V4(ip) => BgpUpdateMessage::new(vec![], common_attributes(context, attributes, Some(ip)), nets),
        IpAddr::V6(_) => {
            let mut all = common_attributes(context, attributes, None);
            let reachable = MpReach::Ipv4Unicast { next_hop, next_hop_local: None, nlri: nets.into() };
            all.push(attribute(PathAttributeValue::MpReach(reachable)));
            BgpUpdateMessage::new(vec![], all, vec![])
        }
    }
}

fn announce_v6(
    context: &Context,
    attributes: &RouteAttributes,
    next_hop: IpAddr,
    nets: &[Ipv6UnicastAddress],
) -> BgpUpdateMessage {
    let mut all = common_attributes(context, attributes, None);
    let next_hop_global = if let IpAddr::V6(ip) = next_hop { ip } else { Ipv6Addr::UNSPECIFIED };
    let reachable = MpReach::Ipv6Unicast { next_hop_global, next_hop_local: None, nlri: nets.into() };
    all.push(attribute(PathAttributeValue::MpReach(reachable)));
    BgpUpdateMessage::new(vec![], all, vec![])
}

/// Builds the path attributes that IPv4 and IPv6 routes have in common. `next_hop` adds a `NEXT_HOP` attribute, and is
/// `None` for routes that carry their next hop in `MP_REACH_NLRI`.
fn common_attributes(
    context: &Context,
    attributes: &RouteAttributes,
    next_hop: Option<Ipv4Addr>,
) -> Vec<PathAttribute> {
    let is_internal = context.negotiated.is_internal;
    let path = if is_internal {
        vec![]
    } else {
        vec![As4PathSegment::new(AsPathSegmentType::AsSequence, vec![context.local_asn])]
    };
    let preference = attributes.local_preference.unwrap_or(LOCAL_PREFERENCE);
    let communities: Vec<_> =
        attributes.communities.iter().take(MAX_COMMUNITIES[0]).map(|value| Community::new(*value)).collect();
    let large = attributes
        .large_communities
        .iter()
        .take(MAX_COMMUNITIES[1])
        .map(|[admin, first, second]| LargeCommunity::new(*admin, *first, *second));
    let large: Vec<_> = large.collect();
    let values = [
        Some(PathAttributeValue::Origin(Origin::IGP)),
        Some(PathAttributeValue::AsPath(AsPath::As4PathSegments(path.into()))),
        next_hop.map(|next_hop| PathAttributeValue::NextHop(NextHop::new(next_hop))),
        attributes.med.map(|med| PathAttributeValue::MultiExitDiscriminator(MultiExitDiscriminator::new(med))),
        is_internal.then(|| PathAttributeValue::LocalPreference(LocalPreference::new(preference))),
        (!communities.is_empty()).then(|| PathAttributeValue::Communities(Communities::new(communities))),
        (!large.is_empty()).then(|| PathAttributeValue::LargeCommunities(LargeCommunities::new(large))),
    ];
    values.into_iter().flatten().map(attribute).collect()
}

/// Builds a path attribute with the flags that its type requires.
fn attribute(value: PathAttributeValue) -> PathAttribute {
    let (optional, transitive) = match &value {
        PathAttributeValue::MpReach(_) | PathAttributeValue::MpUnreach(_) => (true, false),
        PathAttributeValue::MultiExitDiscriminator(_) => (true, false),
        PathAttributeValue::Communities(_) | PathAttributeValue::LargeCommunities(_) => (true, true),
        _ => (false, true),
    };
    let may_be_long = optional && !matches!(value, PathAttributeValue::MultiExitDiscriminator(_));
    PathAttribute::from(optional, transitive, false, may_be_long, value)
        .expect("the flags should match the attribute type")
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use netgauze_bgp_pkt::codec::BgpCodec;
    use proptest::prelude::*;
    use tokio_util::{
        bytes::BytesMut,
        codec::{Decoder, Encoder},
    };

    use super::*;

    fn context(is_internal: bool) -> Context {
        let negotiated = Negotiated {
            has_graceful_restart: false,
            router_id: [192, 0, 2, 254].into(),
            families: [Family::V4, Family::V6].into(),
            is_internal,
            extended_next_hop: false,
            hold_time: Some(Duration::from_secs(9)),
        };
        Context { negotiated, local_asn: 4_200_000_001, local: [192, 0, 2, 1].into() }
    }

    fn routes(prefixes: impl IntoIterator<Item = (IpNet, RouteAttributes)>) -> Routes {
        let link = ["192.0.2.1/24", "fe80::2/64", "2001:db8::2/64"].map(|net| net.parse().unwrap());
        Routes { prefixes: Arc::new(prefixes.into_iter().collect()), links: vec![link.into()], ..Routes::default() }
    }

    /// Encodes and decodes `messages`, and applies them to a simulated peer's table.
    fn receive(known: &mut BTreeMap<IpNet, (Vec<u32>, IpAddr)>, messages: Vec<BgpMessage>) {
        let mut codec = BgpCodec::new(true);
        let mut bytes = BytesMut::new();
        for message in messages {
            let before = bytes.len();
            codec.encode(message, &mut bytes).unwrap();
            assert!(bytes.len() - before <= 4_096);
        }
        while let Some((BgpMessage::Update(update), _)) = codec.decode(&mut bytes).unwrap() {
            let (mut communities, mut v4_hop) = (Vec::new(), None);
            for attribute in update.path_attributes() {
                match attribute.value() {
                    PathAttributeValue::Communities(all) => {
                        communities = all.communities().iter().map(|community| community.value()).collect();
                    }
                    PathAttributeValue::NextHop(hop) => v4_hop = Some(IpAddr::V4(hop.next_hop())),
                    _ => {}
                }
            }
            for net in update.withdraw_routes() {
                known.remove(&net.network().address().into());
            }
            for net in update.nlri() {
                known.insert(net.network().address().into(), (communities.clone(), v4_hop.unwrap()));
            }
            for attribute in update.path_attributes() {
                match attribute.value() {
                    PathAttributeValue::MpReach(MpReach::Ipv6Unicast { next_hop_global, nlri, .. }) => {
                        let nets = nlri.iter().map(|net| net.network().address().into());
                        known.extend(nets.map(|net| (net, (communities.clone(), (*next_hop_global).into()))));
                    }
                    PathAttributeValue::MpUnreach(MpUnreach::Ipv6Unicast { nlri }) => {
                        nlri.iter().for_each(|net| drop(known.remove(&net.network().address().into())));
                    }
                    _ => {}
                }
            }
        }
    }

    fn any_routes() -> impl Strategy<Value = Routes> {
        let prefix = (any::<bool>(), 0..400_u16).prop_map(|(v6, n)| {
            let [high, low] = n.to_be_bytes();
            let ip = if v6 { IpAddr::from([0x2001, 0xDB8, 0, 0, 0, 0, 1, n]) } else { [10, 9, high, low].into() };
            IpNet::from(ip)
        });
        let attributes = prop::collection::btree_set(0..3_u32, 0..3)
            .prop_map(|communities| RouteAttributes { communities, ..RouteAttributes::default() });
        prop::collection::btree_map(prefix, attributes, 0..700).prop_map(routes)
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]
        #[test]
        fn peer_has_exactly_the_desired_routes_after_incremental_updates(steps in prop::collection::vec(any_routes(), 1..4)) {
            let context = context(false);
            let (mut sent, mut received) = (AdjRibOut::new(), BTreeMap::new());
            for routes in steps {
                let wanted = wanted(&context, &routes);
                receive(&mut received, messages(&context, &sent, &wanted));
                let expected = wanted.iter().map(|(prefix, (attributes, next_hop))| {
                    (*prefix, (attributes.communities.iter().copied().collect(), *next_hop))
                });
                prop_assert_eq!(&received, &expected.collect::<BTreeMap<_, (Vec<u32>, _)>>());
                prop_assert!(messages(&context, &wanted, &wanted).is_empty());
                sent = wanted;
            }
        }
    }

    #[test]
    fn next_hop_is_session_interface_address_of_same_family() {
        let both = || {
            routes(["10.9.0.1/32", "2001:db8:1::1/128"].map(|net| (net.parse().unwrap(), RouteAttributes::default())))
        };
        let hops = |context: &Context| {
            wanted(context, &both()).into_values().map(|(_, hop)| hop.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(hops(&context(false)), ["192.0.2.1", "2001:db8::2"]);
        assert_eq!(
            hops(&Context { local: "fe80::2".parse().unwrap(), ..context(false) }),
            ["192.0.2.1", "2001:db8::2"]
        );
        let elsewhere = Context { local: "2001:db8:9::1".parse().unwrap(), ..context(false) };
        assert_eq!(hops(&elsewhere), ["2001:db8:9::1"], "the IPv4 route has no usable next hop");
        let negotiated = Negotiated { extended_next_hop: true, ..elsewhere.negotiated.clone() };
        assert_eq!(hops(&Context { negotiated, ..elsewhere }), ["2001:db8:9::1", "2001:db8:9::1"]);
    }

    #[test]
    fn ebgp_prepends_local_as_and_ibgp_sets_local_pref() {
        let attributes = |is_internal| {
            let known =
                wanted(&context(is_internal), &routes([("10.9.0.1/32".parse().unwrap(), RouteAttributes::default())]));
            let [BgpMessage::Update(update)] = &messages(&context(is_internal), &AdjRibOut::new(), &known)[..] else {
                panic!()
            };
            format!("{:?}", update.path_attributes())
        };
        assert!(attributes(false).contains("4200000001") && !attributes(false).contains("LocalPreference"));
        assert!(
            !attributes(true).contains("4200000001") && attributes(true).contains("LocalPreference { metric: 100 }")
        );
    }

    #[test]
    fn update_with_maximum_communities_fits_in_4096_bytes() {
        let communities = (0..1_000).collect();
        let large_communities = (0..1_000).map(|n| [n, n, n]).collect();
        let attributes =
            RouteAttributes { communities, large_communities, local_preference: None, med: Some(u32::MAX) };
        let prefixes = (0..300_u16).map(|n| IpNet::from(IpAddr::from([0x2001, 0xDB8, 0, 0, 0, 0, 1, n])));
        let known = wanted(&context(false), &routes(prefixes.map(|prefix| (prefix, attributes.clone()))));
        let mut received = BTreeMap::new();
        receive(&mut received, messages(&context(false), &AdjRibOut::new(), &known));
        assert_eq!(received.len(), 300);
    }

    #[test]
    fn builds_end_of_rib_marker_for_each_family() {
        for (family, expected) in [(Family::V4, "Ipv4Unicast"), (Family::V6, "Ipv6Unicast")] {
            let BgpMessage::Update(update) = end_of_rib(family) else { panic!() };
            assert_eq!(format!("{:?}", update.end_of_rib().unwrap()), expected);
        }
    }
}
