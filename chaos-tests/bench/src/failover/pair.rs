//! An active/backup pair of keepalived or ucarp routers in a lab. `router.sh` configures each.

use std::thread;
use std::time::Duration;

use chaos_tests::cluster::{eventually, on_every_address};
use chaos_tests::lab::{LINES_PORT, Lab, Signal};
use chaos_tests::lines::{Server, ServerArgs};

use super::contender::{Contender, Software};
use super::proxies::start_proxy;
use super::trial::Wiretap;
use crate::Result;

/// The hosts of the routers. The first one has the higher priority.
const ROUTERS: [&str; 2] = ["atm1", "atm2"];

/// The servers' gateway to the client. The address moves with the VIP.
const GATEWAY: &str = "10.1.0.101";

/// The time that the backup gets to start and receive an advertisement.
const STANDBY: Duration = Duration::from_millis(500);

pub(super) struct Pair {
    /// Declared before the lab, so that the servers stop while their hosts exist.
    _servers: Vec<Server>,
    pub(super) lab: Lab,
    contender: &'static Contender,
}

impl Pair {
    pub(super) fn start(contender: &'static Contender) -> Result<Self> {
        let lab = Lab::builder()
            .atms(2)
            .servers(3)
            .client()
            .gateway()
            .without_daemons()
            .start()?;
        let (client, mut _servers) = (lab.host("client")?.address().to_string(), Vec::new());
        for host in lab.hosts().iter().filter(|host| host.is_server()) {
            host.capture_stdout(["ip", "route", "add", &client, "via", GATEWAY])?;
            let args = ServerArgs {
                listen: on_every_address(LINES_PORT),
                name: host.name().to_owned(),
            };
            _servers.push(host.in_netns(|| Server::start(args))??);
        }
        let pair = Self {
            _servers,
            lab,
            contender,
        };
        pair.restart()?;
        Ok(pair)
    }

    /// Kills both routers, clears their state, and starts them with the first one active.
    pub(super) fn restart(&self) -> Result<()> {
        eventually("the end of the routers", Duration::from_secs(5), || {
            let processes = ROUTERS
                .iter()
                .flat_map(|host| self.lab.processes_of(host).unwrap());
            processes
                .filter(|process| process.signal(Signal::KILL))
                .count()
                == 0
        })?;
        self.run_on_both("configure")?;
        let wiretap = Wiretap::start(&self.lab)?;
        for (rank, name) in ROUTERS.iter().enumerate() {
            if self.contender.has_proxies {
                start_proxy(&self.lab, name)?;
            }
            for program in self
                .contender
                .programs()
                .iter()
                .rev()
                .filter(|it| **it != "conntrack")
            {
                self.lab
                    .host(name)?
                    .spawn(program, self.command(rank, program)?, &[])?;
            }
            if wiretap.wait_for_owner()? != self.lab.host(ROUTERS[0])?.mac() {
                return Err(format!("{} did not become active", ROUTERS[0]).into());
            }
        }
        thread::sleep(STANDBY);
        Ok(())
    }

    /// Runs an action of `router.sh` on both routers.
    pub(super) fn run_on_both(&self, action: &str) -> Result<()> {
        for (rank, name) in ROUTERS.iter().enumerate() {
            let command = self.command(rank, action)?;
            self.lab.host(name)?.capture_stdout(command)?;
        }
        Ok(())
    }

    /// Returns the command that runs an action of `router.sh` for a router.
    fn command(&self, rank: usize, action: &str) -> Result<Vec<String>> {
        let (own, other) = (
            self.lab.host(ROUTERS[rank])?,
            self.lab.host(ROUTERS[1 - rank])?,
        );
        let (contender, hosts) = (self.contender, self.lab.hosts());
        let servers = hosts.iter().filter(|host| host.is_server()).enumerate();
        let servers: Vec<_> = servers
            .map(|(n, host)| format!("{n} : {}", host.address()))
            .collect();
        let variables = [
            format!(
                "dir='{}' rank={rank} own={} other={}",
                own.dir().display(),
                own.address(),
                other.address()
            ),
            format!(
                "vip={} gateway={GATEWAY} port={LINES_PORT}",
                self.lab.vips()[0]
            ),
            format!(
                "interval={} lost={}",
                contender.heartbeat().as_secs_f64(),
                contender.lost
            ),
            format!("realtime={}", contender.is_realtime()),
            format!("forwards={}", contender.software == Software::Conntrackd),
            format!("servers='{}' action={action}", servers.join(", ")),
        ];
        let script = format!("{}\n{}", variables.join("\n"), include_str!("router.sh"));
        Ok(vec!["sh".to_owned(), "-ec".to_owned(), script])
    }
}
