//! Lets the pnet port recognize frames from other VLANs. The kernel strips the tag, and pnet cannot
//! read `PACKET_AUXDATA`, so a socket filter marks those frames by truncating them to a fixed
//! length.

use std::io;
use std::os::fd::AsFd;

use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W};

use super::socket;

/// The length in bytes to which the filter truncates frames from other VLANs. No real frame is this
/// short. The fast path's filter in atm.bpf.c replaces this filter, and uses the same length.
pub(super) const CUT_LEN: u32 = 12;
/// A filter result that keeps the whole frame.
const ALL: u32 = 1 << 18;

/// The offset at which a filter can load a packet's metadata (linux/filter.h).
const ANCILLARY: u32 = libc::SKF_AD_OFF.cast_unsigned();
const TAG_PRESENT: u32 = ANCILLARY + libc::SKF_AD_VLAN_TAG_PRESENT.cast_unsigned();
const TAG: u32 = ANCILLARY + libc::SKF_AD_VLAN_TAG.cast_unsigned();
/// Selects the VLAN identifier in a tag (IEEE 802.1Q). VLAN 0 only carries a priority.
const VLAN: u32 = 0x0fff;

/// Makes a packet socket truncate frames of other VLANs to [`CUT_LEN`].
pub(super) fn cut_tagged(socket: &impl AsFd) -> io::Result<()> {
    let load = |from| instruction(BPF_LD | BPF_W | BPF_ABS, from, 0);
    let skip_if_zero = |skipped| instruction(BPF_JMP | BPF_JEQ | BPF_K, 0, skipped);
    let give = |length| instruction(BPF_RET | BPF_K, length, 0);
    let mut filter = [
        load(TAG_PRESENT)?,
        skip_if_zero(4)?,
        load(TAG)?,
        instruction(BPF_ALU | BPF_AND | BPF_K, VLAN, 0)?,
        skip_if_zero(1)?,
        give(CUT_LEN)?,
        give(ALL)?,
    ];
    socket::set_filter(socket, &mut filter)
}

/// Builds a filter instruction. A jump skips `skipped` instructions if its test succeeds.
pub(super) fn instruction(code: u32, operand: u32, skipped: u8) -> io::Result<libc::sock_filter> {
    Ok(libc::sock_filter {
        code: u16::try_from(code).map_err(io::Error::other)?,
        jt: skipped,
        jf: 0,
        k: operand,
    })
}
