//! Parses and rewrites frames. The same code runs in the BPF programs on packet memory and in the host's tests on byte
//! slices, through the trait [`Frame`].
//!
//! Unless a function states that it checks the length, its caller must have checked that the header is complete.

pub mod arp;
pub mod bfd;
pub mod ethernet;
pub mod icmp;
pub mod ip;
pub mod ipv4;
pub mod ipv6;
pub mod liveness;
pub mod ndp;
pub mod transport;

#[cfg(test)]
#[expect(unsafe_code, reason = "reinterprets bytes as values")]
pub(crate) mod buffer;

use core::marker::PhantomData;

use crate::abi::Pod;

/// The largest offset for [`Frame::part_at`]: enough for two IP headers with options or extensions, and an ICMP header
/// between them.
pub const MAX_PART: usize = 508;

/// A header field of type `T`. Its value is in network byte order.
#[derive(Debug, Clone, Copy)]
pub struct Field<T> {
    /// Offset from the start of the header, in bytes.
    pub offset: usize,
    value: PhantomData<T>,
}

impl<T> Field<T> {
    #[must_use]
    pub const fn at(offset: usize) -> Self {
        Self { offset, value: PhantomData }
    }
}

/// A view of a frame, or of the part of a frame that starts at some header. Copies of the view refer to the same bytes.
///
/// Every access must be covered by a call of [`Self::has`] that has returned true. Otherwise, the verifier rejects the
/// program, and a test on the host panics.
pub trait Frame: Copy {
    /// Returns whether the frame has at least `len` bytes.
    fn has(self, len: usize) -> bool;

    /// Returns the part of the frame that starts at a constant offset.
    #[must_use]
    fn part(self, offset: usize) -> Self;

    /// Returns the part of the frame that starts at a variable offset, which must be a multiple of 4 and at most
    /// [`MAX_PART`]. Call [`Self::has`] on the result before reading it.
    #[must_use]
    fn part_at(self, offset: usize) -> Self;

    /// Reads the bytes at `offset`, without swapping them.
    fn read<T: Pod>(self, offset: usize) -> T;

    /// Writes the bytes at `offset`, without swapping them.
    fn write<T: Pod>(self, offset: usize, value: T);

    /// Reads a field of the header at which this view starts.
    #[inline(always)]
    fn load<T: Pod>(self, field: Field<T>) -> T {
        self.read(field.offset)
    }

    /// Writes a field of the header at which this view starts.
    #[inline(always)]
    fn store<T: Pod>(self, field: Field<T>, value: T) {
        self.write(field.offset, value);
    }
}
