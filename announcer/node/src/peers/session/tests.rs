use proptest::prelude::*;

use super::*;

const PORT: u16 = 7_962;

fn keys(of: &str) -> Keys {
    Keys::parse(&of.repeat(8)).unwrap()
}

fn ip(n: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, n])
}

fn at(n: u8) -> SocketAddr {
    SocketAddr::new(ip(n), PORT)
}

fn ms(ms: u64) -> Moment {
    Moment(Duration::from_millis(ms))
}

/// Creates the session table for the agent on node `n`. Pass a different `start` to simulate a restart, which yields a
/// new run ID.
fn agent(n: u8, start: u8, key: &str) -> Sessions {
    let mut seed = [0; 32];
    (seed[0], seed[1]) = (n, start);
    let mut sessions = Sessions::new(format!("n{n}").into(), PORT, keys(key), seed);
    sessions.set_addresses(&[("n1".into(), vec![ip(1)]), ("n2".into(), vec![ip(2)])].into(), ms(0));
    sessions
}

/// Datagrams, each with its receiver's node number.
type Wire = Vec<(u8, Vec<u8>)>;

/// Delivers all datagrams until no more are sent. Returns the messages received and all datagrams.
fn deliver_all(one: &mut Sessions, two: &mut Sessions, now: Moment) -> (Vec<Vec<u8>>, Wire) {
    let (mut messages, mut wire) = (Vec::new(), Vec::new());
    loop {
        let sent: Vec<(u8, Vec<u8>)> = one
            .take_outgoing()
            .into_iter()
            .map(|(_, bytes)| (2, bytes))
            .chain(two.take_outgoing().into_iter().map(|(_, bytes)| (1, bytes)))
            .collect();
        if sent.is_empty() {
            return (messages, wire);
        }
        for (to, bytes) in sent {
            let (receiver, from) = if to == 1 { (&mut *one, at(2)) } else { (&mut *two, at(1)) };
            if let Ok(Received::Message { bytes, .. }) = receiver.receive(from, &bytes, now) {
                messages.push(bytes);
            }
            wire.push((to, bytes));
        }
    }
}

#[test]
fn short_and_fragmented_messages_queued_before_handshake_are_delivered() {
    let (mut one, mut two) = (agent(1, 0, "key1"), agent(2, 0, "key1"));
    let long: Vec<u8> = (0..50_000_u32).map(|n| n as u8).collect();
    one.send("n2", b"hello");
    one.send("n2", &long);
    one.send_hello(ms(0), |_| false);
    let (messages, wire) = deliver_all(&mut one, &mut two, ms(1));
    assert_eq!(messages, [b"hello".to_vec(), long]);
    assert!(wire.iter().all(|(_, bytes)| bytes.len() < 1_400));
    assert_eq!((one.run_of("n2"), two.run_of("n1")), (Some(two.run()), Some(one.run())));
    two.send("n1", b"back");
    assert_eq!(deliver_all(&mut one, &mut two, ms(2)).0, [b"back".to_vec()]);
}

#[test]
fn replayed_datagrams_are_rejected_across_restarts() {
    let (mut one, mut two) = (agent(1, 0, "key1"), agent(2, 0, "key1"));
    one.send("n2", b"once");
    one.send_hello(ms(0), |_| false);
    let (_, wire) = deliver_all(&mut one, &mut two, ms(1));
    let to_two = || wire.iter().filter(|(to, _)| *to == 2);
    for (_, bytes) in to_two() {
        assert_eq!(two.receive(at(1), bytes, ms(2)), Err(Refused::Replayed));
    }
    // The receiver restarts, the sender does not.
    let mut restarted = agent(2, 1, "key1");
    for (_, bytes) in to_two() {
        assert!(matches!(restarted.receive(at(1), bytes, ms(3)), Err(Refused::Unproven | Refused::Outdated)));
    }
    assert_eq!(restarted.run_of("n1"), None);
    assert!(deliver_all(&mut one, &mut restarted, ms(4)).0.is_empty());
    assert_eq!(restarted.run_of("n1"), Some(one.run()), "the sender answers the challenge");
    for (_, bytes) in to_two() {
        assert!(restarted.receive(at(1), bytes, ms(5)).is_err());
    }
    // The sender restarts, the receiver does not.
    let mut later = agent(1, 2, "key1");
    later.send_hello(ms(1_000), |_| false);
    deliver_all(&mut later, &mut restarted, ms(1_000));
    assert_eq!(restarted.run_of("n1"), Some(later.run()));
    for (_, bytes) in to_two() {
        assert_eq!(restarted.receive(at(1), bytes, ms(2_000)), Err(Refused::Outdated));
    }
    assert_eq!(restarted.run_of("n1"), Some(later.run()));
}

#[test]
fn first_message_to_restarted_agent_triggers_new_handshake() {
    let (mut one, mut two) = (agent(1, 0, "key1"), agent(2, 0, "key1"));
    one.send_hello(ms(0), |_| false);
    deliver_all(&mut one, &mut two, ms(1));
    let mut two = agent(2, 1, "key1");
    one.send("n2", b"for the one before");
    assert!(deliver_all(&mut one, &mut two, ms(300)).0.is_empty());
    assert_eq!((one.run_of("n2"), two.run_of("n1")), (Some(two.run()), Some(one.run())));
}

#[test]
fn datagrams_signed_with_another_key_are_not_answered() {
    let (mut one, mut two) = (agent(1, 0, "key1"), agent(2, 0, "key2"));
    one.send_hello(ms(0), |_| false);
    for (_, bytes) in one.take_outgoing() {
        assert_eq!(two.receive(at(1), &bytes, ms(0)), Err(Refused::WrongKey));
    }
    assert!(two.take_outgoing().is_empty());
    let own = {
        two.send_hello(ms(0), |_| false);
        two.take_outgoing()
    };
    assert_eq!(two.receive(at(1), &own[0].1, ms(0)), Err(Refused::Own));
}

#[test]
fn handshake_retries_to_unresponsive_node_back_off_to_one_per_second() {
    let mut one = agent(1, 0, "key1");
    let mut hellos = 0;
    for step in 0..10_000 {
        one.send_hello(ms(step * 10), |_| false);
        hellos += one.take_outgoing().len();
    }
    assert!((90..115).contains(&hellos), "{hellos}");
    one.send_hello(ms(200_000), |_| true);
    assert!(one.take_outgoing().is_empty());
}

proptest! {
    /// Replaying recorded datagrams in any order must never deliver a message twice.
    #[test]
    fn replaying_datagrams_in_any_order_never_delivers_message_twice(
        order in prop::collection::vec((any::<prop::sample::Index>(), 0_u8..6), 1..200),
    ) {
        let (mut one, mut two) = (agent(1, 0, "key1"), agent(2, 0, "key1"));
        let (mut recorded, mut delivered, mut sent) = (Vec::<(u8, Vec<u8>)>::new(), Vec::new(), 0_u8);
        let mut start = 1;
        for (now, (pick, action)) in order.into_iter().enumerate() {
            let now = ms(now as u64 * 50);
            match action {
                0 if sent < 250 => { sent += 1; one.send("n2", &[sent]); }
                1 => one.send_hello(now, |_| false),
                2 => two.send_hello(now, |_| false),
                3 if start < 30 && pick.index(5) == 0 => { start += 1; two = agent(2, start, "key1"); }
                _ if !recorded.is_empty() => {
                    let (to, bytes) = &recorded[pick.index(recorded.len())];
                    let (receiver, from) = if *to == 1 { (&mut one, at(2)) } else { (&mut two, at(1)) };
                    if let Ok(Received::Message { bytes, .. }) = receiver.receive(from, bytes, now) {
                        delivered.extend(bytes);
                    }
                }
                _ => {}
            }
            recorded.extend(one.take_outgoing().into_iter().map(|(_, bytes)| (2, bytes)));
            recorded.extend(two.take_outgoing().into_iter().map(|(_, bytes)| (1, bytes)));
        }
        let count = delivered.len();
        delivered.sort_unstable();
        delivered.dedup();
        prop_assert_eq!(delivered.len(), count);
    }
}

#[test]
fn tunnel_keepalives_are_sent_every_ten_seconds() {
    let mut sessions = agent(1, 1, "01234567");
    let addresses = BTreeMap::from([("n2".into(), vec![ip(2), "fd00::2".parse().unwrap()])]);
    sessions.set_addresses(&addresses, ms(0));
    sessions.use_paths(ms(1_000));
    assert!(sessions.take_outgoing().is_empty(), "there are no tunnels");
    sessions.keep_paths_open(ms(1_000));
    for (second, words) in [(1, 1), (2, 0), (11, 1), (20, 0), (21, 1)] {
        sessions.use_paths(ms(second * 1_000));
        let sent = sessions.take_outgoing();
        assert_eq!(sent.len(), words, "after {second} s");
        assert!(sent.iter().all(|(to, _)| *to == at(2)));
    }
}
