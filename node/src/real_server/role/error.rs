//! Errors of the server role. Each message names the problem and the remedy.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use super::{TUNNEL_DEVICE, TUNNEL_DEVICE_6IN4, VIPS_MAX};
use crate::host::filter::FilterError;

/// An error while setting up, updating or removing the server role.
#[derive(Debug, thiserror::Error)]
pub enum ServerRoleError {
    /// The process lacks the named capability.
    #[error(
        "the server role needs {0}, which this process does not have: start atmd as root, or give its \
         systemd unit AmbientCapabilities=CAP_NET_ADMIN CAP_NET_RAW"
    )]
    NoPermission(&'static str),
    /// The kernel has no tunnel devices, and no TUN device can be created.
    #[error(
        "cannot receive the tunnel: the kernel has no device for it (ipip, sit, ip6tnl), and /dev/net/tun cannot be \
         used ({source}): run `modprobe tun`, boot a kernel with such devices, or use the forwarding method `direct` \
         for this server"
    )]
    NoTun { source: io::Error },
    /// The configured interface does not exist.
    #[error("no interface named {0}: set `interfaces` in atmd.toml to names that `ip link` shows")]
    NoInterface(String),
    /// A VIP is assigned to an interface other than `lo`, where the host would answer ARP or
    /// neighbour solicitations for it.
    #[error(
        "the VIP {vip} is an address of this host's interface {interface}, which would answer for it beside the ATM: \
         remove it there (`ip addr del {vip} dev {interface}`) or choose another VIP"
    )]
    VipIsHostAddress { vip: IpAddr, interface: String },
    /// kube-proxy would make the VIPs that it translates local addresses.
    #[error(
        "kube-proxy's IPVS mode is not supported: use iptables or nftables, and run `ip link del \
         kube-ipvs0`"
    )]
    KubeProxyUsesIpvs,
    /// A VIP is not a unicast address.
    #[error("{0} cannot be a VIP: choose a unicast address of the network")]
    NotUnicast(IpAddr),
    /// A VIP is an IPv6 address, but IPv6 is disabled.
    #[error(
        "the VIP {vip} is IPv6, which is off on {interface}: set \
         net.ipv6.conf.{interface}.disable_ipv6=0, or leave the VIP to other servers"
    )]
    NoIpv6 { vip: IpAddr, interface: String },
    /// An IPv6 VIP was added while the kernel's tunnel device only handles IPv4.
    #[error(
        "the VIP {0} is IPv6, and the tunnel of this host only carries IPv4: restart atmd here"
    )]
    TunnelWithoutIpv6(IpAddr),
    /// The plan has more than [`VIPS_MAX`] VIPs.
    #[error(
        "{0} VIPs are too many for one server, which can have {VIPS_MAX}: spread them over more hosts"
    )]
    TooManyVips(usize),
    /// The interface's MTU is too small for a tunnelled TCP segment.
    #[error(
        "the MTU {mtu} of {interface} leaves no room for TCP inside the tunnel: raise it to {needed} or more"
    )]
    MtuTooSmall {
        interface: String,
        mtu: u32,
        /// The smallest usable MTU, in bytes.
        needed: u32,
    },
    /// The role's nftables table could not be changed.
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// A device or table with one of the role's names exists, but is not in the journal.
    #[error(
        "{what} already exists, and this atmd did not make it: stop the other atmd, or remove it with `{remedy}`"
    )]
    Occupied {
        /// The name of the existing link.
        what: String,
        /// The shell command that removes the link.
        remedy: String,
    },
    /// Another process holds the journal lock in the same state directory.
    #[error("another process uses {0}: stop the other atmd, or give this one its own data_dir")]
    Busy(PathBuf),
    /// A sysctl could not be read or written.
    #[error(
        "cannot set {path} ({source}): in a container, mount /proc/sys writable or set it from outside"
    )]
    Sysctl {
        /// The sysctl's path under /proc/sys.
        path: PathBuf,
        source: io::Error,
    },
    /// A netlink request failed.
    #[error("the kernel refuses to {action} ({source}): look at `ip addr` and `dmesg`")]
    Netlink {
        /// The failed operation, as a verb phrase.
        action: String,
        source: io::Error,
    },
    /// The raw sockets or the thread for decapsulation could not be created.
    #[error(
        "cannot start tunnel decapsulation ({source}): see the limits of this process (`ulimit -a`)"
    )]
    Decapsulator { source: io::Error },
    /// The journal could not be read or written. No change is made without a journal entry.
    #[error(
        "cannot write the journal {path} ({source}): make its directory writable, and free some space"
    )]
    Journal {
        /// The path of the journal or its lock file.
        path: PathBuf,
        source: io::Error,
    },
    /// A previous run's journal cannot be parsed, so its changes are unknown.
    #[error(
        "the journal {path} is damaged ({reason}): undo by hand what it lists (VIPs: `ip addr del VIP dev lo`; \
         links: `ip link del {TUNNEL_DEVICE}`, `ip link del {TUNNEL_DEVICE_6IN4}`; tables: `nft delete table inet atm_server`, \
         `nft delete table arp atm_arp`; rules: `ip rule del table 7411`, `ip -6 rule del table 7411`; sysctls) or reboot, \
         then delete the file"
    )]
    CorruptJournal { path: PathBuf, reason: String },
    /// Some changes could not be undone. The journal is kept, and the next start tries again.
    #[error("cannot undo everything that {path} lists ({}): fix that and start atmd again", failures.join("; "))]
    Incomplete {
        path: PathBuf,
        /// One message per change that could not be undone.
        failures: Vec<String>,
    },
}

/// Returns a function that converts a netlink error into a [`ServerRoleError`]. `action` is the
/// verb phrase that follows "the kernel refuses to" in the message.
pub(super) fn refused(action: String) -> impl FnOnce(io::Error) -> ServerRoleError {
    move |source| {
        if source.kind() == io::ErrorKind::PermissionDenied {
            ServerRoleError::NoPermission("CAP_NET_ADMIN")
        } else {
            ServerRoleError::Netlink { action, source }
        }
    }
}

impl ServerRoleError {
    /// Returns whether changing the configuration could fix this error. Other errors must be fixed
    /// on the host.
    #[must_use]
    pub fn is_configuration_error(&self) -> bool {
        match self {
            Self::VipIsHostAddress { .. }
            | Self::NotUnicast(_)
            | Self::NoIpv6 { .. }
            | Self::TooManyVips(_)
            | Self::MtuTooSmall { .. }
            | Self::NoTun { .. }
            | Self::TunnelWithoutIpv6(_) => true,
            Self::NoPermission(_)
            | Self::NoInterface(_)
            | Self::Filter(_)
            | Self::KubeProxyUsesIpvs
            | Self::Occupied { .. }
            | Self::Busy(_)
            | Self::Sysctl { .. }
            | Self::Netlink { .. }
            | Self::Decapsulator { .. }
            | Self::Journal { .. }
            | Self::CorruptJournal { .. }
            | Self::Incomplete { .. } => false,
        }
    }

    /// Returns the exit code from sysexits.h: 77 for a missing permission, 78 for a configuration
    /// error, and 69 if something on this host is unavailable.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        const UNAVAILABLE: u8 = 69;
        const NO_PERMISSION: u8 = 77;
        const CONFIG: u8 = 78;
        match self {
            Self::NoPermission(_) => NO_PERMISSION,
            Self::Journal { source, .. } | Self::Sysctl { source, .. } => {
                if source.kind() == io::ErrorKind::PermissionDenied {
                    NO_PERMISSION
                } else {
                    UNAVAILABLE
                }
            }
            Self::VipIsHostAddress { .. }
            | Self::NotUnicast(_)
            | Self::NoIpv6 { .. }
            | Self::TooManyVips(_)
            | Self::MtuTooSmall { .. }
            | Self::CorruptJournal { .. } => CONFIG,
            Self::NoInterface(_)
            | Self::NoTun { .. }
            | Self::Filter(_)
            | Self::KubeProxyUsesIpvs
            | Self::Occupied { .. }
            | Self::Busy(_)
            | Self::Netlink { .. }
            | Self::TunnelWithoutIpv6(_)
            | Self::Decapsulator { .. }
            | Self::Incomplete { .. } => UNAVAILABLE,
        }
    }
}
