//! Carries out a planned operation as the user documents describe it.

use std::time::{Duration, Instant};

use proto::admin::v1::Assessment;

use super::plan::Operation;
use super::steps::Steps;
use crate::cluster::{Cluster, ClusterError, Status};
use crate::injectors::Disk;
use crate::lab::{ATMD, program};
use crate::nemesis::{Fault, Target, Undo, empty_directory};
use crate::run::RunError;
use crate::trial::clients::Clients;
use crate::trial::{Deployment, Shape};

/// The time for which a host stays away. It exceeds the default times to notice a dead server.
const AWAY: Duration = Duration::from_secs(7);

/// The time limit for a step on a busy machine.
pub(super) const STEP_MAX: Duration = Duration::from_secs(30);

/// The time limit for a drain. After a crash, it waits for connections whose end nobody has seen.
const DRAIN_MAX: Duration = Duration::from_secs(120);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// An operator who works on one host, while clients use the deployment.
pub(super) struct Operator<'a, 'b> {
    pub(super) deployment: &'a Deployment,
    pub(super) clients: &'b mut Clients<'a>,
    pub(super) host: &'b str,
    /// The host that is down, if any.
    pub(super) down: Option<&'b str>,
    pub(super) steps: Steps<'a>,
}

impl<'a> Operator<'a, '_> {
    /// Returns whether the documents ask to drain the host before `operation`.
    pub(super) fn must_drain(&self, operation: Operation) -> Result<bool, RunError> {
        let is_server = self.deployment.lab().host(self.host)?.is_server();
        let log = self.cluster().log(self.host)?;
        Ok(match operation {
            Operation::Shutdown | Operation::Restart => log.contains("decapsulation=Process"),
            Operation::Reboot | Operation::Upgrade => is_server,
            Operation::Apply | Operation::Join | Operation::Leave => false,
        })
    }

    /// Drains the server, and waits until its connections have ended.
    pub(super) fn drain(&mut self) -> Result<(), RunError> {
        let wait = ["--all", "--wait", "--for", "1s"];
        match self.until(DRAIN_MAX, |it| it.set_server("drain", &wait).is_ok())? {
            true => Ok(()),
            false => self.set_server("drain", &wait),
        }
    }

    /// Runs `atmctl server` with `verb` and `options` for the host.
    pub(super) fn set_server(&self, verb: &str, options: &[&str]) -> Result<(), RunError> {
        let address = self.deployment.lab().host(self.host)?.address().to_string();
        let args = [&["server", verb, &address], options].concat();
        let output = self.cluster().atmctl(&self.other_atm(), &args)?;
        output.json::<serde_json::Value>()?;
        Ok(())
    }

    pub(super) fn perform(&mut self, operation: Operation) -> Result<(), RunError> {
        let shape = self.deployment.shape();
        match operation {
            Operation::Shutdown => self.restart(|it| it.pause(AWAY)),
            Operation::Restart => self.restart(|_| Ok(())),
            Operation::Reboot => self.restart(Self::reboot),
            Operation::Upgrade => self.restart(Self::start_this_build),
            Operation::Apply => {
                let is_atm = self.deployment.lab().host(self.host)?.is_atm();
                let via = match is_atm {
                    true => self.host.to_owned(),
                    false => self.other_atm(),
                };
                self.apply(&via, &shape.reweighted(), true)?;
                self.pause(Duration::from_secs(2))?;
                self.apply(&via, shape, false)
            }
            Operation::Join => {
                self.deployment.lab().restart(self.host, ATMD)?;
                self.apply(&self.other_atm(), shape, false)
            }
            Operation::Leave => self.apply(&self.other_atm(), &shape.without(self.host), false),
        }
    }

    /// Stops the host's daemon once the cluster has let it go, as `atmctl leave` does. Returns
    /// `false` if that takes longer than `limit`.
    pub(super) fn finish_leaving(&mut self, limit: Duration) -> Result<bool, RunError> {
        let host = self.deployment.lab().host(self.host)?;
        // A server stays for as long as its connections do.
        if !host.is_atm() {
            return Ok(true);
        }
        let name = self.cluster().name_of(self.host)?;
        let is_gone = |status: Status| {
            let is_listed = status.atms.iter().any(|atm| atm.name == name);
            status.active.is_some() && !is_listed && status.membership_change.is_empty()
        };
        let has_left = self.until(limit, |it| it.status().is_some_and(is_gone))?;
        if has_left {
            self.cluster().end(self.host)?;
        }
        Ok(has_left)
    }

    /// Takes the host out of the cluster, so that it can join like a new one.
    pub(super) fn make_new(&mut self) -> Result<(), RunError> {
        self.perform(Operation::Leave)?;
        if !self.finish_leaving(STEP_MAX)? {
            return Err(self.ineffective("leave before it joins"));
        }
        if !self.deployment.lab().host(self.host)?.is_atm() {
            return Ok(self.cluster().end(self.host)?);
        }
        let disk = Disk::at(self.deployment.lab(), self.host);
        let data = disk.and_then(|it| it.data()).map_err(ClusterError::from)?;
        empty_directory(&data).map_err(RunError::file("empty", data))
    }

    /// Returns the status, if the ATM that is asked replies.
    fn status(&self) -> Option<Status> {
        self.cluster().quick_status(&self.other_atm()).ok()
    }

    pub(super) fn assessment(&self) -> Option<Assessment> {
        self.status()?.assessment
    }

    /// Polls `holds` for up to `limit`, and returns whether it became true.
    pub(super) fn until(
        &mut self,
        limit: Duration,
        holds: impl Fn(&Self) -> bool,
    ) -> Result<bool, RunError> {
        let deadline = Instant::now() + limit;
        while !holds(self) {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            self.pause(POLL_INTERVAL)?;
        }
        Ok(true)
    }

    pub(super) fn pause(&mut self, time: Duration) -> Result<(), RunError> {
        self.clients.wait(time, |_| false).map(drop)
    }

    /// Stops the daemon gracefully, calls `meanwhile`, and starts the daemon unless it runs.
    fn restart(
        &mut self,
        meanwhile: impl FnOnce(&mut Self) -> Result<(), RunError>,
    ) -> Result<(), RunError> {
        let mut start = self.inject(Fault::TERMINATE)?;
        let starts = |it: &Self| {
            let log = it.cluster().log(it.host).unwrap_or_default();
            let is_start =
                |line: &&str| line.contains("Raft started") || line.contains("in the server role");
            log.lines().filter(is_start).count()
        };
        let before = starts(self);
        meanwhile(self)?;
        // A failback is a move of its own.
        self.steps.begin("start", self.host, self.steps.moves);
        start.run(&self.deployment.nemesis())?;
        match self.until(STEP_MAX, |it| starts(it) > before)? {
            true => Ok(()),
            false => Err(self.ineffective("start again")),
        }
    }

    fn reboot(&mut self) -> Result<(), RunError> {
        let mut boot = self.inject(Fault::LINK_DOWN)?;
        let host = self.deployment.lab().host(self.host)?;
        if host.is_server() {
            let (atmd, settings) = (program(ATMD)?, host.dir().join("atmd.toml"));
            let (atmd, settings) = (atmd.to_string_lossy(), settings.to_string_lossy());
            host.capture_stdout([&atmd, "--config", &settings, "--clean-up"])?;
        }
        host.capture_stdout(["ip", "neighbour", "flush", "all"])?;
        self.pause(AWAY)?;
        Ok(boot.run(&self.deployment.nemesis())?)
    }

    fn start_this_build(&mut self) -> Result<(), RunError> {
        let lab = self.deployment.lab();
        let mut old = lab.record().process(self.host, ATMD)?.clone();
        // The injectors come before the program, and only the settings after it.
        let at = old.argv.len() - 3;
        old.argv[at] = program(ATMD)?.to_string_lossy().into_owned();
        lab.spawn(self.host, ATMD, &old.argv, &old.env)?;
        Ok(())
    }

    /// Applies `shape` through `via`. Only an ATM that serves alone may refuse that.
    fn apply(&self, via: &str, shape: &Shape, has_spare: bool) -> Result<(), RunError> {
        let text = shape.text(&self.deployment.lab().dir(), has_spare);
        let output = self.cluster().apply(via, &text, &[])?;
        let is_alone = self.down.is_some() && self.cluster().atms().len() == 2;
        if !is_alone {
            output.json::<serde_json::Value>()?;
        }
        Ok(())
    }

    fn inject(&self, fault: Fault) -> Result<Undo, RunError> {
        let target = Target::Host(self.host.to_owned());
        Ok(self.deployment.nemesis().inject(target, fault)?.1)
    }

    /// Returns a running ATM, if possible one that the operation does not touch.
    fn other_atm(&self) -> String {
        let mut others = self.cluster().others(self.host).into_iter();
        let found = others.find(|it| Some(it.as_str()) != self.down);
        found.unwrap_or_else(|| self.host.to_owned())
    }

    fn ineffective(&self, what: &str) -> RunError {
        ClusterError::Ineffective(format!("{} does not {what}", self.host)).into()
    }

    fn cluster(&self) -> &'a Cluster {
        self.deployment.cluster()
    }
}
