//! Attaches programs at an interface's tcx hooks without a link, so that they outlive this process.
//! These hooks exist from Linux 6.6 on, and run before any tc filter.
#![expect(unsafe_code, reason = "aya attaches to tcx only by links")]

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use crate::raw_map::bpf;

// The commands, attach types and flags of linux/bpf.h.
const PROG_ATTACH: libc::c_int = 8;
const PROG_DETACH: libc::c_int = 9;
const PROG_QUERY: libc::c_int = 16;
const TCX_INGRESS: u32 = 46;
const TCX_EGRESS: u32 = 47;
const BEFORE: u32 = 1 << 3;
const AFTER: u32 = 1 << 4;
const BY_ID: u32 = 1 << 5;

/// The most programs that a hook can have (`BPF_MPROG_MAX`).
const PROGRAMS_MAX: u32 = 64;

/// The member of `union bpf_attr` for `BPF_PROG_ATTACH` and `BPF_PROG_DETACH`.
#[repr(C)]
#[derive(Default)]
struct Attach {
    link: u32,
    program: u32,
    hook: u32,
    flags: u32,
    replaced: u32,
    relative: u32,
    expected_revision: u64,
}

/// The member of `union bpf_attr` for `BPF_PROG_QUERY`.
#[repr(C)]
#[derive(Default)]
struct Query {
    link: u32,
    hook: u32,
    flags: [u32; 2],
    ids: u64,
    count: u32,
    padding: u32,
    other_arrays: [u64; 3],
    revision: u64,
}

/// Returns the IDs of the programs at a hook of the link with this index, in the order of running.
pub fn programs(link: u32, egress: bool) -> io::Result<Vec<u32>> {
    query(link, egress).map(|(ids, _)| ids)
}

/// Detaches the program with this ID, if it is attached. It may be another process's.
pub fn detach(link: u32, egress: bool, id: u32) -> io::Result<()> {
    // Only CAP_SYS_ADMIN can open a program by its ID, so name its position. The revision makes the
    // call fail if that has changed.
    let (ids, expected_revision) = query(link, egress)?;
    let (flags, relative) = match ids.iter().position(|it| *it == id) {
        None => return Ok(()),
        Some(0) => (BEFORE, 0),
        Some(at) => (AFTER | BY_ID, ids[at - 1]),
    };
    let mut request = Attach {
        link,
        hook: hook(egress),
        flags,
        relative,
        expected_revision,
        ..Attach::default()
    };
    // SAFETY: this is the command's type, and it has no pointers.
    unsafe { bpf(PROG_DETACH, &mut request) }
}

/// Attaches a program ahead of all others.
pub(crate) fn attach_first(link: u32, egress: bool, program: BorrowedFd<'_>) -> io::Result<()> {
    attach(link, egress, program, BEFORE)
}

/// Attaches a program behind all others.
pub(crate) fn attach_last(link: u32, egress: bool, program: BorrowedFd<'_>) -> io::Result<()> {
    attach(link, egress, program, AFTER)
}

fn attach(link: u32, egress: bool, program: BorrowedFd<'_>, flags: u32) -> io::Result<()> {
    let program = program.as_raw_fd().cast_unsigned();
    let mut request = Attach {
        link,
        program,
        hook: hook(egress),
        flags,
        ..Attach::default()
    };
    // SAFETY: this is the command's type, and it has no pointers.
    unsafe { bpf(PROG_ATTACH, &mut request) }
}

fn query(link: u32, egress: bool) -> io::Result<(Vec<u32>, u64)> {
    let mut ids = vec![0_u32; PROGRAMS_MAX as usize];
    let mut request = Query {
        link,
        hook: hook(egress),
        ids: ids.as_mut_ptr().expose_provenance() as u64,
        count: PROGRAMS_MAX,
        ..Query::default()
    };
    // SAFETY: this is the command's type, and `ids` has room for `count` IDs.
    unsafe { bpf(PROG_QUERY, &mut request) }?;
    ids.truncate(request.count as usize);
    Ok((ids, request.revision))
}

const fn hook(egress: bool) -> u32 {
    if egress { TCX_EGRESS } else { TCX_INGRESS }
}
