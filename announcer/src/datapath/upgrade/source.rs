//! Opens the BPF maps pinned by an agent with a different map layout version, and checks that this version can read
//! them.

use std::{fs, io};

use announcer_ebpf::abi::{LAYOUT_VERSION, map};
use aya::maps::{Array, MapData};

use super::{
    entries::{CONFIG_MAPS, FLOW_STATE_MAPS, MapCopy, MapKind},
    layout::{Incompatible, Layout, Section},
};
use crate::datapath::{
    Error, Pins,
    mmap::{MappedWords, PARTS},
    sys,
};

/// Size in bytes of the map value that holds the JSON description of a BPF map layout.
pub(super) const DESCRIPTION_BYTES: usize = 32_768;

/// Pins a JSON description of this version's BPF map layout alongside the maps, unless it is already pinned.
///
/// # Errors
/// Fails if the map cannot be created or pinned.
pub(in crate::datapath) fn describe(pins: &Pins) -> Result<(), Error> {
    let own = Layout::own();
    if read_layout(pins).is_some_and(|pinned| pinned == own) {
        return Ok(());
    }
    let text = serde_json::to_vec(&own).map_err(|error| Error::of_map(map::LAYOUT, error))?;
    let mut value = [0; DESCRIPTION_BYTES];
    let room =
        value.get_mut(..text.len()).ok_or(Error::Full { of: "bytes to the description of the BPF map layout" })?;
    room.copy_from_slice(&text);
    let failed = |error| Error::of_map(map::LAYOUT, error);
    let mut description = Array::<MapData, [u8; DESCRIPTION_BYTES]>::create(1, 0).map_err(failed)?;
    description.set(0, value, 0).map_err(failed)?;
    let (pin, new) = (pins.map(map::LAYOUT), pins.map("LAYOUT_NEW"));
    let _left_by_a_crash: io::Result<()> = fs::remove_file(&new);
    description.pin(&new).map_err(|error| Error::of_map(map::LAYOUT, error))?;
    fs::rename(&new, &pin).map_err(|source| Error::File { path: pin, source })
}

/// Reads the pinned description of a BPF map layout. Returns `None` if it is missing or cannot be parsed.
fn read_layout(pins: &Pins) -> Option<Layout> {
    let pinned = MapData::from_pin(pins.map(map::LAYOUT)).ok()?;
    let info = pinned.info().ok()?;
    if info.key_size() != 4 {
        return None;
    }
    let mut value = vec![0; info.value_size() as usize];
    sys::lookup(sys::Map::of(&pinned).ok()?, &[0; 4], &mut value).ok()?;
    let text = value.split(|byte| *byte == 0).next()?;
    serde_json::from_slice(text).ok()
}

/// Reads the description of the BPF map layout pinned under `from`, and checks that this version can convert all of its
/// structs.
///
/// # Errors
/// Returns [`Error::OtherLayout`] if the description is unreadable or incompatible.
pub(super) fn read_compatible(from: &Pins) -> Result<Layout, Error> {
    let Some(theirs) = read_layout(from) else {
        return Err(unsupported_layout(
            from.layout(),
            None,
            "the description of the installed BPF map layout is missing or unreadable",
        ));
    };
    let own = Layout::own();
    let mut maps = CONFIG_MAPS.into_iter().chain(FLOW_STATE_MAPS);
    let convertible =
        theirs.sections(&own).and_then(|_| maps.try_for_each(|kind| kind.conversions(&theirs, &own).map(drop)));
    match convertible {
        Ok(()) => Ok(theirs),
        Err(reason) => Err(unsupported_layout(from.layout(), Some(&theirs), &reason.to_string())),
    }
}

fn unsupported_layout(layout: u32, theirs: Option<&Layout>, why: &str) -> Error {
    let previous =
        theirs.map_or_else(|| "another version".to_owned(), |theirs| format!("version {}", theirs.announcer));
    Error::OtherLayout { previous, layout, own: LAYOUT_VERSION, why: why.to_owned() }
}

/// The open BPF maps of another layout version, from which an upgrade copies entries.
#[derive(Debug)]
pub(super) struct Source {
    theirs: Layout,
    /// The kernel's ID of the old `TABLES` map. The ID is used to recognize the journal file in which the previous
    /// agent recorded what each index in the old maps refers to.
    pub(super) id: u32,
    pub(super) tables: MappedWords,
    pub(super) sections: Vec<Section>,
    pub(super) config: Vec<MapCopy>,
    pub(super) flow_state: Vec<MapCopy>,
}

impl Source {
    /// Opens the source maps pinned under `from`, for copying into the current layout's maps under `to`.
    ///
    /// # Errors
    /// Fails if a map is missing or does not match the layout description.
    pub(super) fn open(theirs: Layout, from: &Pins, to: &Pins) -> Result<Self, Error> {
        let own = Layout::own();
        let map_copies = |kinds: &[MapKind]| -> Result<Vec<_>, Error> {
            kinds.iter().map(|kind| MapCopy::open(*kind, &theirs, from, to)).collect()
        };
        let broken = |reason: Incompatible| Error::of_map(map::TABLES, reason);
        let mut parts = Vec::new();
        for (name, offset) in theirs.parts().map_err(broken)? {
            parts.push((MapData::from_pin(from.map(name)).map_err(|error| Error::of_map(name, error))?, offset));
        }
        let mut sections = theirs.sections(&own).map_err(broken)?;
        for (name, offset) in PARTS {
            let info = MapData::from_pin(to.map(name)).and_then(|map| map.info());
            let info = info.map_err(|error| Error::of_map(name, error))?;
            let end = offset + info.value_size() as usize * info.max_entries() as usize;
            // Only a part with a single section may be smaller than this version's maximum.
            for section in sections.iter_mut().filter(|section| section.to == offset && offset > 0) {
                section.room = section.room.min((end - offset) / section.element.to);
            }
        }
        Ok(Self {
            id: parts[0].0.info().map_err(|error| Error::of_map(map::TABLES, error))?.id(),
            tables: MappedWords::new(&parts, theirs.tables_size())
                .map_err(|error| Error::of_map(map::TABLES, error))?,
            sections,
            config: map_copies(&CONFIG_MAPS)?,
            flow_state: map_copies(&FLOW_STATE_MAPS)?,
            theirs,
        })
    }

    /// Builds the error that reports this source layout as unsupported.
    pub(super) fn unsupported(&self, why: &str) -> Error {
        unsupported_layout(self.theirs.version, Some(&self.theirs), why)
    }
}
