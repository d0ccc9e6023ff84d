//! Unmaps the program's own pages, most of which only the start has needed.
#![expect(
    unsafe_code,
    reason = "dl_iterate_phdr and madvise have no safe wrappers; each block says why it holds"
)]

use std::ffi::{c_int, c_void};
use std::{ptr, slice};

use rustix::mm::{Advice, madvise};

/// Takes the code and the constants out of the resident memory. They stay in the page cache, and
/// the kernel maps those that are used again.
pub fn release_startup_pages() {
    // SAFETY: the callback has the signature that dl_iterate_phdr(3) asks for, and needs no data.
    unsafe { libc::dl_iterate_phdr(Some(release), ptr::null_mut()) };
}

/// Returns 1, so that it is called only for the first object, which is the program.
unsafe extern "C" fn release(object: *mut libc::dl_phdr_info, _: usize, _: *mut c_void) -> c_int {
    // SAFETY: the loader passes a valid description, which points to that many headers.
    let (base, headers) = unsafe {
        let object = &*object;
        let headers = slice::from_raw_parts(object.dlpi_phdr, object.dlpi_phnum.into());
        (object.dlpi_addr, headers)
    };
    let page = rustix::param::page_size();
    for header in headers {
        if header.p_type == libc::PT_LOAD
            && header.p_flags & libc::PF_W == 0
            && let Ok(start) = usize::try_from(base + header.p_vaddr)
            && let Ok(len) = usize::try_from(header.p_filesz)
        {
            // A writable segment may share the first or the last page.
            let (start, end) = (start.next_multiple_of(page), (start + len) / page * page);
            let (at, len) = (
                ptr::without_provenance_mut(start),
                end.saturating_sub(start),
            );
            // SAFETY: nothing has written to these pages, so the file restores the same bytes.
            let _stays_if_locked = unsafe { madvise(at, len, Advice::LinuxDontNeed) };
        }
    }
    1
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::hint::black_box;
    use std::os::unix::fs::FileExt;

    use super::*;

    /// The kernel maps up to 2 MiB around a fault, so nothing else brings back its middle.
    static CONSTANT: [u8; 5 << 20] = [7; 5 << 20];

    #[test]
    fn a_page_leaves_the_resident_memory_and_keeps_its_bytes() {
        let middle = black_box(&CONSTANT[CONSTANT.len() / 2]);
        let is_resident = || {
            let page = ptr::from_ref(middle).addr() / rustix::param::page_size();
            let (pages, mut entry) = (File::open("/proc/self/pagemap").unwrap(), [0; 8]);
            pages.read_exact_at(&mut entry, 8 * page as u64).unwrap();
            u64::from_ne_bytes(entry) >> 63 == 1
        };
        assert_eq!((*black_box(middle), is_resident()), (7, true));
        release_startup_pages();
        assert!(!is_resident());
        assert_eq!(*black_box(middle), 7);
    }
}
