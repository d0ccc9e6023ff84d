//! A server as a node of the cluster: it follows what the ATMs agree on, changes its host accordingly, and tells them how it is.
//!
//! Decides nothing: what a version asks of this host the model says (`model::server`), and so whose word counts.
//! Invariant: one task owns the role; an ATM that is down, behind or of another group never makes it do anything.

mod follower;
mod load;
mod memory;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use model::ids::ConfigNumber;
use model::server::{NodePlan, PlanSelector, ServerPart, same_version, senders};
use proto::server::v1;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::cluster_file::ClusterFile;
use crate::forwarding::dataplane::Dataplane;
use crate::host::Host;
use crate::host::Keyring;
use crate::real_server::role::{self, Decapsulation, Method, Plan, ServerRole, ServerRoleError};
use crate::settings::Settings;
use follower::{Follower, Word, jittered};
use load::Counting;
use memory::Memory;

/// A name server that does not answer within this counts as not knowing the name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Between two reports.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// Before what failed is tried again: its cause may be gone.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Words that may wait: one of each ATM of two versions.
const WORDS_MAX: usize = 2 * conf::ATMS_MAX;

/// The last report leaves within this, or does not.
const LEAVE_MAX: Duration = Duration::from_millis(500);

/// A running server. [`stop`](Self::stop) puts the host back.
pub(crate) struct ServerNode {
    stop: CancellationToken,
    task: JoinHandle<Result<(), ServerRoleError>>,
}

impl ServerNode {
    /// Whether a start needs no file: this host was a server before, and remembers the last version.
    pub(crate) fn has_followed(settings: &Settings, host: &dyn Host) -> bool {
        memory(settings, host).recall().is_some()
    }

    /// Takes the role that the last version asked for, or the server `name` of `file` if none is
    /// remembered, and begins to follow the ATMs. `guard`: this host is an ATM as well, whose kernel
    /// has to be kept from the VIPs that it serves.
    pub(crate) async fn start(
        settings: &Settings,
        file: Option<&ClusterFile>,
        name: Option<&str>,
        guard: Option<Arc<Dataplane>>,
        host: Arc<dyn Host>,
        keyring: Keyring,
    ) -> Result<Self, ServerError> {
        let file_atms = file.map(ClusterFile::atms).unwrap_or_default();
        let part = file.zip(name);
        let part = part.and_then(|(file, name)| ServerPart::from_config(&file.resolved(), name));
        let said = part.map(|part| NodePlan {
            group: Vec::new(),
            version: ConfigNumber(0),
            part: Some(part),
            atms: file_atms.clone(),
        });
        let memory = memory(settings, &*host);
        let last = memory.recall();
        if let Some(last) = &last {
            info!(
                version = last.version.0,
                "this server starts with the last version it heard of, not with its file"
            );
        }
        let (reports, _) = watch::channel(v1::FollowRequest::default());
        let (words, incoming) = mpsc::channel(WORDS_MAX);
        let mut node = Node {
            host,
            keyring,
            interface: settings.interfaces.first().cloned().unwrap_or_default(),
            state_dir: settings.data_dir.clone(),
            port: settings.peer_listen.port(),
            // The name of an ATM need not be that of its server.
            given: match (&settings.name, &guard) {
                (Some(_), Some(_)) if name.is_some() => name.map(str::to_owned),
                (given, _) => given.clone(),
            },
            guard,
            memory,
            following: PlanSelector::new(last.or(said).ok_or(ServerError::NoPart)?),
            file_atms,
            role: None,
            in_force: None,
            error: String::new(),
            counting: Counting::default(),
            reports,
            words,
            incoming,
            followers: JoinSet::new(),
            followed: BTreeMap::new(),
            senders: BTreeMap::new(),
            strange: Vec::new(),
        };
        if let Err(error) = node.change().await {
            // Of a remembered version the ATMs may have a newer one, in which the reason is gone.
            if node.following.current().version.0 == 0 || !error.is_of_the_configuration() {
                return Err(error.into());
            }
            node.failed(&error);
        }
        let stop = CancellationToken::new();
        let task = tokio::spawn(node.run(stop.clone()));
        Ok(Self { stop, task })
    }

    /// Returns when it has ended by itself. There is nothing to stop then.
    pub(crate) async fn ended(&mut self) -> ServerError {
        match (&mut self.task).await {
            Ok(_) => ServerError::Ended("nobody has ended it".to_owned()),
            Err(panicked) => ServerError::Ended(panicked.to_string()),
        }
    }

    /// Tells the ATMs, and puts the host back as it was.
    pub(crate) async fn stop(self) -> Result<(), ServerError> {
        self.stop.cancel();
        match self.task.await {
            Ok(stopped) => Ok(stopped?),
            Err(panicked) => Err(ServerError::Ended(panicked.to_string())),
        }
    }
}

/// What this host remembers as a server.
fn memory(settings: &Settings, host: &dyn Host) -> Memory {
    let called = settings.name.clone().unwrap_or_else(|| host.name());
    Memory::new(&settings.data_dir, called)
}

/// Why this host does not serve, or serves no more.
#[derive(Debug)]
pub(crate) enum ServerError {
    /// The configuration has no such server.
    NoPart,
    /// The host could not be changed, or not be put back.
    Role(ServerRoleError),
    /// The task ended by itself.
    Ended(String),
}

impl From<ServerRoleError> for ServerError {
    fn from(error: ServerRoleError) -> Self {
        Self::Role(error)
    }
}

/// What the task owns.
struct Node {
    host: Arc<dyn Host>,
    keyring: Keyring,
    interface: String,
    state_dir: PathBuf,
    port: u16,
    given: Option<String>,
    guard: Option<Arc<Dataplane>>,
    memory: Memory,
    following: PlanSelector,
    /// Those of the file are followed as well: the ATMs of the last version may all have been replaced since.
    file_atms: Vec<(String, IpAddr)>,
    role: Option<ServerRole>,
    /// Group and version that were last in force here as a whole.
    in_force: Option<(Vec<u8>, ConfigNumber)>,
    /// Why the version that is followed is not; empty: it is.
    error: String,
    counting: Counting,
    reports: watch::Sender<v1::FollowRequest>,
    words: mpsc::Sender<Word>,
    incoming: mpsc::Receiver<Word>,
    followers: JoinSet<()>,
    followed: BTreeMap<IpAddr, AbortHandle>,
    /// From which addresses each ATM that is followed sends its packets, as it said.
    senders: BTreeMap<IpAddr, Vec<IpAddr>>,
    strange: Vec<IpAddr>,
}

impl Node {
    async fn run(mut self, stop: CancellationToken) -> Result<(), ServerRoleError> {
        self.report().await;
        self.follow_all();
        let mut report_at = tokio::time::Instant::now() + jittered(REPORT_EVERY);
        let mut retry_at = tokio::time::Instant::now() + jittered(RETRY_AFTER);
        let keyring = self.keyring.clone();
        let mut keys = pin!(keyring.keep(|why| {
            if let Some(why) = why {
                warn!("{why}");
            }
        }));
        loop {
            tokio::select! {
                () = &mut keys => {}
                () = stop.cancelled() => break,
                Some(word) = self.incoming.recv() => if self.hear(word) {
                    self.obey().await;
                    retry_at = tokio::time::Instant::now() + jittered(RETRY_AFTER);
                },
                gone = keep(self.role.as_ref()) => {
                    warn!(gone, "somebody took away what this server needs: beginning anew");
                    self.begin_anew().await;
                }
                () = tokio::time::sleep_until(retry_at), if !self.error.is_empty() => {
                    self.obey().await;
                    retry_at = tokio::time::Instant::now() + jittered(RETRY_AFTER);
                }
                () = tokio::time::sleep_until(report_at) => {
                    self.report().await;
                    report_at = tokio::time::Instant::now() + jittered(REPORT_EVERY);
                }
                Some(_ended) = self.followers.join_next() => {}
            }
        }
        self.leave().await
    }

    /// Returns whether another word is followed from now on.
    fn hear(&mut self, word: Word) -> bool {
        let changed = match word {
            // Said before this ATM left the configuration.
            Word::Said(from, ..) if !self.followed.contains_key(&from) => return false,
            Word::Said(from, plan, sends_from) => {
                let is_new = self.is_new_sender(from, &sends_from);
                self.senders.insert(from, sends_from);
                self.following.receive(from, plan) || is_new
            }
            Word::Lost(from) => self.following.disconnect(from),
        };
        let strange = self.following.foreign_atms();
        if strange != self.strange && !strange.is_empty() {
            warn!(atms = ?strange, "ATMs of another group answer this server; it follows the group that has more ATMs");
        }
        self.strange = strange;
        changed
    }

    /// Whether the tunnel may come from an address that it is not accepted from yet.
    fn is_new_sender(&self, atm: IpAddr, sends_from: &[IpAddr]) -> bool {
        let Some(part) = &self.following.current().part else {
            return false;
        };
        let known = self.senders.get(&atm).map_or(&[][..], Vec::as_slice);
        let mut tunnel = sends_from
            .iter()
            .filter(|sender| same_version(**sender, part.address));
        tunnel.any(|sender| *sender != atm && !known.contains(sender))
    }

    /// Puts the version that is followed into force, and follows its ATMs.
    async fn obey(&mut self) {
        // Each further turn is without an ATM that was followed before it.
        while self.follow_all() {}
        let kept = self.following.current().clone();
        if kept.version.0 > 0 {
            self.memory.keep(kept.clone()).await;
        }
        match self.change().await {
            Ok(()) => info!(version = kept.version.0, "version in force on this server"),
            Err(error) => self.failed(&error),
        }
        self.report().await;
    }

    /// Puts the host back, and makes it a server once more.
    async fn begin_anew(&mut self) {
        let stopped = match self.role.take() {
            Some(role) => role.stop().await,
            None => Ok(()),
        };
        let done = match stopped {
            Ok(()) => self.change().await,
            Err(error) => Err(error),
        };
        if let Err(error) = done {
            self.failed(&error);
        }
        self.report().await;
    }

    /// Changes the host to what the version that is followed asks of it. VIPs that stay are touched only where the way the
    /// packets come changes.
    async fn change(&mut self) -> Result<(), ServerRoleError> {
        let kept = self.following.current().clone();
        let standing = self.role.as_ref().map_or(&[][..], ServerRole::vips);
        let standing = standing.to_vec();
        match &kept.part {
            None => {
                if let Some(role) = self.role.take() {
                    warn!(
                        version = kept.version.0,
                        "the version in force does not have this server: it removes its VIPs and goes on following"
                    );
                    role.stop().await?;
                } else {
                    // What a role that could not be stopped has left.
                    role::clean_up(&self.state_dir).await?;
                }
            }
            Some(part) => {
                let plan = self.plan(part, &kept.atms).await;
                // Before a VIP stands here, and for as long as one that goes does.
                self.keep_quiet(&[&standing[..], &plan.vips].concat()).await;
                if self.guard.is_some() && plan.method != Method::Tunnel {
                    warn!(
                        server = part.name, address = %plan.address,
                        "this host is an ATM, and AtmPool does not have the address of its server: while this ATM is \
                         active, nothing reaches the server (write the ATM's address in the Server line, or use tunnel)"
                    );
                }
                match self.role.take() {
                    Some(mut role) if role.can_become(&plan) => {
                        let updated = role.update(plan.vips, plan.atms).await;
                        // Half changed it is still ours to stop or to change once more.
                        self.role = Some(role);
                        updated?;
                    }
                    Some(role) => {
                        role.stop().await?;
                        self.role = Some(role::start(plan).await?);
                    }
                    None => self.role = Some(role::start(plan).await?),
                }
            }
        }
        let vips = kept.part.as_ref().map_or(&[][..], |part| &part.vips);
        self.keep_quiet(vips).await;
        self.error.clear();
        self.in_force = Some((kept.group, kept.version));
        Ok(())
    }

    /// Has the ATM on this host, if there is one, keep the kernel from these VIPs besides its own.
    async fn keep_quiet(&self, vips: &[IpAddr]) {
        if let Some(guard) = &self.guard {
            guard.guard_served(vips).await;
        }
    }

    async fn plan(&self, part: &ServerPart, atms: &[(String, IpAddr)]) -> Plan {
        let atms = match part.method {
            Method::Tunnel => accepted(atms, &self.senders, part.address).await,
            Method::Direct | Method::Nat => Vec::new(),
        };
        Plan {
            interface: self.interface.clone(),
            address: part.address,
            vips: part.vips.clone(),
            method: part.method,
            atms,
            nat_gateway: part.nat_gateway,
            state_dir: self.state_dir.clone(),
        }
    }

    fn failed(&mut self, why: &ServerRoleError) {
        error!(
            version = self.following.current().version.0, error = %why, retry_s = RETRY_AFTER.as_secs(),
            "the version is not in force on this server"
        );
        self.error = why.to_string();
    }

    /// Begins to follow the ATMs of the version and of the file, and ends following all others. Returns whether another word is
    /// followed without those.
    fn follow_all(&mut self) -> bool {
        let kept = self.following.current().atms.iter();
        let atms: Vec<IpAddr> = kept
            .chain(&self.file_atms)
            .map(|(_, address)| *address)
            .collect();
        let followed = self.followed.keys().copied();
        let gone: Vec<IpAddr> = followed.filter(|atm| !atms.contains(atm)).collect();
        let mut changed = false;
        for atm in gone {
            if let Some(follower) = self.followed.remove(&atm) {
                follower.abort();
            }
            self.senders.remove(&atm);
            changed |= self.following.disconnect(atm);
        }
        for atm in atms {
            if self.followed.contains_key(&atm) {
                continue;
            }
            let follower = Follower {
                host: Arc::clone(&self.host),
                keyring: self.keyring.clone(),
                atm,
                own: self
                    .following
                    .current()
                    .part
                    .as_ref()
                    .map(|part| part.address),
                port: self.port,
                given: self.given.clone(),
                reports: self.reports.subscribe(),
                words: self.words.clone(),
            };
            self.followed
                .insert(atm, self.followers.spawn(follower.run()));
        }
        changed
    }

    async fn report(&mut self) {
        let vips = match &self.following.current().part {
            Some(part) if self.role.is_some() => part.vips.clone(),
            Some(_) | None => Vec::new(),
        };
        let counters = self.role.as_ref().map(|role| role.counters());
        let counters = counters.into_iter().flat_map(|counters| counters.named());
        let (group, version) = self.in_force.clone().unwrap_or_default();
        let report = v1::FollowRequest {
            names: None,
            group: group.into(),
            config_version: version.0,
            error: self.error.clone(),
            load_1m: load::load_1m(),
            connections: self.counting.count(&vips).await,
            counters: counters
                .map(|(name, value)| v1::Counter {
                    name: name.to_owned(),
                    value,
                })
                .collect(),
            leaving: false,
            decapsulates: self
                .role
                .as_ref()
                .is_some_and(|role| role.decapsulation() == Decapsulation::Process),
        };
        self.reports.send_replace(report);
    }

    async fn leave(self) -> Result<(), ServerRoleError> {
        let Self {
            reports,
            incoming,
            mut followers,
            role,
            ..
        } = self;
        reports.send_modify(|report| report.leaving = true);
        // The followers end with these, once the last report has left.
        drop((reports, incoming));
        let told = async { while followers.join_next().await.is_some() {} };
        let stopped = async {
            match role {
                Some(role) => role.stop().await,
                None => Ok(()),
            }
        };
        let (stopped, _late) = tokio::join!(stopped, tokio::time::timeout(LEAVE_MAX, told));
        stopped
    }
}

/// As long as there is a role, what others could change of it stays as it is. Returns what is gone.
async fn keep(role: Option<&ServerRole>) -> String {
    match role {
        Some(role) => role.keep().await,
        None => std::future::pending().await,
    }
}

/// The addresses that the tunnel of a server at `address` is accepted from; none: from everywhere.
/// The configuration has one address of each ATM, and the ATM itself says from where it sends.
/// Where all of that is of the other IP version than the tunnel, its name may have more.
async fn accepted(
    atms: &[(String, IpAddr)],
    senders_heard: &BTreeMap<IpAddr, Vec<IpAddr>>,
    address: IpAddr,
) -> Vec<IpAddr> {
    let known = join_all(atms.iter().map(|(name, known)| async move {
        let mut known = vec![*known];
        known.extend(senders_heard.get(&known[0]).into_iter().flatten());
        let is_enough = known.iter().any(|known| same_version(*known, address));
        if !is_enough && name.parse::<IpAddr>().is_err() {
            let lookup = tokio::net::lookup_host((name.as_str(), 0));
            if let Ok(Ok(found)) = tokio::time::timeout(RESOLVE_TIMEOUT, lookup).await {
                known.extend(found.map(|found| found.ip()));
            }
        }
        (name.clone(), known)
    }));
    match senders(&known.await, address) {
        Ok(senders) => senders,
        Err(atm) => {
            warn!(
                atm, server = %address,
                "an ATM has no known address in the IP version of the tunnel: the tunnel is accepted from every \
                 sender (give the ATM's name an address of that version, or this server an address of the ATM's \
                 version)"
            );
            Vec::new()
        }
    }
}
