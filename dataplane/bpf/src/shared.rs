//! The words that the programs and the process share, without system calls.
#![expect(unsafe_code, reason = "aya cannot map an array into memory")]

use std::io;
use std::os::fd::AsFd;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

/// An array map that can be mapped takes whole pages.
const PAGE: usize = 4096;

/// A field of `struct shared`.
#[derive(Clone, Copy)]
pub(crate) enum Word {
    Deadline,
    Dropped,
    Epoch,
    Generation,
    Lost,
    Interface(u8),
}

/// The map's page in this process.
#[derive(Debug)]
pub(crate) struct Shared {
    base: NonNull<AtomicU64>,
}

// SAFETY: the page is only reached through atomics, and mapped until this value is dropped.
unsafe impl Send for Shared {}
// SAFETY: as above.
unsafe impl Sync for Shared {}

impl Shared {
    pub(crate) fn new(map: impl AsFd) -> io::Result<Self> {
        // SAFETY: no address is asked for, so no existing mapping is touched.
        let base = unsafe {
            mmap(
                std::ptr::null_mut(),
                PAGE,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED,
                map,
                0,
            )?
        };
        NonNull::new(base.cast())
            .map(|base| Self { base })
            .ok_or_else(|| io::Error::other("mmap gave address 0"))
    }

    pub(crate) fn word(&self, word: Word) -> &AtomicU64 {
        let index = match word {
            Word::Deadline => 0,
            Word::Dropped => 1,
            Word::Epoch => 2,
            Word::Generation => 3,
            Word::Lost => 4,
            Word::Interface(iface) => 6 + usize::from(iface),
        };
        // SAFETY: the mapping is a page, page aligned, lives as long as `self`, and `index` is
        // below 512.
        unsafe { self.base.add(index).as_ref() }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // SAFETY: the mapping made in `new`, which nothing else unmaps; every reference borrows
        // `self`.
        let unmapped = unsafe { munmap(self.base.as_ptr().cast(), PAGE) };
        debug_assert!(unmapped.is_ok());
    }
}
