//! Copies the contents of the `TABLES` map from one BPF map layout version to another.

use super::layout::{NoRoom, Section};
use crate::datapath::mmap::WordStore;

const WORD: usize = size_of::<u64>();

/// Block size in bytes for skipping all-zero regions, which make up most of the `TABLES` map.
const BLOCK: usize = 8_192;

/// Copies the given sections of the `TABLES` map from `from` to `to`, converting each element.
///
/// Blocks that are all zero in the source are skipped, so those blocks must already be zero in the destination. The
/// source map may be in use during the copy, but the destination map's programs must not be handling packets yet.
pub(super) fn copy(sections: &[Section], from: &impl WordStore, to: &mut impl WordStore) -> Result<(), NoRoom> {
    for Section { from: theirs, to: ours, count, room, element } in sections {
        let (mut read, mut converted) = (vec![0; element.from], vec![0; element.to]);
        let per_block = (BLOCK / element.from).max(1);
        for first in (0..*count).step_by(per_block) {
            let block = first..(first + per_block).min(*count);
            if from.are_zero((theirs + first * element.from) / WORD, block.len() * element.from / WORD) {
                continue;
            }
            for index in block {
                load(from, theirs + index * element.from, &mut read);
                if index < *room {
                    element.convert(&read, &mut converted)?;
                    store(to, ours + index * element.to, &converted);
                } else if read.iter().any(|byte| *byte != 0) {
                    return Err(NoRoom);
                }
            }
        }
    }
    Ok(())
}

fn load(words: &impl WordStore, at: usize, bytes: &mut [u8]) {
    for (word, bytes) in (at / WORD..).zip(bytes.chunks_exact_mut(WORD)) {
        bytes.copy_from_slice(&words.load(word).to_ne_bytes());
    }
}

fn store(words: &mut impl WordStore, at: usize, bytes: &[u8]) {
    for (at, bytes) in (at / WORD..).zip(bytes.as_chunks::<WORD>().0) {
        let word = u64::from_ne_bytes(*bytes);
        if words.load(at) != word {
            words.store(at, word);
        }
    }
}
