//! Memory through which this process and the BPF programs share state without system calls.
#![expect(unsafe_code, reason = "aya cannot map an array into memory")]

use std::io;
use std::os::fd::AsFd;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering, fence};

use dataplane_maps::{CYCLES_MAX, LOADS_MAX, VOTERS_MAX, Voter};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

pub(crate) const TICKETS: u16 = 2048;

/// The twin of `struct shared`, which documents the fields. Only their offsets are used.
#[repr(C)]
pub(crate) struct Shared {
    pub(crate) deadline: u64,
    pub(crate) dropped: u64,
    pub(crate) epoch: u64,
    pub(crate) lost: u64,
    pub(crate) paused_until: u64,
    pub(crate) roles: u64,
    pub(crate) bindings_epoch: u64,
    pub(crate) version: u64,
    pub(crate) rules_scope: u64,
    pub(crate) routes_scope: u64,
    pub(crate) wake_at: u64,
    pub(crate) fence_always: u64,
    pub(crate) round: u64,
    pub(crate) screens: u64,
    pub(crate) refused: u64,
    pub(crate) interfaces: [u64; 256],
    pub(crate) macs: [u64; 256],
    pub(crate) has_unreported: u64,
    pub(crate) unreported: [u64; 1024],
    pub(crate) hops: u64,
    pub(crate) stamp: [u64; 3],
    pub(crate) key: [u64; 2],
    pub(crate) voters: [Voter; VOTERS_MAX],
    pub(crate) tickets: [u64; TICKETS as usize],
    pub(crate) last_ticket: u64,
    pub(crate) turns: [u64; CYCLES_MAX as usize],
    pub(crate) loads: [u64; LOADS_MAX as usize],
}

/// Expands to the index of the word at which a field of [`Shared`] begins.
macro_rules! field {
    ($name:ident) => {
        std::mem::offset_of!($crate::shared::Shared, $name) / 8
    };
}
pub(crate) use field;

/// This process's mapping of `struct shared`.
#[derive(Debug)]
pub(crate) struct SharedPage(Mapping);

impl SharedPage {
    pub(crate) fn new(map: impl AsFd) -> io::Result<Self> {
        Mapping::new(map, 0, size_of::<Shared>(), true).map(Self)
    }

    pub(crate) fn word(&self, index: usize) -> &AtomicU64 {
        self.0.word(index)
    }

    pub(crate) fn load(&self, index: usize) -> u64 {
        self.word(index).load(Ordering::Relaxed)
    }

    pub(crate) fn store(&self, index: usize, value: u64) {
        self.word(index).store(value, Ordering::Release);
    }

    pub(crate) fn store_all(&self, first: usize, values: &[u64]) {
        (first..)
            .zip(values)
            .for_each(|(at, it)| self.store(at, *it));
    }
}

/// A part of a BPF map in this process's memory, as an array of 64-bit words.
#[derive(Debug)]
pub(crate) struct Mapping {
    base: NonNull<AtomicU64>,
    /// The size in bytes.
    len: usize,
    is_writable: bool,
}

// SAFETY: the memory is accessed only through atomics, and stays mapped until this is dropped.
unsafe impl Send for Mapping {}
// SAFETY: all access is through atomics.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps `len` bytes from `offset`, which must be a multiple of the page size.
    pub(crate) fn new(
        map: impl AsFd,
        offset: usize,
        len: usize,
        is_writable: bool,
    ) -> io::Result<Self> {
        let mut access = ProtFlags::READ;
        access.set(ProtFlags::WRITE, is_writable);
        let (anywhere, offset) = (std::ptr::null_mut(), offset as u64);
        // SAFETY: the kernel chooses the address, so no existing mapping is affected.
        let base = unsafe { mmap(anywhere, len, access, MapFlags::SHARED, map, offset)? };
        let base = NonNull::new(base.cast());
        Ok(Self {
            base: base.ok_or_else(|| io::Error::other("mmap gave address 0"))?,
            len,
            is_writable,
        })
    }

    /// Returns a word of a writable mapping. Panics if `index` is out of bounds.
    pub(crate) fn word(&self, index: usize) -> &AtomicU64 {
        assert!(self.is_writable);
        self.get(index)
    }

    /// Reads a word with acquire ordering. Panics if `index` is out of bounds.
    pub(crate) fn read(&self, index: usize) -> u64 {
        // Only a relaxed load is defined for read-only memory.
        let word = self.get(index).load(Ordering::Relaxed);
        fence(Ordering::Acquire);
        word
    }

    fn get(&self, index: usize) -> &AtomicU64 {
        assert!(index < self.len / 8);
        // SAFETY: the mapping is aligned, lives as long as `self`, and contains this word.
        unsafe { self.base.add(index).as_ref() }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `new` created this mapping, and nothing else unmaps it. Every reference into it
        // borrows `self`, so none is left.
        let unmapped = unsafe { munmap(self.base.as_ptr().cast(), self.len) };
        debug_assert!(unmapped.is_ok());
    }
}
