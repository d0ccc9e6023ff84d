//! TUN devices, through which a process exchanges IP packets with the kernel
//! (Documentation/networking/tuntap.rst in Linux).
#![expect(
    unsafe_code,
    reason = "TUNSETIFF and TUNSETCARRIER have no safe wrapper"
)]

use std::ffi::c_int;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::mem;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;

/// A TUN device. It disappears with its routes when this value is dropped or the process dies.
///
/// Each read or write transfers one packet after a 10-byte virtio-net header, and never blocks.
#[derive(Debug)]
pub struct Tun(File);

impl Tun {
    /// Creates the device in the calling thread's network namespace. Fails if a device called
    /// `name` already exists.
    pub fn create(name: &str) -> io::Result<Self> {
        let nonblocking = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).custom_flags(nonblocking);
        let file = options.open("/dev/net/tun").map_err(|error| {
            if error.kind() != io::ErrorKind::PermissionDenied {
                return error;
            }
            // The daemon is not root. Mode 0666 is safe, because creating a device needs
            // CAP_NET_ADMIN.
            let remedy = "/dev/net/tun needs mode 0666, as udev sets it";
            io::Error::new(error.kind(), format!("{error}; {remedy}"))
        })?;
        // SAFETY: `ifreq` is a C struct of integers and a union of plain data; all zeroes is a
        // valid value.
        let mut request: libc::ifreq = unsafe { mem::zeroed() };
        // The last byte stays zero: the kernel reads the name as a C string.
        let room = request.ifr_name.len() - 1;
        if name.len() > room {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
            *to = libc::c_char::from_ne_bytes([from]);
        }
        let flags = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR | libc::IFF_TUN_EXCL;
        request.ifr_ifru.ifru_flags = u16::try_from(flags)
            .map_err(io::Error::other)?
            .cast_signed();
        // SAFETY: TUNSETIFF reads and writes a single `ifreq`. `request` has that type and is
        // mutably borrowed for the call.
        check_result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })?;
        Ok(Self(file))
    }

    /// Turns the carrier on or off. With `ignore_routes_with_linkdown`, the kernel skips the routes
    /// of a device that has no carrier.
    pub(crate) fn set_carrier(&self, has_carrier: bool) -> io::Result<()> {
        let has_carrier = c_int::from(has_carrier);
        // SAFETY: TUNSETCARRIER reads a single `int`, and `has_carrier` outlives the call.
        check_result(unsafe {
            libc::ioctl(
                self.0.as_raw_fd(),
                libc::TUNSETCARRIER,
                &raw const has_carrier,
            )
        })
    }
}

fn check_result(result: c_int) -> io::Result<()> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}

impl Read for Tun {
    fn read(&mut self, packet: &mut [u8]) -> io::Result<usize> {
        self.0.read(packet)
    }
}

impl Write for Tun {
    fn write(&mut self, packet: &[u8]) -> io::Result<usize> {
        self.0.write(packet)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsFd for Tun {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
