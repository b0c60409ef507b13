use std::{cell::RefCell, collections::BTreeMap, net::Ipv4Addr, rc::Rc};

use announcer_ebpf::abi::{BUCKET_ENTRIES, KeyHash, MAX_SERVICES, ticks_of_ms};
use proptest::prelude::*;

use super::*;
use crate::datapath::mmap::{HASH_INDEX, tests::Watched};

/// Reads the `TABLES` map in the same way as the datapath.
#[derive(Clone)]
struct ProgramView(Watched);

impl ProgramView {
    fn new() -> Self {
        Self(Watched::new())
    }

    fn tables(&self) -> Tables<Watched> {
        Tables::adopt(TablesView(self.0.clone()), MAX_SERVICES)
    }

    /// Returns the indices of all entries that match `key`. Like the datapath, it compares the hash tag in both
    /// candidate buckets, and then the key stored in the entry.
    fn find(&self, key: &ServiceKey) -> Vec<u32> {
        let hash = KeyHash::of(key);
        let mut buckets = vec![hash.first_bucket(), hash.second_bucket()];
        buckets.dedup();
        let memory = TablesView(self.0.clone());
        let slots = buckets.into_iter().flat_map(|bucket| {
            let first = bucket * BUCKET_ENTRIES as u32;
            (first..first + BUCKET_ENTRIES as u32).map(|slot| memory.read(HASH_INDEX, slot).unwrap())
        });
        let indices = slots.filter(|word| *word != 0 && (*word >> 32) as u32 == hash.tag()).map(|word| word as u32);
        indices
            .filter(|index| match key.protocol {
                0 => self.vip(*index).addr == key.addr,
                _ => self.service(*index).key == *key,
            })
            .collect()
    }

    fn service(&self, index: u32) -> ServiceEntry {
        TablesView(self.0.clone()).read(SERVICES, index).unwrap()
    }

    fn vip(&self, index: u32) -> VipEntry {
        TablesView(self.0.clone()).read(VIPS, index).unwrap()
    }
}

fn key(port: u16) -> ServiceKey {
    let addr = Ipv4Addr::new(10, 25, 150, 222).into();
    ServiceKey { addr, port: port.to_be(), protocol: 6, ..ServiceKey::default() }
}

/// Builds a Service entry with the test value `state` in several fields spread across the entry, so that a torn read is
/// detectable.
fn entry(port: u16, state: u32) -> ServiceEntry {
    let mut entry = ServiceEntry { key: key(port), vip: state, table_added: state, ..ServiceEntry::default() };
    entry.earlier.iter_mut().for_each(|earlier| earlier.superseded = state);
    entry
}

/// The test's model of the Service entries. For each port, it lists the values that the datapath may currently read,
/// where `None` means that the Service has no entry.
#[derive(Default)]
struct Expected {
    states: BTreeMap<u16, Vec<Option<u32>>>,
    now: Ticks,
    /// Entries that a slow BPF program may still be reading, as (lookup time, index, contents).
    reading: Vec<(Ticks, u32, ServiceEntry)>,
}

impl Expected {
    fn check(&mut self, view: &ProgramView) {
        for (port, states) in &self.states {
            let found = view.find(&key(*port));
            assert!(found.len() < 2, "two entries of port {port}");
            let state = found.first().map(|index| {
                let found = view.service(*index);
                assert_eq!(found, entry(*port, found.vip), "torn entry");
                self.reading.push((self.now, *index, found));
                found.vip
            });
            assert!(states.contains(&state), "port {port}: found {state:?}, expected one of {states:?}");
        }
        let now = self.now;
        self.reading.retain(|(since, _, _)| now - since <= ticks_of_ms(1_000));
        for (_, index, found) in &self.reading {
            assert_eq!(view.service(*index), *found, "entry {index} was overwritten during its grace period");
        }
        self.reading.dedup();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// A BPF program that reads a Service's entry at any point during an update sees either the complete old entry or
    /// the complete new one.
    #[test]
    fn service_updates_are_atomic_for_readers(
        changes in prop::collection::vec((1_u16..6, prop::option::of(1_u32..1_000), 0_u64..900), 1..40),
    ) {
        let (view, expected) = (ProgramView::new(), Rc::new(RefCell::new(Expected::default())));
        let mut tables = view.tables();
        let (watcher_view, watcher_expected) = (view.clone(), Rc::clone(&expected));
        view.0.watch(move || watcher_expected.borrow_mut().check(&watcher_view));
        let mut now = 1_000;
        for (port, state, pause) in changes {
            now += ticks_of_ms(pause);
            {
                let mut expected = expected.borrow_mut();
                expected.now = now;
                let states = expected.states.entry(port).or_insert_with(|| vec![None]);
                *states = vec![states[states.len() - 1], state];
            }
            let done = match state {
                Some(state) => tables.set_service(&entry(port, state), now).is_ok(),
                None => {
                    tables.remove_service(&key(port), now);
                    true
                }
            };
            let mut expected = expected.borrow_mut();
            if let Some(states) = expected.states.get_mut(&port) {
                states.remove(usize::from(!done));
            }
            expected.check(&view);
        }
        // A restarted agent must find the same entries.
        let (mut services, _) = tables.entries();
        let (mut adopted, _) = view.tables().entries();
        services.sort_by_key(|entry| entry.key);
        adopted.sort_by_key(|entry| entry.key);
        prop_assert_eq!(&services, &adopted);
        let expected = expected.borrow();
        let ports: Vec<u16> = expected.states.iter().filter(|(_, s)| s[0].is_some()).map(|(port, _)| *port).collect();
        prop_assert_eq!(services.iter().map(|entry| u16::from_be(entry.key.port)).collect::<Vec<_>>(), ports);
    }
}

#[test]
fn full_service_map_rejects_writes_and_keeps_existing_entries() {
    let view = ProgramView::new();
    let mut tables = view.tables();
    // All but four are in use.
    assert!(tables.service_indices.reserve(5, MAX_SERVICES - 5));
    for port in 1..=4 {
        assert_eq!(tables.set_service(&entry(port, 1), 5), Ok(()));
    }
    assert_eq!(tables.set_service(&entry(99, 1), 5), Err(Full));
    assert_eq!(tables.set_service(&entry(3, 2), 5), Err(Full), "an update temporarily needs a second entry");
    assert_eq!(view.find(&key(3)).len(), 1);
    tables.remove_service(&key(1), 5);
    assert_eq!(tables.set_service(&entry(99, 1), 5), Err(Full), "a program may still read it");
    assert_eq!(tables.set_service(&entry(99, 1), 5 + ticks_of_ms(1_100)), Ok(()));
    assert_eq!(view.service(0), ServiceEntry::default());
}

#[test]
fn maglev_slots_round_trip_and_last_word_is_zero_padded() {
    let mut tables = ProgramView::new().tables();
    tables.write_slots(8, &[1, 2, 3, 4, 5]);
    assert_eq!((7..14).map(|slot| tables.slot(slot)).collect::<Vec<_>>(), [0, 1, 2, 3, 4, 5, 0].map(Some));
    assert_eq!(tables.slot(MAX_SLOTS), None);
}

#[test]
fn election_term_is_written_to_bpf_map_before_node_becomes_leader() {
    let view = ProgramView::new();
    let mut tables = view.tables();
    let addr: Addr = Ipv4Addr::new(10, 25, 150, 222).into();
    let follower = VipEntry { addr, leader_links: 0, flags: 1, term: 4, link: 0, is_taken: 0 };
    let leader = VipEntry { addr, leader_links: 5, flags: 0, term: 6, link: 0, is_taken: 0 };
    tables.set_vip(3, &follower).unwrap();
    let found_states = Rc::new(RefCell::new(Vec::new()));
    let (watcher_view, watcher_found) = (view.clone(), Rc::clone(&found_states));
    view.0.watch(move || {
        let found = watcher_view.find(&vip_key(addr));
        watcher_found.borrow_mut().extend(found.first().map(|index| watcher_view.vip(*index)));
    });
    tables.set_vip(3, &leader).unwrap();
    assert_eq!(*found_states.borrow(), [VipEntry { term: 6, ..follower }, leader]);
    let on_link = VipEntry { link: 2, ..leader };
    tables.set_vip(3, &on_link).unwrap();
    assert_eq!(tables.entries(), (Vec::new(), vec![(3, on_link)]));
    tables.remove_vip(addr);
    assert!(view.find(&vip_key(addr)).is_empty());
}

#[test]
fn service_can_be_set_to_deny_all_clients_even_when_its_map_is_full() {
    let view = ProgramView::new();
    let mut tables = Tables::adopt(TablesView(view.0.clone()), 2);
    let key = ServiceKey { addr: Ipv4Addr::new(192, 0, 2, 1).into(), port: 80, protocol: 6, ..ServiceKey::default() };
    let entry = ServiceEntry { key, ..ServiceEntry::default() };
    assert!(tables.set_service(&entry, 0).is_ok() && tables.set_service(&entry, 0).is_err());
    tables.deny_all_clients(&key);
    let flags = announcer_ebpf::abi::SERVICE_SOURCE_RANGES;
    assert_eq!(view.service(view.find(&key)[0]), ServiceEntry { flags, ..entry });
}
