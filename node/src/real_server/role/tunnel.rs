//! Sets up decapsulation, with kernel tunnel devices if all required types exist and otherwise in
//! user space.
//!
//! Invariant: every device that is created, taken over or removed here is in the journal.

use std::net::IpAddr;

use dataplane::Tun;
use dataplane::network::{self, KernelTunnel};
use model::server::nft::Devices;
use model::server::{TUNNEL_ADDRESSES, TUNNEL_LOCAL};

use super::decapsulate::Decapsulator;
use super::error::refused;
use super::host::{HostNetwork, set_up};
use super::packet::Filter;
use super::rules::Rules;
use super::{Plan, ServerRoleError, TUNNEL_DEVICE, TUNNEL_DEVICE_6IN4, sysctl};

#[derive(Debug)]
pub(super) enum TunnelEndpoint {
    None,
    Kernel(Devices),
    Process(Decapsulator),
}

/// Creates the tunnel devices or takes them over, installs their rules and starts decapsulation.
async fn open(
    plan: &Plan,
    host: &HostNetwork,
    rules: &Rules,
) -> Result<TunnelEndpoint, ServerRoleError> {
    let kernel = in_kernel(plan, host)?;
    let configure_devices = async {
        prepare(names(kernel), plan, host)?;
        rules.install(plan, host, kernel).await?;
        names(kernel).iter().copied().try_for_each(set_up)
    };
    if let Some(devices) = kernel {
        configure_devices.await?;
        return Ok(TunnelEndpoint::Kernel(devices));
    }
    let tun = Tun::create(TUNNEL_DEVICE).map_err(|source| ServerRoleError::NoTun { source })?;
    configure_devices.await?;
    let filter = Filter::new(&plan.vips, &plan.atms);
    Decapsulator::start(tun, plan.address, filter).map(TunnelEndpoint::Process)
}

/// Leaves exactly the kernel tunnel devices that `plan` needs, or none if one type is unsupported.
fn in_kernel(plan: &Plan, host: &HostNetwork) -> Result<Option<Devices>, ServerRoleError> {
    // A device needs a local address, or it would clash with the kernel's fallback device (tunl0,
    // sit0 or ip6tnl0).
    let add = |name, kind| {
        network::ensure_tunnel(name, kind)
            .map_err(refused(format!("make the tunnel device {name}")))
    };
    let devices = match host.local(plan.address) {
        None => None,
        Some(IpAddr::V6(local)) => {
            add(TUNNEL_DEVICE, KernelTunnel::Ip6tnl(local))?.then_some(Devices::Ip6tnl)
        }
        Some(IpAddr::V4(_)) if add(TUNNEL_DEVICE, KernelTunnel::Ipip(TUNNEL_LOCAL))? => {
            if !plan.has_ipv6() {
                Some(Devices::Ipip)
            } else if add(TUNNEL_DEVICE_6IN4, KernelTunnel::Sit(TUNNEL_LOCAL))? {
                Some(Devices::IpipAndSit)
            } else {
                None
            }
        }
        Some(IpAddr::V4(_)) => None,
    };
    let needed = devices.map_or(&[][..], |it| names(Some(it)));
    for name in [TUNNEL_DEVICE, TUNNEL_DEVICE_6IN4] {
        if !needed.contains(&name) {
            network::remove_link(name).map_err(refused(format!("remove the link {name}")))?;
        }
    }
    Ok(devices)
}

impl TunnelEndpoint {
    /// Opens the tunnel if necessary, and makes it admit the packets of `plan`.
    pub(super) async fn serve(
        &mut self,
        plan: &Plan,
        host: &HostNetwork,
        rules: &Rules,
    ) -> Result<(), ServerRoleError> {
        match self {
            Self::None => *self = open(plan, host, rules).await?,
            Self::Kernel(devices) => rules.install(plan, host, Some(*devices)).await?,
            Self::Process(decapsulator) => {
                decapsulator.set_filter(Filter::new(&plan.vips, &plan.atms))?;
                rules.install(plan, host, None).await?;
            }
        }
        Ok(())
    }

    pub(super) fn in_kernel(&self) -> Option<Devices> {
        match self {
            Self::Kernel(devices) => Some(*devices),
            Self::None | Self::Process(_) => None,
        }
    }

    /// Returns the names of the tunnel's devices.
    pub(super) fn names(&self) -> &'static [&'static str] {
        match self {
            Self::None => &[],
            Self::Kernel(_) | Self::Process(_) => names(self.in_kernel()),
        }
    }

    /// Returns whether this tunnel can carry the IP versions of all VIPs in `plan`.
    pub(super) fn supports(&self, plan: &Plan) -> bool {
        !(matches!(self, Self::Kernel(Devices::Ipip)) && plan.has_ipv6())
    }

    /// Reconfigures the devices for the VIPs of a new plan.
    pub(super) fn update(&self, plan: &Plan, host: &HostNetwork) -> Result<(), ServerRoleError> {
        if let (Self::Kernel(Devices::Ipip), Some(vip)) =
            (self, plan.vips.iter().find(|vip| vip.is_ipv6()))
        {
            return Err(ServerRoleError::TunnelWithoutIpv6(*vip));
        }
        prepare(self.names(), plan, host)
    }

    /// Returns the number of packets that the kernel's tunnel devices have received in this network
    /// namespace.
    pub(super) fn received_by_kernel(&self) -> u64 {
        let table = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default();
        let received = |device: &&str| {
            let line = table
                .lines()
                .find_map(|line| line.trim_start().strip_prefix(*device)?.strip_prefix(':'));
            // Columns: received bytes, received packets, ...
            line.and_then(|columns| columns.split_whitespace().nth(1)?.parse::<u64>().ok())
                .unwrap_or(0)
        };
        self.names().iter().map(received).sum()
    }
}

/// Returns the names of the kernel's tunnel devices, or of the TUN device if `kernel` is `None`.
pub(super) fn names(kernel: Option<Devices>) -> &'static [&'static str] {
    match kernel {
        Some(Devices::IpipAndSit) => &[TUNNEL_DEVICE, TUNNEL_DEVICE_6IN4],
        Some(Devices::Ipip | Devices::Ip6tnl) | None => &[TUNNEL_DEVICE],
    }
}

/// Returns the addresses that each tunnel device must have.
pub(super) fn addresses(plan: &Plan) -> impl Iterator<Item = IpAddr> {
    let all = TUNNEL_ADDRESSES.into_iter();
    all.filter(|address| {
        plan.vips
            .iter()
            .any(|vip| vip.is_ipv4() == address.is_ipv4())
    })
}

/// Sets the MTU, the sysctls and the addresses of `devices` for the VIPs of `plan`.
pub(super) fn prepare(
    devices: &[&str],
    plan: &Plan,
    host: &HostNetwork,
) -> Result<(), ServerRoleError> {
    for device in devices {
        // Set the MTU first, because a device with an MTU below 1280 has no IPv6 sysctls.
        let mtu = host.tunnel_mtu(plan);
        network::set_mtu(device, mtu)
            .map_err(refused(format!("give the link {device} the MTU {mtu}")))?;
        sysctl::prepare_tunnel(device, plan.has_ipv6())?;
        for address in addresses(plan) {
            network::ensure_address(device, address).map_err(refused(format!(
                "give the link {device} the address {address}"
            )))?;
        }
    }
    Ok(())
}
