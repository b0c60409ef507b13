//! Parses and rewrites frames. The same code runs in the BPF programs on packet memory and in the host's tests on byte
//! slices, through the trait [`Frame`].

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
pub(crate) mod buffer;

/// The largest offset for [`Frame::part_at`]: enough for two IP headers with options or extensions, and an ICMP header
/// between them.
pub const MAX_PART: usize = 508;

/// A view of a frame, or of the part of a frame that starts at some header. Copies of the view refer to the same bytes.
pub trait Frame: Copy {
    /// Returns whether the frame has at least `len` bytes.
    fn has(self, len: usize) -> bool;

    /// Returns the part of the frame that starts at `offset`.
    ///
    /// # Safety
    /// The caller must check that the frame has at least `offset` bytes, with `has(offset)`. The check may come before
    /// or after this call, but must succeed before the returned part is read.
    #[must_use]
    unsafe fn part(self, offset: usize) -> Self;

    /// Returns the part of the frame that starts at a variable offset, which must be a multiple of 4 and at most
    /// [`MAX_PART`]. Call [`Self::has`] on the result before reading it.
    #[must_use]
    fn part_at(self, offset: usize) -> Self;

    /// Reads an integer or a byte array at `offset`, without swapping bytes.
    ///
    /// # Safety
    /// `has(offset + size_of::<T>())` has returned true.
    unsafe fn load<T: Copy>(self, offset: usize) -> T;

    /// Writes an integer or a byte array at `offset`, without swapping bytes.
    ///
    /// # Safety
    /// `has(offset + size_of::<T>())` has returned true.
    unsafe fn store<T: Copy>(self, offset: usize, value: T);
}
