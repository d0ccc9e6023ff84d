//! Three balancers behind the router of a routed lab, with four servers.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::sync::Mutex;

use chaos_tests::cluster::{Cluster, SETTLE_MAX, only_lines, steady_configuration, wait_until};
use chaos_tests::lab::{LINES_PORT, Lab, RoutingDaemon, with_all_active, with_routing};
use chaos_tests::nemesis::{Fault, Nemesis, Target, Undo};

use super::Change;
use crate::Result;
use crate::rig::{WRR, run_script};

/// The balancer that fails.
pub(super) const VICTIM: &str = "atm1";

/// All servers. The scenarios drain the first one and add the last one.
const SERVERS: [&str; 4] = ["serv1", "serv2", "serv3", "serv4"];

/// The size of the reference balancer's server table.
const SLOTS: u32 = 1021;

/// The reference balancer. As in Maglev, Katran and IPVS with `mh` and `sloppy_tcp`, it routes by
/// its own connection table and falls back to a consistent hash. It rewrites the destination
/// instead of encapsulating, so the kernel needs no IPIP. The server reverses the rewrite.
const NFTABLES: &str = "nft -f - <<END
table ip ecmp
delete table ip ecmp
table ip ecmp {
  map known { type ipv4_addr . inet_service : ipv4_addr; flags dynamic; size 65535; }
  chain hash { }
  chain in {
    type filter hook prerouting priority raw
    ip daddr {vip} ip daddr set ip saddr . tcp sport map @known accept
    ip daddr {vip} goto hash
  }
}
END
sysctl -q net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0";

const NFTABLES_HASH: &str = "nft -f - <<END
flush chain ip ecmp hash
add rule ip ecmp hash ip daddr set jhash ip saddr . tcp sport mod {count} seed 1 map { {slots} } \
add @known { ip saddr . tcp sport : ip daddr }
END";

const NFTABLES_SERVER: &str = "ip address add {vip} dev lo
nft 'table ip ecmp { chain in {
  type filter hook prerouting priority raw; tcp dport {port} ip daddr set {vip}
}; }'";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Nftables,
    Atm,
    AtmWrr,
}

impl Kind {
    pub(super) const ALL: [Self; 3] = [Self::Nftables, Self::Atm, Self::AtmWrr];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Nftables => "nftables, consistent hash and a table each",
            Self::Atm => "atmd",
            Self::AtmWrr => "atmd, wrr",
        }
    }
}

pub(super) struct Balancers {
    kind: Kind,
    cluster: Cluster,
    /// The steps that restart the crashed balancer, or `None` while it is running.
    crash: Mutex<Option<Undo>>,
    /// The servers that take new connections.
    in_rotation: Mutex<BTreeSet<&'static str>>,
}

impl Balancers {
    pub(super) fn start(kind: Kind, daemon: RoutingDaemon) -> Result<Self> {
        let mut text = only_lines(&steady_configuration(3, SERVERS.len())?)?;
        if kind == Kind::AtmWrr {
            let option = |line: &str| match line.trim_start().starts_with("Service ") {
                true => format!("{line} {WRR}\n"),
                false => format!("{line}\n"),
            };
            text = text.lines().map(option).collect();
        }
        let text = with_all_active(&with_routing(&text)?);
        let builder = Lab::builder().routed(Some(daemon)).conf(text);
        let balancers = Self {
            kind,
            cluster: match kind {
                Kind::Nftables => Cluster::start_without_daemons(builder)?,
                Kind::Atm | Kind::AtmWrr => Cluster::start_with(builder)?.unchecked(),
            },
            crash: Mutex::default(),
            in_rotation: Mutex::new(SERVERS.into()),
        };
        if kind == Kind::Nftables {
            balancers.start_nftables()?;
        }
        Ok(balancers)
    }

    pub(super) fn lab(&self) -> &Lab {
        self.cluster.lab()
    }

    /// Restores the initial state: three balancers, and all servers but the last in rotation.
    pub(super) fn restore(&self) -> Result<()> {
        self.apply(Change::Return)?;
        self.wait_for_routes()?;
        self.set_server(SERVERS[0], true)?;
        self.set_server(SERVERS[3], false)
    }

    pub(super) fn apply(&self, change: Change) -> Result<()> {
        let nemesis = Nemesis::for_lab(self.lab());
        match change {
            Change::Crash => {
                let (_, undo) = nemesis.inject(Target::Host(VICTIM.to_owned()), Fault::CRASH)?;
                *self.crash.lock().unwrap() = Some(undo);
            }
            Change::Return => {
                if let Some(mut undo) = self.crash.lock().unwrap().take() {
                    if self.kind == Kind::Nftables {
                        run_script(self.lab(), VICTIM, "nft flush map ip ecmp known");
                    }
                    undo.run(&nemesis)?;
                }
            }
            Change::Rehash => self.lab().rehash()?,
            Change::DrainServer => self.set_server(SERVERS[0], false)?,
            Change::AddServer => self.set_server(SERVERS[3], true)?,
        }
        Ok(())
    }

    /// Waits until the router has routes to exactly the running balancers.
    pub(super) fn wait_for_routes(&self) -> Result<()> {
        let running = match *self.crash.lock().unwrap() {
            Some(_) => self.cluster.others(VICTIM),
            None => self.cluster.atms(),
        };
        let vip = self.cluster.vip().into();
        Ok(wait_until(
            "routes to all balancers that run",
            SETTLE_MAX,
            || match self.lab().next_hops(vip) {
                Ok(hops) if hops == running => Ok(()),
                other => Err(format!("{other:?}")),
            },
        )?)
    }

    fn set_server(&self, server: &'static str, is_in_rotation: bool) -> Result<()> {
        let mut in_rotation = self.in_rotation.lock().unwrap();
        let is_changed = match is_in_rotation {
            true => in_rotation.insert(server),
            false => in_rotation.remove(server),
        };
        if self.kind == Kind::Nftables {
            self.write_hash(&in_rotation);
        } else if is_changed {
            let verb = if is_in_rotation { "enable" } else { "drain" };
            wait_until("a change of a server", SETTLE_MAX, || {
                match self.cluster.atmctl("atm2", &["server", verb, server]) {
                    Ok(output) if output.code == Some(0) => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })?;
        }
        Ok(())
    }

    /// Gives all reference balancers the same table, built by rendezvous hashing.
    fn write_hash(&self, servers: &BTreeSet<&str>) {
        let slot = |slot: u32| {
            let rank = |server: &&&str| {
                let mut hasher = DefaultHasher::new();
                (slot, server).hash(&mut hasher);
                hasher.finish()
            };
            let server = servers.iter().max_by_key(rank).unwrap();
            format!("{slot} : {}", self.lab().host(server).unwrap().address())
        };
        let slots: Vec<_> = (0..SLOTS).map(slot).collect();
        let script = NFTABLES_HASH
            .replace("{count}", &SLOTS.to_string())
            .replace("{slots}", &slots.join(", "));
        for balancer in self.cluster.atms() {
            run_script(self.lab(), &balancer, &script);
        }
    }

    fn start_nftables(&self) -> Result<()> {
        let (lab, vip) = (self.lab(), self.cluster.vip());
        let fill = |script: &str| {
            let script = script.replace("{vip}", &vip.to_string());
            script.replace("{port}", &LINES_PORT.to_string())
        };
        for server in SERVERS {
            run_script(lab, server, &fill(NFTABLES_SERVER));
        }
        for balancer in self.cluster.atms() {
            run_script(lab, &balancer, &fill(NFTABLES));
            let host = lab.host(&balancer)?;
            announce_statically(&host.dir().join("bird.conf"), &vip.to_string())?;
            lab.restart(&balancer, RoutingDaemon::Bird.name())?;
        }
        Ok(())
    }
}

/// Edits the BIRD configuration at `path` to announce `vip` without `atmd`.
fn announce_statically(path: &Path, vip: &str) -> Result<()> {
    let text = fs::read_to_string(path)?.replace("proto = \"atmd\"", "proto = \"vip\"");
    let route = format!("protocol static vip {{ ipv4; route {vip}/32 blackhole; }}\n");
    Ok(fs::write(path, text + &route)?)
}
