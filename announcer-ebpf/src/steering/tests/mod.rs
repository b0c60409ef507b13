mod cluster;
mod properties;

use self::cluster::{
    Cluster, DOWN,
    End::{Accepted, Dropped, Found, Provisional, Rejected},
    Node, STALE, SUSPECT, UP, ago,
};
use super::{
    Affinity,
    PacketKind::{Datagram, IcmpError, Segment, Syn},
    Route,
};
use crate::abi::{
    NO_NODE, NODE_DOWN, NODE_UP,
    Outcome::{DropIcmp, DropNoBackend, DropNodeUnreachable, DropSearchIncomplete},
    POLICY_COPYING,
};

/// The node at which the test packets enter the cluster. No Maglev table lists it for the test flow.
const ENTRY: u16 = 5;

fn holds_flow(node: &mut Node) {
    node.has_flow = true;
}

/// The example in the documentation of [`crate::steering`].
#[test]
fn segment_takes_hops_of_documented_example() {
    let cluster = || Cluster::new(&[&[0, 3, 1, 4], &[3, 1, 4]]);
    let first_sweep = Route::search(0);
    let second_sweep = Route::search(Route::SECOND_SWEEP);

    let mut hops = vec![(0, Route::DIRECT), (3, first_sweep), (4, second_sweep), (1, second_sweep)];
    assert_eq!(cluster().with_node(1, holds_flow).trace(ENTRY, Segment), (hops.clone(), Found(1)));

    hops.push((0, Route::ACCEPT));
    assert_eq!(cluster().trace(ENTRY, Segment), (hops, Accepted(0)), "no node has the flow");

    let hops = vec![
        (0, Route::DIRECT),
        (3, Route::search(Route::INCOMPLETE)),
        (4, Route::search(Route::SECOND_SWEEP | Route::INCOMPLETE)),
        (1, Route::LAST_RESORT),
    ];
    let suspected = cluster().with_state(1, SUSPECT);
    assert_eq!(suspected.trace(ENTRY, Segment), (hops.clone(), Dropped(DropSearchIncomplete)));
    assert_eq!(suspected.with_node(1, holds_flow).trace(ENTRY, Segment), (hops, Found(1)));
}

#[test]
fn new_flow_takes_one_hop_in_healthy_cluster() {
    let cluster = Cluster::new(&[&[0, 1, 2]]).with(|node| node.service.affinity_timeout = 1);
    for kind in [Syn, Datagram] {
        assert_eq!(cluster.send(ENTRY, kind), (vec![0], Accepted(0)));
    }
}

#[test]
fn new_flow_goes_to_healthiest_backend_node() {
    for (states, expected) in [
        ([SUSPECT, UP, UP], 1),
        ([STALE, SUSPECT, UP], 2),
        ([SUSPECT, STALE, STALE], 1),
        ([SUSPECT, SUSPECT, SUSPECT], 0),
        ([DOWN, DOWN, SUSPECT], 2),
        ([NODE_UP, DOWN, DOWN], 1),
    ] {
        let cluster = Cluster::new(&[&[0, 1, 2]]).with(|node| node.view[..3].copy_from_slice(&states));
        assert_eq!(cluster.send(ENTRY, Syn), (vec![expected], Accepted(expected)), "{states:?}");
    }
}

#[test]
fn single_pod_service_is_forwarded_to_its_node_even_if_unresponsive() {
    for state in [SUSPECT, DOWN] {
        let cluster = Cluster::new(&[&[0]]).with_state(0, state);
        assert_eq!(cluster.send(ENTRY, Datagram), (vec![0], Accepted(0)));
        assert_eq!(cluster.send(ENTRY, Segment), (vec![0], Dropped(DropSearchIncomplete)));
        assert_eq!(cluster.with_node(0, holds_flow).send(ENTRY, Segment), (vec![0], Found(0)));
    }
}

#[test]
fn service_without_endpoints_rejects_new_flows_but_keeps_existing_ones() {
    assert_eq!(Cluster::new(&[&[]]).send(ENTRY, Segment), (vec![ENTRY], Rejected));
    let draining = || Cluster::new(&[&[], &[0, 1]]);
    assert_eq!(draining().send(ENTRY, Syn), (vec![], Rejected));
    for kind in [Segment, Datagram] {
        assert_eq!(draining().send(ENTRY, kind).1, Rejected);
        assert_eq!(draining().with_state(1, SUSPECT).send(ENTRY, kind), (vec![0, 1], Dropped(DropSearchIncomplete)));
        assert_eq!(draining().with_state(0, SUSPECT).with_node(0, holds_flow).send(ENTRY, kind).1, Found(0));
        assert_eq!(draining().with_state(0, 0).with_state(1, 0).send(ENTRY, kind).1, Dropped(DropNodeUnreachable));
    }
}

#[test]
fn tcp_segment_without_flow_entry_is_looked_up_on_every_possible_backend_node() {
    let cluster = Cluster::new(&[&[0, 1], &[3, 4], &[2]]);
    assert_eq!(cluster.send(ENTRY, Segment), (vec![0, 2, 3, 0, 4, 3, 1, 0], Accepted(0)));
    assert_eq!(cluster.send(ENTRY, IcmpError), (vec![0, 2, 3, 0, 4, 3, 1], Dropped(DropIcmp)));
    assert_eq!(cluster.send(ENTRY, Datagram), (vec![0, 2, 3, 0], Accepted(0)));
}

#[test]
fn connection_on_fallback_node_is_found_with_one_extra_hop() {
    assert_eq!(Cluster::new(&[&[0, 1, 2]]).with_node(1, holds_flow).send(ENTRY, Segment), (vec![0, 1], Found(1)));
}

#[test]
fn flow_reaches_its_backend_node_even_if_wrongly_suspected_of_failure() {
    let cluster = Cluster::new(&[&[0, 1, 2]]).with_node(0, holds_flow).with_node(5, |entry| entry.view[0] = SUSPECT);
    for kind in [Segment, Datagram] {
        assert_eq!(cluster.send(ENTRY, kind), (vec![1, 0], Found(0)));
    }
}

#[test]
fn connection_is_not_reset_until_unresponsive_backend_node_is_declared_down() {
    let end = |state| Cluster::new(&[&[0, 1]]).with_state(0, state).send(ENTRY, Segment);
    assert_eq!(end(SUSPECT), (vec![1, 0], Dropped(DropSearchIncomplete)));
    assert_eq!(end(NODE_UP), (vec![1], Dropped(DropSearchIncomplete)), "no path");
    assert_eq!([end(DOWN), end(NODE_DOWN)], [(vec![1], Accepted(1)), (vec![1], Accepted(1))]);
    let unnamed = Cluster::new(&[&[1], &[NO_NODE]]);
    assert_eq!(unnamed.send(ENTRY, Segment), (vec![1], Dropped(DropSearchIncomplete)));
}

#[test]
fn connection_is_not_reset_while_maglev_tables_may_be_outdated() {
    type Cause = fn(&mut Node, u64);
    let causes: [(Cause, u64); 3] = [
        (|node, ms| node.service.table_added = ago(ms), 3_000),
        (|node, ms| node.runtime.disturbed_at = ago(ms), 8_000),
        (|node, ms| node.not_up_at = ago(ms), 8_000),
    ];
    for on in 0..3 {
        let end = |change: &dyn Fn(&mut Node)| Cluster::new(&[&[0, 1, 2]]).with_node(on, change).send(ENTRY, Segment).1;
        for (cause, lasts_ms) in causes {
            assert_eq!(end(&|node| cause(node, lasts_ms - 100)), Dropped(DropSearchIncomplete));
            assert_eq!(end(&|node| cause(node, lasts_ms + 100)), Accepted(0));
        }
        assert_eq!(end(&|node| node.runtime.policy = POLICY_COPYING), Dropped(DropSearchIncomplete));
        assert_eq!(end(&|node| node.set_agent_stamp(ago(1_600))), Dropped(DropSearchIncomplete));
        assert_eq!(end(&|node| node.set_agent_stamp(ago(1_400))), Accepted(0));
    }
}

/// Node 1 has missed the table that added node 0, and has not noticed yet.
#[test]
fn outdated_fallback_does_not_reset_connection_to_new_suspect_node() {
    let cluster = |age_ms| {
        Cluster::new(&[&[0, 1], &[1]])
            .with(|node| node.service.table_added = ago(age_ms))
            .with_node(1, |node| *node = Node::new(1, &[[1]]))
            .with_state(0, SUSPECT)
    };
    assert_eq!(cluster(7_900).send(ENTRY, Segment), (vec![ENTRY, 1], Dropped(DropSearchIncomplete)));
    assert_eq!(cluster(7_900).with_node(1, holds_flow).send(ENTRY, Segment).1, Found(1));
    assert_eq!(cluster(7_900).send(ENTRY, Syn), (vec![1], Accepted(1)));
    assert_eq!(cluster(8_100).send(ENTRY, Segment).0, [1], "the entry node no longer searches");
}

#[test]
fn udp_flow_is_looked_up_on_fallback_nodes_only_if_they_may_have_flows() {
    let end = |change: fn(&mut Node)| {
        Cluster::new(&[&[0, 1, 2], &[3]]).with_node(1, holds_flow).with_node(0, change).send(ENTRY, Datagram).1
    };
    assert_eq!(end(|node| node.service.displaced_flows = 1), Found(1));
    assert_eq!(end(|node| node.not_up_at = ago(19_000)), Found(1));
    assert_eq!(end(|node| node.view[3] = SUSPECT), Found(1));
    assert_eq!(end(|node| node.not_up_at = ago(21_000)), Accepted(0));
    assert_eq!(end(|node| node.service.table_added = ago(0)), Accepted(0));
}

#[test]
fn new_flow_follows_session_affinity_to_previous_backend_node() {
    let cluster = Cluster::new(&[&[0], &[1]])
        .with(|node| node.service.affinity_timeout = 1)
        .with_node(1, |node| node.bindings.affinity = Affinity::Firm);
    for kind in [Syn, Datagram] {
        assert_eq!(cluster.send(ENTRY, kind), (vec![0, 1], Accepted(1)));
    }
}

#[test]
fn udp_flow_is_accepted_provisionally_while_previous_backend_node_is_unresponsive() {
    let end = |cluster: Cluster| cluster.with_state(1, SUSPECT).send(ENTRY, Datagram).1;
    assert_eq!(end(Cluster::new(&[&[0], &[1]])), Provisional(0));
    let displaced = |flags| end(Cluster::new(&[&[0, 1, 2]]).with(|node| node.service.displaced_flows = flags));
    assert_eq!(displaced(crate::abi::DISPLACED_FLOWS | crate::abi::DISPLACED_ON_SUSPECT), Provisional(0));
    assert_eq!(displaced(crate::abi::DISPLACED_FLOWS), Accepted(0));
    assert_eq!(end(Cluster::new(&[&[0, 1]]).with(|node| node.not_up_at = ago(19_000))), Provisional(0));
    assert_eq!(end(Cluster::new(&[&[0, 1]])), Accepted(0), "no flow is displaced");
    assert_eq!(end(Cluster::new(&[&[1, 0]])), Provisional(0), "the node is the fallback");
}

/// Node 0 has a provisional session affinity for the client, and node 1 has the original one.
#[test]
fn original_session_affinity_wins_over_one_created_during_outage() {
    let histories: [&[&[u16]]; 4] =
        [&[&[0, 1], &[1, 0]], &[&[3, 0, 1], &[1]], &[&[4], &[0], &[1]], &[&[0], &[4], &[2], &[1]]];
    for tables in histories {
        for first_state in [UP, SUSPECT] {
            let cluster = Cluster::new(tables)
                .with(|node| node.service.affinity_timeout = 1)
                // The flow scan reports a binding on a node that is only a fallback.
                .with(|node| node.service.displaced_flows = (tables[0][0] == 3).into())
                .with_state(3, first_state)
                .with_node(0, |node| node.bindings.affinity = Affinity::Provisional);
            let kept = if first_state == SUSPECT && tables[0][0] == 3 { Provisional(0) } else { Accepted(0) };
            assert_eq!(cluster.send(ENTRY, Syn).1, kept, "{tables:?}");
            let cluster = cluster.with_node(1, |node| node.bindings.affinity = Affinity::Firm);
            assert_eq!(cluster.send(ENTRY, Syn).1, Accepted(1), "{tables:?}");
        }
    }
}

#[test]
fn udp_flow_on_fallback_node_takes_no_extra_hop_during_outage() {
    let cluster = Cluster::new(&[&[0, 1, 2]]).with_state(0, SUSPECT);
    let cluster = cluster.with_node(1, |node| node.bindings.is_tentative = true);
    assert_eq!(cluster.send(ENTRY, Datagram), (vec![1], Provisional(1)));
}

/// The second pass of the search visits nodes 2, 4 and 1, in ascending order of rank. Only node 2 suspects node 4.
#[test]
fn udp_flow_is_accepted_provisionally_if_lookup_skipped_unresponsive_node() {
    let cluster = Cluster::new(&[&[1], &[2], &[4]]).with_node(2, |node| node.view[4] = SUSPECT);
    assert_eq!(cluster.with_node(4, holds_flow).send(ENTRY, Datagram).1, Provisional(1));
}

#[test]
fn established_flow_on_another_node_overrides_unconfirmed_local_flow_entry() {
    let tentative = |on| Cluster::new(&[&[0], &[1]]).with_node(on, |node| node.bindings.is_tentative = true);
    for kind in [Segment, Datagram] {
        assert_eq!(tentative(0).with_node(1, holds_flow).send(ENTRY, kind), (vec![0, 1], Found(1)));
        assert_eq!(tentative(0).send(ENTRY, kind), (vec![0, 1, 0], Accepted(0)));
        assert_eq!(tentative(1).send(ENTRY, kind), (vec![0, 1], Accepted(1)));
    }
    assert_eq!(tentative(0).with_state(1, SUSPECT).send(ENTRY, Segment).1, Dropped(DropSearchIncomplete));
}

#[test]
fn new_flow_does_not_loop_between_nodes_without_endpoints() {
    let no_endpoint = |node: &mut Node| node.service.local_endpoints.rows = 0;
    for kind in [Syn, Datagram] {
        assert_eq!(Cluster::new(&[&[0, 1]]).with_node(0, no_endpoint).send(ENTRY, kind), (vec![0, 1], Accepted(1)));
        assert_eq!(Cluster::new(&[&[0, 1]]).with(no_endpoint).send(ENTRY, kind), (vec![0, 1], Dropped(DropNoBackend)));
    }
}

#[test]
fn new_flow_reaches_sole_endpoint_even_if_its_node_seems_unresponsive() {
    assert_eq!(Cluster::new(&[&[0], &[1]]).with_state(0, SUSPECT).send(ENTRY, Datagram), (vec![1, 0], Provisional(0)));
}

#[test]
fn new_flow_returns_from_node_that_is_split_from_acceptor() {
    let cluster = Cluster::new(&[&[0], &[4], &[2]])
        .with_node(0, |node| node.view[2] = SUSPECT)
        .with_node(2, |node| node.view[0] = SUSPECT);
    assert_eq!(cluster.send(ENTRY, Datagram), (vec![0, 4, 2, 4, 0], Provisional(0)));
}

#[test]
fn flow_lookup_continues_past_node_that_does_not_know_service() {
    let cluster = || Cluster::new(&[&[0, 1, 3]]).with_state(0, STALE).with_node(0, |node| node.lacks_service = true);
    assert_eq!(cluster().with_node(3, holds_flow).send(ENTRY, Segment), (vec![1, 0, 1, 3], Found(3)));
    assert_eq!(cluster().send(ENTRY, Datagram).1, Accepted(1));
}
