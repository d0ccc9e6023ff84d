//! The routers that are compared, each as a product and a shape.

use std::fmt;
use std::time::Duration;

use chaos_tests::trial::{Options, Product, Setup, Shape};

use Software::{Atm, Conntrackd, Keepalived};

/// The number of connections on which the client sends. The server sends on as many others.
const CONNECTIONS: usize = 50;

/// The longest wait for the VIP: three times the median outage of the slowest contender.
const OUTAGE_MAX: Duration = Duration::from_secs(12);

const FARM: &str = "\
Services\n Service lines tcp:80 connect\nEndServices
Servers\n Server a 10.1.0.11 tunnel\n Server b 10.1.0.12 tunnel\n Server c 10.1.0.13 tunnel\nEndServers
ServerPool farm\n AddServer a lines\n AddServer b lines\n AddServer c lines\nEndServerPool
VirtualHost 10.1.0.100\n AddServerPool farm\nEndVirtualHost
";
const FLOATING: &str = "VirtualHost 10.1.0.100\nEndVirtualHost\n";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Software {
    Atm,
    Keepalived,
    /// keepalived with nftables DNAT and conntrackd.
    Conntrackd,
}

/// A router and its timing.
pub(super) struct Contender {
    pub(super) name: &'static str,
    pub(super) software: Software,
    /// `HeartBeatDelay`, or the advertisement interval.
    pub(super) heartbeat_ms: u64,
    /// `MaxLostHeartbeats`, or keepalived's `down_timer_adverts`.
    pub(super) lost: u32,
}

/// All contenders in table order, with equal settings next to each other.
pub(super) static CONTENDERS: [Contender; 8] = [
    Contender::new("atmd-100ms", Atm, 100, 2),
    Contender::new("keepalived-100ms", Keepalived, 100, 2),
    Contender::new("conntrackd-100ms", Conntrackd, 100, 2),
    Contender::new("atmd-50ms", Atm, 50, 3),
    Contender::new("atmd-20ms", Atm, 20, 4),
    Contender::new("keepalived-20ms", Keepalived, 20, 4),
    Contender::new("keepalived-10ms", Keepalived, 10, 3),
    Contender::new("keepalived-1s", Keepalived, 1000, 3),
];

impl Contender {
    const fn new(name: &'static str, software: Software, heartbeat_ms: u64, lost: u32) -> Self {
        Self {
            name,
            software,
            heartbeat_ms,
            lost,
        }
    }

    pub(super) fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }

    /// Returns whether the router runs with real-time priority and locked memory.
    pub(super) fn is_realtime(&self) -> bool {
        self.heartbeat_ms < 50
    }

    /// Returns whether clients can connect through the router.
    pub(super) fn carries_connections(&self) -> bool {
        matches!(self.software, Atm | Conntrackd)
    }

    pub(super) fn setup(&self) -> Setup {
        let product = match self.software {
            Atm => Product::Atm,
            Keepalived | Conntrackd => Product::Keepalived,
        };
        Setup {
            is_realtime: self.is_realtime(),
            ..Setup::new(product)
        }
    }

    /// Returns three ATMs, or the usual pair of the other products.
    pub(super) fn shape(&self) -> Shape {
        let third = if self.software == Atm {
            "AddAtm 10.1.0.3"
        } else {
            ""
        };
        let service = if self.carries_connections() {
            FARM
        } else {
            FLOATING
        };
        let text = format!(
            "AtmPool\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\n {third}\n HeartBeatDelay {}ms\n \
             MaxLostHeartbeats {}\nEndAtmPool\n{service}",
            self.heartbeat_ms, self.lost
        );
        Shape::read(self.name, &text).unwrap()
    }

    /// Returns the options for a trial. `phase` is the fault's offset within a heartbeat interval.
    pub(super) fn options(&self, phase: Duration) -> Options {
        Options {
            bound: OUTAGE_MAX,
            // Allow for the lost heartbeats and an election, and then watch for half a second.
            hold: self.heartbeat() * (self.lost + 1) + Duration::from_secs(1),
            // Let a backup that has just started receive an advertisement.
            delay: self.heartbeat() + Duration::from_millis(500) + phase,
            crashes_on_top: false,
            interval: Duration::from_millis(1),
            pings: true,
            everyday_seed: None,
            asks_status: true,
            connections: if self.carries_connections() {
                CONNECTIONS
            } else {
                0
            },
        }
    }
}

impl fmt::Display for Contender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let software = match self.software {
            Atm => "atmd",
            Keepalived => "keepalived",
            Conntrackd => "keepalived + conntrackd",
        };
        let realtime = if self.is_realtime() {
            ", real-time"
        } else {
            ""
        };
        write!(
            f,
            "{software}, {} ms x {}{realtime}",
            self.heartbeat_ms, self.lost
        )
    }
}
