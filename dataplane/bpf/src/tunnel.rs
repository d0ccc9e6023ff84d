//! Loads the programs of `tunnel.bpf.c`, which a `tunnel` server runs, and fills their maps.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;

use aya::maps::{Array, MapData, PerCpuArray};
use aya::programs::SchedClassifier;
use aya::{Ebpf, EbpfLoader};

use crate::bypass::address_key;
use crate::lasting::attach_filter;
use crate::mirror::{Hashed, Mirror};
use crate::{PortSet, flatten_error, take_map, tcx, uses_tc_filters};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TunnelProgram {
    /// Passes the ATMs' packets from a network link to the kernel's tunnel devices.
    Steer = 5,
    /// Lowers the MSS at a network link.
    Clamp = 6,
    /// Filters what a tunnel device receives.
    Admit = 7,
    /// Redirects what a tunnel device sends.
    Reply = 8,
}

impl TunnelProgram {
    pub const ALL: [Self; 4] = [Self::Steer, Self::Clamp, Self::Admit, Self::Reply];

    /// The priority of a tc filter. It lets other programs see the packets unchanged.
    pub const PRIORITY: u16 = 0xf000;

    pub const fn is_egress(self) -> bool {
        matches!(self, Self::Clamp | Self::Reply)
    }

    /// Returns whether the program is a tc filter, or runs at a tcx hook.
    ///
    /// A kernel's tunnel must stay filtered. Without CAP_SYS_ADMIN, only a filter can then be
    /// replaced in one step, and two `Admit` programs in a row would drop everything.
    pub fn is_filter(self) -> bool {
        uses_tc_filters() || matches!(self, Self::Admit | Self::Reply)
    }

    /// Returns the handle of the program's tc filter.
    pub const fn handle(self) -> u32 {
        0x4154_0000 | self as u32
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::Steer => "atm_steer",
            Self::Clamp => "atm_clamp",
            Self::Admit => "atm_admit",
            Self::Reply => "atm_reply",
        }
    }
}

/// All that the programs know.
#[derive(Clone, Debug)]
pub struct TunnelRules {
    pub vips: Vec<IpAddr>,
    pub ports: PortSet,
    /// The allowed senders. An empty list allows any sender.
    pub atms: Vec<IpAddr>,
    /// The address at which tunnel packets arrive, if the kernel decapsulates them.
    pub endpoint: Option<IpAddr>,
    /// The largest MSS that a VIP may announce, for IPv4 and for IPv6.
    pub mss: [u32; 2],
    /// The index of the link through which UDP replies leave.
    pub reply_link: u32,
}

/// The packets that [`TunnelProgram::Admit`] has dropped, by reason.
#[derive(Clone, Copy, Debug, Default)]
pub struct TunnelDrops {
    pub outer_source: u64,
    pub inner_destination: u64,
    pub inner_port: u64,
}

// The roles of an address in tunnel.bpf.c.
const VIP: u32 = 1;
const ATM: u32 = 2;
const ENDPOINT: u32 = 4;

/// The loaded programs and their maps. Attached programs outlive this process.
pub struct TunnelObject {
    object: Ebpf,
    settings: Array<MapData, [u32; 5]>,
    addresses: Hashed<[u8; 16], u32>,
    ports: Hashed<u32, u64>,
}

impl TunnelObject {
    pub fn load() -> io::Result<(Self, DropCounters)> {
        let bytes = aya::include_bytes_aligned!("tunnel.bpf.o");
        let loaded = EbpfLoader::new().btf(None).load(bytes);
        let mut object = loaded.map_err(flatten_error)?;
        for program in TunnelProgram::ALL {
            find(&mut object, program)?.load().map_err(flatten_error)?;
        }
        let counters = DropCounters(take_map(&mut object, "atm_dropped")?);
        let loaded = Self {
            settings: take_map(&mut object, "atm_settings")?,
            addresses: Mirror::new(take_map(&mut object, "atm_addresses")?),
            ports: Mirror::new(take_map(&mut object, "atm_open")?),
            object,
        };
        Ok((loaded, counters))
    }

    /// Replaces the rules. What both the old and the new ones admit is admitted throughout.
    pub fn set_rules(&mut self, rules: &TunnelRules) -> io::Result<()> {
        let mut addresses = BTreeMap::new();
        let endpoint = rules.endpoint.as_slice();
        for (all, role) in [
            (&*rules.vips, VIP),
            (&rules.atms, ATM),
            (endpoint, ENDPOINT),
        ] {
            for address in all {
                *addresses.entry(address_key(*address)).or_default() |= role;
            }
        }
        let mut ports = BTreeMap::new();
        for (protocol, first, last) in &rules.ports {
            for port in *first..=*last {
                let bit = u32::from(*protocol) << 16 | u32::from(port);
                *ports.entry(bit / 64).or_default() |= 1 << (bit % 64);
            }
        }
        self.addresses.prune(&addresses)?;
        self.addresses.add(&addresses)?;
        self.ports.prune(&ports)?;
        self.ports.add(&ports)?;
        let admits_any_sender = rules.atms.is_empty();
        let needs_mark = rules.endpoint.is_some() && !admits_any_sender;
        let settings = [
            rules.mss[0],
            rules.mss[1],
            rules.reply_link,
            admits_any_sender.into(),
            needs_mark.into(),
        ];
        self.settings.set(0, settings, 0).map_err(flatten_error)
    }

    pub fn program_id(&mut self, program: TunnelProgram) -> io::Result<u32> {
        let info = find(&mut self.object, program)?.info();
        Ok(info.map_err(flatten_error)?.id())
    }

    /// Attaches a program to the link with this index and name. It replaces the filter of an
    /// earlier process without a gap.
    pub fn attach(&mut self, program: TunnelProgram, index: u32, name: &str) -> io::Result<()> {
        let (loaded, egress) = (find(&mut self.object, program)?, program.is_egress());
        if program.is_filter() {
            let (priority, handle) = (TunnelProgram::PRIORITY, program.handle());
            return attach_filter(loaded, name, egress, priority, handle);
        }
        tcx::attach_last(index, egress, loaded.fd().map_err(flatten_error)?.as_fd())
    }
}

pub struct DropCounters(PerCpuArray<MapData, u64>);

impl DropCounters {
    pub fn read(&self) -> TunnelDrops {
        let sum = |reason| self.0.get(&reason, 0).map_or(0, |it| it.iter().sum());
        TunnelDrops {
            outer_source: sum(0),
            inner_destination: sum(1),
            inner_port: sum(2),
        }
    }
}

fn find(object: &mut Ebpf, program: TunnelProgram) -> io::Result<&mut SchedClassifier> {
    let found = object.program_mut(program.name());
    let found = found.ok_or(io::ErrorKind::NotFound)?;
    found.try_into().map_err(flatten_error)
}
