//! Rules for sharing an IP address between Services.
//!
//! Services can share an address if they have the same sharing key and no port in common. Services in different
//! namespaces must each allow the other's namespace. Traffic policies do not matter: even with `externalTrafficPolicy:
//! Local`, announcer forwards from any node to any pod and preserves the client's source IP. If kube-proxy or Cilium
//! forwards such a Service instead, the election looks for a leader that can serve all Services on the address.

use crate::state::{ObjectName, Protocol, Sharing};

/// Maximum number of Services that can share an address, limited by the size of a Lease.
pub(super) const MAX_SERVICES: usize = 500;

/// Why two Services cannot share an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SharingConflict {
    /// One Service has no sharing key, or the keys differ.
    NotShared,
    /// announcer does not serve the other Service, so it cannot forward that Service's ports.
    NotServed,
    /// The named Service does not allow Services in the other Service's namespace to share its address.
    Namespace(ObjectName),
    /// Both Services use this port and protocol.
    Port(u16, Protocol),
    /// The address is already shared by [`MAX_SERVICES`] Services.
    TooMany,
}

/// Returns why two Services cannot share an address, or `None` if they can.
pub(super) fn sharing_conflict(
    one: (&ObjectName, Option<&Sharing>),
    other: (&ObjectName, Option<&Sharing>),
) -> Option<SharingConflict> {
    let ((name, Some(own)), (others_name, Some(others))) = (one, other) else {
        return Some(SharingConflict::NotShared);
    };
    if own.key != others.key {
        return Some(SharingConflict::NotShared);
    }
    if name.namespace != others_name.namespace {
        for (this, sharing, that) in [(name, own, others_name), (others_name, others, name)] {
            if !sharing.consents_to(&that.namespace) {
                return Some(SharingConflict::Namespace(this.clone()));
            }
        }
    }
    own.ports.intersection(&others.ports).next().map(|(protocol, port)| SharingConflict::Port(*port, *protocol))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{
        names,
        state::{Service, ServicePort},
    };

    fn service(annotations: &[(&str, &str)], ports: &[(Protocol, u16)]) -> Service {
        let port = |(protocol, port): &(Protocol, u16)| ServicePort {
            name: String::new(),
            protocol: *protocol,
            port: *port,
            node_port: None,
        };
        Service {
            annotations: annotations.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect(),
            ports: ports.iter().map(port).collect(),
            ..Service::default()
        }
    }

    fn between(one: (&str, &Service), other: (&str, &Service)) -> Option<SharingConflict> {
        let name = |namespace: &str| ObjectName { namespace: namespace.to_owned(), name: "web".to_owned() };
        let (names, sharing) = ([name(one.0), name(other.0)], [Sharing::of(one.1), Sharing::of(other.1)]);
        sharing_conflict((&names[0], sharing[0].as_ref()), (&names[1], sharing[1].as_ref()))
    }

    const HTTP: &[(Protocol, u16)] = &[(Protocol::Tcp, 80)];
    const OTHERS: &[(Protocol, u16)] = &[(Protocol::Udp, 80), (Protocol::Tcp, 443)];

    #[test]
    fn same_sharing_key_matches_across_announcer_cilium_and_metallb_annotations() {
        let keys = names::SHARING_KEY_ANNOTATIONS;
        for (one, other) in keys.iter().flat_map(|one| keys.iter().map(move |other| (one, other))) {
            assert_eq!(between(("a", &service(&[(one, "x")], HTTP)), ("a", &service(&[(other, "x")], OTHERS))), None);
        }
        let with = |key| service(&[("announcer.dev/sharing-key", key)], OTHERS);
        for other in [with("y"), with(""), service(&[], OTHERS)] {
            assert_eq!(
                between(("a", &service(&[(keys[0], "x")], HTTP)), ("a", &other)),
                Some(SharingConflict::NotShared)
            );
        }
        // Two Services without a key do not share.
        assert_eq!(between(("a", &service(&[], HTTP)), ("a", &service(&[], OTHERS))), Some(SharingConflict::NotShared));
    }

    #[test]
    fn same_port_with_different_protocols_does_not_conflict() {
        let with = |ports| service(&[("announcer.dev/sharing-key", "x")], ports);
        assert_eq!(between(("a", &with(HTTP)), ("a", &with(OTHERS))), None);
        let both = with(&[(Protocol::Udp, 53), (Protocol::Tcp, 80)]);
        assert_eq!(between(("a", &with(HTTP)), ("a", &both)), Some(SharingConflict::Port(80, Protocol::Tcp)));
    }

    #[test]
    fn cross_namespace_sharing_requires_mutual_consent() {
        for key in names::SHARING_NAMESPACES_ANNOTATIONS {
            let with =
                |namespaces: &str, ports| service(&[("metallb.io/allow-shared-ip", "x"), (key, namespaces)], ports);
            assert_eq!(between(("a", &with("b", HTTP)), ("b", &with("*", OTHERS))), None);
            assert_eq!(between(("a", &with("c, b", HTTP)), ("b", &with("a", OTHERS))), None);
            for (one, other, unwilling) in [("b", "", "b"), ("c", "a", "a")] {
                let Some(SharingConflict::Namespace(name)) =
                    between(("a", &with(one, HTTP)), ("b", &with(other, OTHERS)))
                else {
                    panic!("{one} and {other} share")
                };
                assert_eq!(name.namespace, unwilling);
            }
        }
    }

    #[test]
    fn ip_sharing_fingerprint_changes_with_sharing_key_namespaces_or_ports() {
        let terms = |annotations: &[(&str, &str)], ports| Sharing::of(&service(annotations, ports)).unwrap().terms();
        let key = ("announcer.dev/sharing-key", "x");
        let all = BTreeSet::from([
            terms(&[key], HTTP),
            terms(&[key], OTHERS),
            terms(&[("announcer.dev/sharing-key", "y")], HTTP),
            terms(&[key, ("announcer.dev/sharing-cross-namespace", "b")], HTTP),
        ]);
        assert!(all.len() == 4 && all.iter().all(|terms| terms.len() == 16), "{all:?}");
        assert_eq!(terms(&[key], HTTP), terms(&[("metallb.io/allow-shared-ip", "x")], HTTP));
    }
}
