//! A packet socket that receives only the replies to health checks.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use libc::{
    BPF_ABS, BPF_B, BPF_H, BPF_IND, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_K, BPF_LD, BPF_LDX, BPF_MSH,
    BPF_RET, BPF_W,
};

use super::{socket, vlan};
use crate::local::probe_refusals::{PORT_UNREACHABLE4, PORT_UNREACHABLE6};

const RECEIVE_BUFFER_BYTES: usize = 1 << 20;

/// A filter result that keeps the whole frame.
const ALL: u32 = 1 << 18;

/// The offset of the IP header in a frame.
const IP: u32 = 14;

/// Opens a socket that receives an interface's frames for one of the `own` addresses, if their
/// destination port is `first_port` or higher, or if they say "port unreachable". The socket can
/// also send raw frames.
pub(crate) fn open(interface_index: u32, own: &[IpAddr], first_port: u16) -> io::Result<OwnedFd> {
    let socket = socket::open(RECEIVE_BUFFER_BYTES)?;
    socket::set_filter(&socket, &mut filter(own, first_port)?)?;
    socket::bind(&socket, interface_index)?;
    Ok(socket)
}

/// Builds a classic BPF filter with one block of tests per address. A failed test jumps to the next
/// block.
fn filter(own: &[IpAddr], first_port: u16) -> io::Result<Vec<libc::sock_filter>> {
    let mut program = Vec::new();
    for address in own {
        let mut tests = Vec::new();
        let (version, destination_at, words) = match address {
            IpAddr::V4(v4) => (0x0800, IP + 16, vec![v4.to_bits()]),
            IpAddr::V6(v6) => {
                let words = v6.octets();
                let words = words.as_chunks::<4>().0.iter();
                let words = words.map(|word| u32::from_be_bytes(*word)).collect();
                (0x86dd, IP + 24, words)
            }
        };
        tests.push((BPF_LD | BPF_H | BPF_ABS, 12, BPF_JEQ, version));
        for (at, word) in (destination_at..).step_by(4).zip(words) {
            tests.push((BPF_LD | BPF_W | BPF_ABS, at, BPF_JEQ, word));
        }
        // TCP and UDP headers both start with the port numbers, so the filter ignores the protocol.
        // Other protocols are discarded in user space.
        let port = (
            BPF_LD | BPF_H | BPF_IND,
            IP + 2,
            BPF_JGE,
            u32::from(first_port),
        );
        // The length of an IPv4 header varies; an IPv6 one has 40 bytes.
        let (index, refusal) = match address {
            IpAddr::V4(_) => ((BPF_LDX | BPF_B | BPF_MSH, IP), PORT_UNREACHABLE4),
            IpAddr::V6(_) => ((BPF_LDX | BPF_W | libc::BPF_IMM, 40), PORT_UNREACHABLE6),
        };
        // Each test takes two instructions. Loading the index register and each return take one.
        let mut left = u8::try_from(2 * tests.len() + 7).map_err(io::Error::other)?;
        for (load, at, test, value) in tests {
            left -= 2;
            program.push(vlan::instruction(load, at, 0)?);
            program.push(jump(test, value, left)?);
        }
        program.push(vlan::instruction(index.0, index.1, 0)?);
        program.push(vlan::instruction(port.0, port.1, 0)?);
        program.push(jump(port.2, port.3, 1)?);
        program.push(vlan::instruction(BPF_RET | BPF_K, ALL, 0)?);
        // ICMP has its type and its code in the place of the source port.
        program.push(vlan::instruction(port.0, IP, 0)?);
        program.push(jump(BPF_JEQ, u16::from_be_bytes(refusal).into(), 1)?);
        program.push(vlan::instruction(BPF_RET | BPF_K, ALL, 0)?);
    }
    program.push(vlan::instruction(BPF_RET | BPF_K, 0, 0)?);
    Ok(program)
}

/// Builds a jump that skips `skipped` instructions if the test fails.
fn jump(test: u32, value: u32, skipped: u8) -> io::Result<libc::sock_filter> {
    let passing = vlan::instruction(BPF_JMP | test | BPF_K, value, 0)?;
    Ok(libc::sock_filter {
        jf: skipped,
        ..passing
    })
}
