//! A memory-mapped page that the process shares with the BPF programs, without system calls.
#![expect(unsafe_code, reason = "aya cannot map an array into memory")]

use std::io;
use std::os::fd::AsFd;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

/// A mappable array map occupies whole pages.
const PAGE: usize = 4096;

/// A field of `struct shared`.
#[derive(Clone, Copy)]
pub(crate) enum SharedField {
    Deadline,
    Dropped,
    Epoch,
    Generation,
    Lost,
    Interface(u8),
}

/// This process's mapping of the page.
#[derive(Debug)]
pub(crate) struct SharedPage {
    base: NonNull<AtomicU64>,
}

// SAFETY: the page is only reached through atomics, and mapped until this value is dropped.
unsafe impl Send for SharedPage {}
// SAFETY: all access is through atomics.
unsafe impl Sync for SharedPage {}

impl SharedPage {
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

    pub(crate) fn field(&self, field: SharedField) -> &AtomicU64 {
        let index = match field {
            SharedField::Deadline => 0,
            SharedField::Dropped => 1,
            SharedField::Epoch => 2,
            SharedField::Generation => 3,
            SharedField::Lost => 4,
            SharedField::Interface(iface) => 6 + usize::from(iface),
        };
        // SAFETY: the mapping is a page, page aligned, lives as long as `self`, and `index` is
        // below 512.
        unsafe { self.base.add(index).as_ref() }
    }
}

impl Drop for SharedPage {
    fn drop(&mut self) {
        // SAFETY: the mapping made in `new`, which nothing else unmaps; every reference borrows
        // `self`.
        let unmapped = unsafe { munmap(self.base.as_ptr().cast(), PAGE) };
        debug_assert!(unmapped.is_ok());
    }
}
