//! A BPF map whose keys and values are zerocopy types, with the batch commands that aya lacks.
#![expect(unsafe_code, reason = "aya has no batch commands")]

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};

use aya::maps::MapData;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::flatten_error;

// The commands of linux/bpf.h.
const LOOKUP: libc::c_int = 1;
const GET_NEXT_KEY: libc::c_int = 4;
const DELETE: libc::c_int = 3;
const LOOKUP_AND_DELETE_BATCH: libc::c_int = 25;
const UPDATE_BATCH: libc::c_int = 26;
const DELETE_BATCH: libc::c_int = 27;

/// The member of `union bpf_attr` for one element.
#[repr(C)]
#[derive(Default)]
struct Element {
    map: u32,
    padding: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// The member of `union bpf_attr` for a batch.
#[repr(C)]
#[derive(Default)]
struct Batch {
    from: u64,
    next: u64,
    keys: u64,
    values: u64,
    count: u32,
    map: u32,
    flags: [u64; 2],
}

/// Invariant: the map's keys and values have the sizes of `K` and `V`.
pub(crate) struct RawMap<K, V> {
    fd: OwnedFd,
    types: PhantomData<fn(K, V)>,
}

impl<K: IntoBytes + Immutable, V: IntoBytes + Immutable> RawMap<K, V> {
    pub(crate) fn new(map: &MapData) -> io::Result<Self> {
        let info = map.info().map_err(flatten_error)?;
        let sizes = [info.key_size(), info.value_size()].map(|size| size as usize);
        if sizes != [size_of::<K>(), size_of::<V>()] {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(Self {
            fd: map.fd().as_fd().try_clone_to_owned()?,
            types: PhantomData,
        })
    }

    /// Writes a value, or removes the key. Returns false if a write has failed.
    pub(crate) fn set(&self, key: &K, value: Option<&V>) -> bool {
        let keys = std::slice::from_ref(key);
        match value {
            Some(value) => return self.write(keys, std::slice::from_ref(value)).is_empty(),
            None => self.remove(keys),
        }
        true
    }

    /// Writes the values in order. Removes each key for which that fails, and returns its index.
    pub(crate) fn write(&self, keys: &[K], values: &[V]) -> Vec<usize> {
        assert_eq!(keys.len(), values.len());
        let (mut at, mut failed) = (0, Vec::new());
        while at < keys.len() {
            // SAFETY: there are as many values as keys.
            at += unsafe { self.batch(UPDATE_BATCH, &keys[at..], pointer(&values[at..])) };
            if let Some(key) = keys.get(at..=at) {
                self.remove(key);
                failed.push(at);
                at += 1;
            }
        }
        failed
    }

    /// Removes these keys. A batch ends at a missing one, so the next begins after it.
    pub(crate) fn remove(&self, mut keys: &[K]) {
        while !keys.is_empty() {
            // SAFETY: this command reads no values.
            let done = unsafe { self.batch(DELETE_BATCH, keys, 0) };
            keys = keys.get(done + 1..).unwrap_or_default();
        }
    }

    /// Returns the start of a key's value.
    pub(crate) fn read<T: FromBytes>(&self, key: &K) -> Option<T> {
        let mut value = vec![0; size_of::<V>()];
        let mut request = self.element(pointer(key.as_bytes()), writable(&mut value));
        // SAFETY: this is the command's type, and both buffers have the map's sizes.
        unsafe { bpf(LOOKUP, &mut request) }.ok()?;
        Some(T::read_from_prefix(&value).ok()?.0)
    }

    /// Removes up to `most` keys of a hash map, from the bucket `cursor` on. Returns the bucket at
    /// which to continue, or `None` after the last one.
    pub(crate) fn clear_some(&self, cursor: u32, most: u32) -> Option<u32> {
        let buffer = |size| vec![0; size * most as usize];
        let (mut keys, mut values) = (buffer(size_of::<K>()), buffer(size_of::<V>()));
        let mut next = cursor.to_ne_bytes();
        let mut request = Batch {
            from: pointer(cursor.as_bytes()),
            next: writable(&mut next),
            keys: writable(&mut keys),
            values: writable(&mut values),
            count: most,
            map: self.fd.as_raw_fd().cast_unsigned(),
            ..Batch::default()
        };
        // SAFETY: this is the command's type, and the buffers have room for `count` elements.
        match unsafe { bpf(LOOKUP_AND_DELETE_BATCH, &mut request) } {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Ok(()) | Err(_) => Some(u32::from_ne_bytes(next)),
        }
    }

    /// Removes all keys one by one, and returns their number.
    pub(crate) fn clear(&self) -> usize {
        let mut key = vec![0; size_of::<K>()];
        let remove_first = || {
            // SAFETY: this is the type of both commands, and `key` has the map's size.
            unsafe {
                bpf(GET_NEXT_KEY, &mut self.element(0, writable(&mut key))).ok()?;
                bpf(DELETE, &mut self.element(pointer(&key), 0)).ok()
            }
        };
        std::iter::from_fn(remove_first).count()
    }

    fn element(&self, key: u64, value: u64) -> Element {
        Element {
            map: self.fd.as_raw_fd().cast_unsigned(),
            key,
            value,
            ..Element::default()
        }
    }

    /// Returns how many keys were done before the first failure.
    ///
    /// # Safety
    /// If the command reads values, `values` must point to one for each key.
    unsafe fn batch(&self, command: libc::c_int, keys: &[K], values: u64) -> usize {
        let count = u32::try_from(keys.len()).unwrap_or(u32::MAX);
        let mut request = Batch {
            keys: pointer(keys),
            values,
            count,
            map: self.fd.as_raw_fd().cast_unsigned(),
            ..Batch::default()
        };
        // SAFETY: this is the command's type. The caller vouches for `values`.
        match unsafe { bpf(command, &mut request) } {
            // A command that fails before its first key leaves the count as it was.
            Err(_) if request.count == count => 0,
            Ok(()) | Err(_) => request.count as usize,
        }
    }
}

fn pointer<T>(slice: &[T]) -> u64 {
    slice.as_ptr().expose_provenance() as u64
}

fn writable(bytes: &mut [u8]) -> u64 {
    bytes.as_mut_ptr().expose_provenance() as u64
}

/// # Safety
/// `T` must be the member of `union bpf_attr` for `command`, and its pointers must be valid.
pub(crate) unsafe fn bpf<T>(command: libc::c_int, request: &mut T) -> io::Result<()> {
    // SAFETY: the pointer and the size describe `request`. The caller vouches for its content.
    match unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            std::ptr::from_mut(request),
            size_of::<T>(),
        )
    } {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
