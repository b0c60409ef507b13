//! Splits one fuzz input into a sequence of messages, for targets that keep state.
//!
//! A record is a tag byte, a length as two bytes in little-endian order, and the content. A length that exceeds the
//! input selects the rest of it.

/// Maximum number of records that are read from one input.
const MAX_RECORDS: usize = 32;

/// Returns the tag and content of each record.
pub(crate) fn read(mut input: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let next = move || {
        let (&[tag, low, high], rest) = input.split_first_chunk()?;
        let content;
        (content, input) = rest.split_at(rest.len().min(u16::from_le_bytes([low, high]).into()));
        Some((tag, content))
    };
    std::iter::from_fn(next).take(MAX_RECORDS)
}

/// Encodes one record.
pub(crate) fn write(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = u16::try_from(content.len()).expect("a seed is shorter than 64 KiB");
    [&[tag], &length.to_le_bytes()[..], content].concat()
}
