//! Checks that the lab's servers can decapsulate tunnelled packets on this machine.

use std::fs::OpenOptions;
use std::io;
use std::process::{Command, Stdio};

/// The machine supports neither IPIP nor TUN devices.
#[derive(Debug, thiserror::Error)]
#[error(
    "servers need a TUN device, and /dev/net/tun cannot be opened ({0}); run as root, or `chmod 0666 /dev/net/tun`"
)]
pub struct NoDecapsulation(#[source] io::Error);

/// Fails unless servers can decapsulate, with the kernel's ipip or through a TUN device.
pub fn require_decapsulation() -> Result<(), NoDecapsulation> {
    let tun = OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/net/tun");
    match tun {
        Err(error) if !kernel_has_ipip() => Err(NoDecapsulation(error)),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns whether the kernel can create IPIP devices.
pub fn kernel_has_ipip() -> bool {
    // Probe in a temporary namespace, so that nothing is left behind.
    Command::new("unshare")
        .args(["-n", "ip", "link", "add", "probe", "type", "ipip"])
        .args(["local", "127.0.0.1"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}
