//! AF_PACKET socket operations that `rustix` lacks (packet(7), netdevice(7)).
#![expect(
    unsafe_code,
    reason = "socket options and ioctls of packet(7) exist only as C structures"
)]

use std::ffi::c_int;
use std::io;
use std::mem::{size_of, zeroed};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

/// The send buffer size, which is enough for four full outboxes.
const SEND_BUFFER_BYTES: usize = 4 << 20;

/// Opens a packet socket that receives nothing until it is bound. The kernel doubles
/// `receive_buffer_bytes` for its bookkeeping (socket(7)).
pub(super) fn open(receive_buffer_bytes: usize) -> io::Result<OwnedFd> {
    let socket = socket_with(
        AddressFamily::PACKET,
        SocketType::RAW,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    )?;
    // Linux before 4.20 lacks this option. The ports then skip the outgoing frames themselves.
    match set_option(&socket, libc::PACKET_IGNORE_OUTGOING, &1_i32) {
        Err(error) if error.raw_os_error() == Some(libc::ENOPROTOOPT) => {}
        set => set?,
    }
    // SO_RCVBUFFORCE needs CAP_NET_ADMIN in the initial user namespace. Fall back to SO_RCVBUF,
    // which is capped at `net.core.rmem_max`.
    if rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, receive_buffer_bytes)
        .is_err()
    {
        rustix::net::sockopt::set_socket_recv_buffer_size(&socket, receive_buffer_bytes)?;
    }
    enlarge_send_buffer(&socket)?;
    Ok(socket)
}

/// Sets the send buffer to [`SEND_BUFFER_BYTES`], or as close to that as we are allowed.
pub(super) fn enlarge_send_buffer(socket: &impl AsFd) -> io::Result<()> {
    if rustix::net::sockopt::set_socket_send_buffer_size_force(socket, SEND_BUFFER_BYTES).is_err() {
        rustix::net::sockopt::set_socket_send_buffer_size(socket, SEND_BUFFER_BYTES)?;
    }
    Ok(())
}

/// Returns the address of an interface and a protocol.
pub(super) fn address(interface_index: u32, protocol: c_int) -> io::Result<libc::sockaddr_ll> {
    // SAFETY: `sockaddr_ll` is a C struct of integers, so all zeroes is a valid value.
    let mut address: libc::sockaddr_ll = unsafe { zeroed() };
    address.sll_family = u16::try_from(libc::AF_PACKET).map_err(io::Error::other)?;
    address.sll_protocol = u16::try_from(protocol).map_err(io::Error::other)?.to_be();
    address.sll_ifindex = c_int::try_from(interface_index).map_err(io::Error::other)?;
    Ok(address)
}

/// Sends one frame with this address instead of the socket's. Does not block.
pub(super) fn send_to(socket: &impl AsFd, bytes: &[u8], to: &libc::sockaddr_ll) -> io::Result<()> {
    // SAFETY: both pointers and lengths are those of live values, which the call only reads.
    let result = unsafe {
        libc::sendto(
            socket.as_fd().as_raw_fd(),
            bytes.as_ptr().cast(),
            bytes.len(),
            libc::MSG_DONTWAIT,
            std::ptr::from_ref(to).cast(),
            length_of::<libc::sockaddr_ll>()?,
        )
    };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}

/// Binds the socket to an interface, after which it receives frames of all protocols.
pub(super) fn bind(socket: &impl AsFd, interface_index: u32) -> io::Result<()> {
    let address = address(interface_index, libc::ETH_P_ALL)?;
    // SAFETY: the pointer and the length are those of a live `sockaddr_ll`, which the call only
    // reads.
    let result = unsafe {
        libc::bind(
            socket.as_fd().as_raw_fd(),
            (&raw const address).cast(),
            length_of::<libc::sockaddr_ll>()?,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Sets the mark on packets that the socket sends (`SO_MARK`).
pub(super) fn set_mark(socket: &impl AsFd, mark: u32) -> io::Result<()> {
    set_option_at(socket, libc::SOL_SOCKET, libc::SO_MARK, &mark)
}

/// Attaches a classic BPF filter, which returns how many bytes of each frame to keep
/// (`SO_ATTACH_FILTER`, socket(7)).
pub(super) fn set_filter(
    socket: &impl AsFd,
    instructions: &mut [libc::sock_filter],
) -> io::Result<()> {
    // The kernel copies the instructions during the call, and does not keep the pointer.
    let program = libc::sock_fprog {
        len: u16::try_from(instructions.len()).map_err(io::Error::other)?,
        filter: instructions.as_mut_ptr(),
    };
    set_option_at(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)
}

/// Sets a `SOL_PACKET` socket option. `T` must be the C type that packet(7) specifies for the
/// option.
pub(super) fn set_option<T: Copy>(socket: &impl AsFd, option: c_int, value: &T) -> io::Result<()> {
    set_option_at(socket, libc::SOL_PACKET, option, value)
}

fn set_option_at<T: Copy>(
    socket: &impl AsFd,
    level: c_int,
    option: c_int,
    value: &T,
) -> io::Result<()> {
    // SAFETY: the pointer and the length describe a live `T`, which the call only reads. The caller
    // keeps alive anything that `T` points to.
    let result = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            level,
            option,
            std::ptr::from_ref(value).cast(),
            length_of::<T>()?,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Returns how many frames the kernel has dropped since the last call (`PACKET_STATISTICS`).
pub(super) fn take_drops(socket: &impl AsFd) -> u64 {
    let mut stats = libc::tpacket_stats {
        tp_packets: 0,
        tp_drops: 0,
    };
    let Ok(mut length) = length_of::<libc::tpacket_stats>() else {
        return 0;
    };
    // SAFETY: the kernel writes at most `length` bytes, which is the size of `stats`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_STATISTICS,
            (&raw mut stats).cast(),
            &raw mut length,
        )
    };
    if result == 0 {
        u64::from(stats.tp_drops)
    } else {
        0
    }
}

/// Returns the address of the next frame, and leaves that frame in the queue. Does not block.
pub(super) fn peek_address(socket: &impl AsFd) -> io::Result<libc::sockaddr_ll> {
    // SAFETY: `sockaddr_ll` is a C struct of integers, so all zeroes is a valid value.
    let mut address: libc::sockaddr_ll = unsafe { zeroed() };
    let mut length = length_of::<libc::sockaddr_ll>()?;
    // The kernel refuses a buffer that cannot hold the virtio-net header.
    let mut header = [0_u8; super::VNET_HDR_LEN];
    // SAFETY: the kernel writes at most the given lengths, which are those of the two buffers.
    let result = unsafe {
        libc::recvfrom(
            socket.as_fd().as_raw_fd(),
            header.as_mut_ptr().cast(),
            header.len(),
            libc::MSG_PEEK | libc::MSG_DONTWAIT,
            (&raw mut address).cast(),
            &raw mut length,
        )
    };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(address)
    }
}

/// Returns when the most recently read frame arrived, in nanoseconds of `CLOCK_REALTIME`
/// (`SIOCGSTAMPNS`, socket(7)). The first call turns timestamps on and returns `None`.
pub(super) fn last_stamp(socket: &impl AsFd) -> Option<u64> {
    /// The ioctl number from asm-generic/sockios.h. Among 64-bit Linux targets, only SPARC and MIPS
    /// differ.
    const SIOCGSTAMPNS: libc::Ioctl = 0x8907;
    let mut stamp = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: this ioctl writes a single `timespec`, and `stamp` has that type.
    let result = unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), SIOCGSTAMPNS, &raw mut stamp) };
    if result != 0 || stamp.tv_sec <= 0 {
        return None;
    }
    let (seconds, nanos) = (
        u64::try_from(stamp.tv_sec).ok()?,
        u64::try_from(stamp.tv_nsec).ok()?,
    );
    seconds.checked_mul(1_000_000_000)?.checked_add(nanos)
}

pub(super) fn length_of<T>() -> io::Result<libc::socklen_t> {
    libc::socklen_t::try_from(size_of::<T>()).map_err(io::Error::other)
}
