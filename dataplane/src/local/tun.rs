//! TUN devices: whoever holds one gets the IP packets that the kernel routes into it, and gives it packets as if they had arrived
//! there (Linux: Documentation/networking/tuntap.rst).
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

/// A TUN device. It is gone with this value, also when the process is killed, and so are its routes.
///
/// Each read and each write is one packet behind a virtio-net header of 10 bytes, and never waits.
#[derive(Debug)]
pub struct Tun(File);

impl Tun {
    /// Makes the device `name` in this thread's network namespace. There must be none.
    pub fn create(name: &str) -> io::Result<Self> {
        let nonblocking = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).custom_flags(nonblocking);
        let file = options.open("/dev/net/tun")?;
        // SAFETY: `ifreq` is a C struct of integers and a union of plain data; all zeroes is a valid value.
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
        // SAFETY: TUNSETIFF reads and writes one `ifreq`, and `request` is one, borrowed mutably for the call.
        check_result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })?;
        Ok(Self(file))
    }

    /// Plugs its cable in, or out: the kernel passes over the routes of a device without one, if it is told to
    /// (`ignore_routes_with_linkdown`).
    pub(crate) fn set_carrier(&self, has_carrier: bool) -> io::Result<()> {
        let has_carrier = c_int::from(has_carrier);
        // SAFETY: TUNSETCARRIER reads one `int`, which lives here.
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
