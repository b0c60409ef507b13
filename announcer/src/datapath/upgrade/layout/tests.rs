use announcer_ebpf::abi::{
    Addr, EndpointEntry, MAX_SERVICES, MAX_SLOTS, ServiceEntry, ServiceKey, TableRef, Tables, VipEntry,
};
use proptest::prelude::*;

use super::{super::tables::copy, *};
use crate::datapath::{
    mmap::{ENDPOINTS, TablesView, WordStore, tests::Watched},
    tables,
};

/// Simulates a future BPF map layout, by reversing the field order of each struct in `own` and prepending an extra
/// field.
fn next(own: &Layout) -> Layout {
    let mut next = Layout { version: own.version + 1, records: BTreeMap::new(), ..own.clone() };
    own.records.keys().for_each(|name| _ = add(own, name, &mut next));
    next
}

/// Adds a rearranged copy of the struct `name`, and of any structs nested in it, to the test layout `next`. Returns the
/// size of the copy in bytes.
fn add(own: &Layout, name: &str, next: &mut Layout) -> usize {
    if let Some(known) = next.records.get(name) {
        return known.size;
    }
    let record = &own.records[name];
    let mut fields: Vec<_> = record.fields.iter().collect();
    fields.sort_by_key(|(_, field)| std::cmp::Reverse(field.at));
    let mut made = BTreeMap::from([("added".to_owned(), Field { at: 0, size: 8, of: None })]);
    let mut end = 8;
    for (field, Field { size, of, .. }) in fields {
        let size = of.as_ref().map_or(*size, |of| size / own.records[of].size * add(own, of, next));
        made.insert(field.clone(), Field { at: end, size, of: of.clone() });
        end += size;
    }
    let size = end.next_multiple_of(WORD);
    next.records.insert(name.to_owned(), Record { size, fields: made });
    size
}

fn convert(conversion: &Conversion, from: &[u8]) -> Result<Vec<u8>, NoRoom> {
    let mut to = vec![0xFF; conversion.to];
    conversion.convert(from, &mut to).map(|()| to)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn bpf_map_struct_round_trips_through_different_map_layout(bytes in prop::collection::vec(any::<u8>(), 512)) {
        let own = Layout::own();
        let next = next(&own);
        for name in own.records.keys().filter(|name| !["Tables", "TablesHeader"].contains(&name.as_str())) {
            let record = &own.records[name];
            let (forth, back) = (own.conversion(&next, name).unwrap(), next.conversion(&own, name).unwrap());
            let there = convert(&forth, &bytes[..record.size]).unwrap();
            prop_assert!(there.len() > record.size, "{} is the same in both", name);
            let again = convert(&back, &there).unwrap();
            let clean = convert(&own.conversion(&own, name).unwrap(), &bytes[..record.size]).unwrap();
            prop_assert_eq!(&again, &clean, "{}", name);
            for (field, Field { at, size, .. }) in record.fields.iter().filter(|(_, field)| field.of.is_none()) {
                if !field.starts_with('_') {
                    prop_assert_eq!(&again[*at..at + size], &bytes[*at..at + size], "{} of {}", field, name);
                }
            }
        }
    }
}

#[test]
fn fields_missing_from_old_map_layout_are_zeroed() {
    let own = Layout::own();
    let next = next(&own);
    let there = convert(&own.conversion(&next, "FlowKey").unwrap(), &[0xFF; 40]).unwrap();
    assert_eq!(there[..8], [0; 8]);
    assert_eq!(there.iter().filter(|byte| **byte == 0xFF).count(), 37, "all but the padding");
}

#[test]
fn upgrade_finds_field_offset_in_old_map_layout() {
    let own = Layout::own();
    let next = next(&own);
    let conversion = next.conversion(&own, "FlowEntry").unwrap();
    let at = |layout: &Layout| layout.records["FlowEntry"].fields["seen"].at;
    assert_eq!(conversion.source_offset(at(&own)), Some(at(&next)));
    assert_eq!(own.conversion(&next, "FlowEntry").unwrap().source_offset(0), None, "the field that is new");
}

#[test]
fn incompatible_map_layout_is_rejected() {
    let own = Layout::own();
    let newer = Layout { format: FORMAT + 1, ..own.clone() };
    assert_eq!(newer.conversion(&own, "FlowKey"), Err(Incompatible::Format { theirs: FORMAT + 1 }));
    assert!(newer.sections(&own).is_err());

    let mut without = own.clone();
    without.records.remove("AffinityEntry");
    assert!(matches!(without.conversion(&own, "AffinityEntry"), Err(Incompatible::Record { .. })));

    let mut wider = own.clone();
    wider.records.get_mut("FlowEntry").unwrap().fields.get_mut("generation").unwrap().size = 8;
    let message = wider.conversion(&own, "FlowEntry").unwrap_err().to_string();
    assert!(message.contains("generation") && message.contains("FlowEntry"), "{message}");

    // A corrupt description must not cause a read beyond the end of a record.
    let mut broken = own.clone();
    broken.records.get_mut("FlowEntry").unwrap().fields.get_mut("seen").unwrap().at = usize::MAX;
    assert!(broken.conversion(&own, "FlowEntry").is_err());
}

#[test]
fn conversion_to_shorter_array_fails_unless_extra_elements_are_zero() {
    let own = Layout::own();
    let mut larger = own.clone();
    let service = larger.records.get_mut("ServiceEntry").unwrap();
    let earlier = service.fields.get_mut("earlier").unwrap();
    let (end, element) = (earlier.at + earlier.size, own.records["EarlierTable"].size);
    earlier.size += element;
    service.size += element;
    let conversion = larger.conversion(&own, "ServiceEntry").unwrap();
    let mut entry = vec![0; conversion.from];
    entry[end - 1] = 1;
    assert_eq!(convert(&conversion, &entry).unwrap()[end - 1], 1);
    entry[end] = 1;
    assert_eq!(convert(&conversion, &entry), Err(NoRoom));
}

#[test]
fn map_layout_round_trips_through_json() {
    let own = Layout::own();
    let text = serde_json::to_vec(&own).unwrap();
    assert_eq!(serde_json::from_slice::<Layout>(&text).unwrap(), own);
    assert!(text.len() < super::super::source::DESCRIPTION_BYTES, "{} bytes", text.len());
}

/// An in-memory word store of arbitrary size.
#[derive(Debug)]
struct Plain(Vec<u64>);

impl WordStore for Plain {
    fn load(&self, at: usize) -> u64 {
        self.0[at]
    }

    fn store(&mut self, at: usize, word: u64) {
        self.0[at] = word;
    }
}

#[test]
fn forwarding_tables_round_trip_through_different_map_layout() {
    let own = Layout::own();
    let next = next(&own);
    let words = Watched::new();
    let mut tables = tables::Tables::adopt(TablesView(words.clone()), MAX_SERVICES);
    let addr = Addr::v4(7);
    let key = ServiceKey { addr, port: 80, protocol: 6, ..ServiceKey::default() };
    let service = ServiceEntry { key, newest: TableRef { base: 4, rows: 251 }, vip: 3, ..ServiceEntry::default() };
    tables.set_service(&service, 0).unwrap();
    tables.set_vip(3, &VipEntry { addr, leader_links: 1, flags: 0, term: 9, link: 1, is_taken: 0 }).unwrap();
    let endpoint = EndpointEntry { addr, port: 8080, flags: 3, generation: 5 };
    tables.set_endpoint(ENDPOINTS.len() - 1, &endpoint);
    tables.write_slots(MAX_SLOTS - 4, &[1, 2, 3, 4]);

    let mut there = Plain(vec![0; next.tables_size() / WORD]);
    copy(&own.sections(&next).unwrap(), &words, &mut there).unwrap();
    let mut again = Plain(vec![0; size_of::<Tables>() / WORD]);
    copy(&next.sections(&own).unwrap(), &there, &mut again).unwrap();
    assert!(*words.words.borrow() == again.0, "the tables differ");

    // A layout without room for the last endpoint.
    let mut smaller = own.clone();
    let element = own.records["EndpointEntry"].size;
    smaller.records.get_mut("Tables").unwrap().fields.get_mut("endpoints").unwrap().size -= element;
    let sections = own.sections(&smaller).unwrap();
    assert_eq!(copy(&sections, &words, &mut again), Err(NoRoom));
}
