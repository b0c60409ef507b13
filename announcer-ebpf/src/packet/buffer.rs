//! A [`Frame`] over a byte slice, for tests. It panics on an access out of bounds, which the verifier would reject in a
//! program.

use core::cell::Cell;

use super::{Frame, Pod};

#[derive(Debug, Clone, Copy)]
pub(crate) struct Buffer<'a>(&'a [Cell<u8>]);

impl<'a> Buffer<'a> {
    pub(crate) fn new(bytes: &'a mut [u8]) -> Self {
        Self(Cell::from_mut(bytes).as_slice_of_cells())
    }
}

impl Frame for Buffer<'_> {
    fn has(self, len: usize) -> bool {
        self.0.len() >= len
    }

    fn part(self, offset: usize) -> Self {
        Self(self.0.get(offset..).unwrap_or_default())
    }

    fn part_at(self, offset: usize) -> Self {
        assert!(offset.is_multiple_of(4) && offset <= super::MAX_PART);
        Self(self.0.get(offset..).unwrap_or_default())
    }

    fn read<T: Pod>(self, offset: usize) -> T {
        let bytes = &self.0[offset..offset + size_of::<T>()];
        // SAFETY: the slice has the value's size, and any bits are a valid `Pod`.
        unsafe { bytes.as_ptr().cast::<T>().read_unaligned() }
    }

    fn write<T: Pod>(self, offset: usize, value: T) {
        let bytes = &self.0[offset..offset + size_of::<T>()];
        // SAFETY: the slice has the value's size, its cells may be written through a shared reference, and a `Pod`
        // has no uninitialized bytes.
        unsafe { bytes.as_ptr().cast::<T>().cast_mut().write_unaligned(value) }
    }
}
