//! A memory-mapped page through which this process and the BPF programs share state without system
//! calls.
#![expect(unsafe_code, reason = "aya cannot map an array into memory")]

use std::io;
use std::os::fd::AsFd;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

/// The size of the mapping in bytes. A memory-mappable array map occupies whole pages.
const PAGE: usize = 4096;

/// A field of `struct shared`.
#[derive(Clone, Copy)]
pub(crate) enum SharedField {
    Deadline,
    Dropped,
    Epoch,
    Generation,
    Lost,
    HasRoles,
    Interface(u8),
}

/// This process's mapping of the page.
#[derive(Debug)]
pub(crate) struct SharedPage {
    base: NonNull<AtomicU64>,
}

// SAFETY: the page is accessed only through atomics, and stays mapped until this value is dropped.
unsafe impl Send for SharedPage {}
// SAFETY: all access is through atomics.
unsafe impl Sync for SharedPage {}

impl SharedPage {
    pub(crate) fn new(map: impl AsFd) -> io::Result<Self> {
        // SAFETY: the kernel chooses the address, so no existing mapping is affected.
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
            SharedField::HasRoles => 6,
            SharedField::Interface(iface) => 7 + usize::from(iface),
        };
        // SAFETY: the mapping is one aligned page that lives as long as `self`, and `index` is less
        // than 512, the number of `u64` values in a page.
        unsafe { self.base.add(index).as_ref() }
    }
}

impl Drop for SharedPage {
    fn drop(&mut self) {
        // SAFETY: `new` created this mapping, and nothing else unmaps it. Every reference into it
        // borrows `self`, so none is left.
        let unmapped = unsafe { munmap(self.base.as_ptr().cast(), PAGE) };
        debug_assert!(unmapped.is_ok());
    }
}
