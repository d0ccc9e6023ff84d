//! Finds the tie-breaker, and checks whether this ATM can receive other ATMs' beacons (ADR-0031).
//!
//! These lookups can block on a disk or a lock, so they run concurrently with the controller.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use conf::TieBreaker;
use dataplane_core::{Hop, LinkReplies};
use failover::controller::Link;
use failover::tie_breaker::{BEACON_VALIDITY, Hearing, TieBreakerRules};
use model::Instant;
use model::ha::beacon::Role;
use model::ids::NodeId;
use model::state::State;
use tokio::sync::watch;
use tracing::warn;

use super::driver::Driver;
use crate::cluster::TieBreakerStatus;
use crate::cluster::monitor::{Finding, Kind};
use crate::cluster::peer::identity;
use crate::cluster::peer_table::QUERY_INTERVAL;
use crate::cluster::raft::membership;
use crate::forwarding::dataplane::ServerRoute;
use crate::host;
use crate::host::workers::block_in_place;
use crate::timing::{TICK, next_poll};

/// The retry delay after a failure to save a file.
const SAVE_RETRY: Duration = Duration::from_secs(10);

/// The conditions that change slowly, or take a while to look up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Survey {
    is_configured: bool,
    pub(super) hop: Option<Hop>,
    has_peer: bool,
    has_link: bool,
    /// True if another ATM is behind a router, and so cannot receive this ATM's beacons.
    is_apart: bool,
    /// True if this ATM would miss the beacons of another serving ATM (rule 12).
    is_deaf: bool,
    /// Whether the last beacon had a frame of its own, or `None` if none has arrived yet.
    had_own_frame: Option<bool>,
}

impl Survey {
    /// Returns true if the request for the tie-breaker may not reach the other ATMs (rule 15).
    pub(super) fn needs_own_frame(self) -> bool {
        !self.is_apart && (self.had_own_frame != Some(false) || self.is_deaf)
    }

    pub(super) fn link(self) -> Link {
        Link {
            is_configured: self.is_configured,
            tie_breaker: self.hop.map(|hop| hop.address),
            has_peer: self.has_peer,
            has_carrier: self.has_link,
            is_deaf: self.is_deaf,
        }
    }
}

impl Driver {
    /// Publishes the first survey, and then each change. A witness has nothing to look up.
    pub(super) async fn survey_link(&self, surveys: &watch::Sender<Survey>) {
        if self.node.is_portless {
            return surveys.send_modify(|_| {});
        }
        let (unheard, shares_frames) = block_in_place(|| identity::unheard(&self.node.data_dir));
        let (verdicts, to_save) = watch::channel((unheard.clone(), shares_frames));
        let mut hearing = Hearing::new(unheard);
        let saved = Survey {
            had_own_frame: shares_frames.then_some(false),
            ..Survey::default()
        };
        surveys.send_replace(self.survey(saved, &mut hearing).await);
        tokio::join!(
            self.keep_surveying(surveys, hearing, verdicts),
            self.keep_saving(to_save),
            self.keep_saving_epoch(),
        );
    }

    async fn keep_surveying(
        &self,
        surveys: &watch::Sender<Survey>,
        mut hearing: Hearing,
        verdicts: watch::Sender<(BTreeSet<NodeId>, bool)>,
    ) {
        let node = &self.node;
        let (mut states, mut views) = (node.state_machine.watch(), self.dataplane.view_changes());
        let (mut frames, mut round_at) = (self.dataplane.engine().heard(), node.clock.now());
        // The view may have changed during the first survey.
        views.mark_changed();
        loop {
            tokio::select! {
                () = next_poll(&*node.clock, TICK) => {}
                Ok(()) = states.changed() => {}
                Ok(()) = views.changed() => {}
                Ok(()) = frames.changed(), if surveys.borrow().is_deaf => {}
            }
            let before = *surveys.borrow();
            if self.node.clock.now() >= round_at {
                round_at = self.node.clock.now() + QUERY_INTERVAL;
                let answers = self.node.tie_breaker().is_some_and(|it| it.answers);
                let peers = self.node.local.peer_table.statuses().into_iter();
                let senders = peers.filter(|it| answers && it.hears_tie_breaker);
                let senders = senders.map(|it| NodeId(it.node));
                hearing.record_round(senders.filter(|id| *id != self.node.id));
            }
            let survey = self.survey(before, &mut hearing).await;
            let verdict = (
                hearing.unheard().clone(),
                survey.had_own_frame == Some(false),
            );
            if *verdicts.borrow() != verdict {
                verdicts.send_replace(verdict);
            }
            if survey != before {
                surveys.send_replace(survey);
            }
            if self.node.local.is_registered() {
                let (servers, blocks) = self.node.state_machine.take_unmerged();
                for server in servers {
                    warn!(server, "an admin state that was set while alone is lost");
                }
                if !blocks.is_empty() {
                    tokio::spawn(Arc::clone(&self.node).commit_blocks(blocks));
                }
            }
        }
    }

    /// Saves the list of members with missing beacons whenever it changes. The list must be on
    /// disk, because both ATMs may restart during a partition.
    async fn keep_saving(&self, mut verdicts: watch::Receiver<(BTreeSet<NodeId>, bool)>) {
        while verdicts.changed().await.is_ok() {
            let (directory, members) = (
                self.node.data_dir.clone(),
                verdicts.borrow_and_update().clone(),
            );
            let save = move || identity::save_unheard(&directory, &members);
            if let Err(error) = host::blocking(&*self.node.host, save).await.flatten() {
                warn!(%error, "cannot save which ATMs are not heard");
                tokio::time::sleep(SAVE_RETRY).await;
                verdicts.mark_changed();
            }
        }
    }

    /// Saves each epoch that this ATM begins alone, however long its disk takes.
    async fn keep_saving_epoch(&self) {
        let mut unsaved = self.unsaved_epoch.subscribe();
        while let Some(epoch) = unsaved
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|it| *it)
        {
            let directory = self.node.data_dir.clone();
            let save = move || identity::save_standalone_epoch(&directory, epoch);
            if let Err(error) = host::blocking(&*self.node.host, save).await.flatten() {
                warn!(%error, "cannot save the epoch");
                tokio::time::sleep(SAVE_RETRY).await;
            } else {
                self.unsaved_epoch
                    .send_if_modified(|it| it.take_if(|it| *it == epoch).is_some());
            }
        }
    }

    /// Adds the latest broadcasts to `hearing`. Returns true if any has arrived since the start.
    /// Routed beacons do not count, because ATMs that are in touch send none to test that path.
    fn listen(&self, hearing: &mut Hearing) -> bool {
        let (node, members) = (&self.node, membership(&self.node.raft));
        let (heard, now) = (self.dataplane.engine().heard(), node.clock.now());
        let beacons = &heard.borrow().broadcasts;
        hearing.clear(|id| {
            // Just after the start, Raft has not published its members yet.
            let has_left = members.nodes().count() > 0 && members.get_node(&id.0).is_none();
            has_left
                || beacons
                    .get(&id)
                    .is_some_and(|at| now < *at + BEACON_VALIDITY)
        });
        beacons.keys().any(|id| *id != node.id)
    }

    async fn survey(&self, before: Survey, hearing: &mut Hearing) -> Survey {
        let node = &self.node;
        let is_current = node.has_caught_up();
        let read = |state: &State| {
            let current = state.current().filter(|_| is_current)?;
            Some((
                current.config.atm_pool.tie_breaker,
                current.config.uses_bgp(),
            ))
        };
        // Prefer Raft's state to the fork, which is not updated if the cluster disables the
        // tie-breaker. Such a cluster sends no beacons, so nothing else would stop this ATM from
        // serving alone.
        let configured = if node.local.is_registered() {
            node.read_group(read)
        } else {
            node.read(read)
        };
        let file = &self.file.config;
        let (configured, uses_bgp) =
            configured.unwrap_or_else(|| (file.atm_pool.tie_breaker, file.uses_bgp()));
        let candidates = match configured {
            TieBreaker::None => return Survey::default(),
            TieBreaker::Address(address) => vec![address],
            TieBreaker::Gateway => vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
        };
        let mut hop = None;
        for candidate in candidates {
            hop = hop.or(self.dataplane.independent_neighbour(candidate).await);
        }
        // Fall back to the last hop, because an interface that goes down loses its routes.
        let last = before.hop.filter(|last| match configured {
            TieBreaker::Address(address) => address == last.address,
            TieBreaker::Gateway | TieBreaker::None => true,
        });
        let last = match last.filter(|_| hop.is_none()) {
            Some(last) if self.dataplane.is_independent(last.address).await => Some(last),
            Some(_) | None => None,
        };
        let has_link = self.dataplane.without_link().await.is_empty();
        // Decide whether to rely on the routes. Without BGP, ATMs in different subnets may share an
        // Ethernet segment, so a received beacon takes precedence. The routes may also mislead
        // before this ATM has caught up, because it may not have the other ATMs' interface
        // addresses.
        let has_heard = self.listen(hearing);
        let goes_by_routes = uses_bgp || (node.local.is_registered() && !has_heard);
        // No routes are known while a link is down, so keep the previous result.
        let is_apart = goes_by_routes
            && if has_link {
                self.is_apart().await
            } else {
                before.is_apart
            };
        let had_own_frame = self.dataplane.engine().heard().borrow().had_own_frame;
        Survey {
            is_configured: true,
            had_own_frame: had_own_frame.or(before.had_own_frame),
            is_apart,
            is_deaf: is_apart || !hearing.unheard().is_empty(),
            hop: hop.or(last).filter(|_| !(is_apart && uses_bgp)),
            has_peer: !is_current || self.has_peer(),
            has_link,
        }
    }

    /// Returns true if another eligible ATM has no address on any of this ATM's networks.
    async fn is_apart(&self) -> bool {
        let is_current = self.node.has_caught_up();
        let others: Vec<Vec<IpAddr>> = self.node.read(|state| {
            let current = state.current().filter(|_| is_current);
            let config = current.map_or(&self.file.config, |current| &current.config);
            let atms = config.atm_pool.atms.iter().filter(|atm| !atm.witness);
            let atms = atms.map(|atm| (atm, atm.name()));
            let others = atms.filter(|(_, name)| *name != self.node.local.name);
            let addresses = others.map(|(atm, name)| {
                let configured = match current {
                    Some(current) => current.address(&atm.host),
                    None => self.file.address(&atm.host),
                };
                state
                    .addresses_of(&name)
                    .into_iter()
                    .chain(configured)
                    .collect()
            });
            addresses.collect()
        });
        for addresses in others {
            let mut is_near = false;
            for address in addresses {
                is_near |= self.dataplane.route_to(address).await == ServerRoute::Via(address);
            }
            if !is_near {
                return true;
            }
        }
        false
    }

    /// Returns true if another member that is not a witness has ever run in this cluster.
    fn has_peer(&self) -> bool {
        self.node.read(|state| {
            let atms = state.current().map(|current| &current.config.atm_pool.atms);
            let atms = atms.into_iter().flatten().filter(|atm| !atm.witness);
            let names: Vec<String> = atms.map(conf::AddAtm::name).collect();
            let mut members = state.members().iter();
            members.any(|(id, member)| *id != self.node.id && names.contains(&member.name))
        })
    }

    /// Shows the state of the tie-breaker in `status`.
    pub(super) fn publish_link(
        &self,
        survey: Survey,
        rules: &TieBreakerRules,
        heard: &LinkReplies,
    ) {
        let now = self.node.clock.now();
        let is_recent = |at: Instant| now < at + BEACON_VALIDITY;
        let mut beacons = heard.beacons.values().filter(|(_, at)| is_recent(*at));
        let hears_peer = beacons
            .clone()
            .any(|(beacon, _)| beacon.node != self.node.id);
        let active = beacons.find(|(beacon, _)| matches!(beacon.role, Role::Serves | Role::Leads));
        let status = survey.is_configured.then(|| TieBreakerStatus {
            address: survey.hop.map(|hop| hop.address),
            answers: rules.answers() && heard.substitute.is_none(),
            heard_active: active.map(|(beacon, at)| (beacon.node, *at)),
            hears_peer,
        });
        *self.node.local.tie_breaker.lock() = status;
        let monitor = &self.node.local.monitor;
        let why = match survey.is_apart {
            true => "the ATMs share no Ethernet",
            false => "the broadcasts of another ATM do not arrive",
        };
        monitor.set(Kind::BeaconsLost, survey.is_deaf.then_some(why));
        monitor.set_if(Kind::TieBreakerLocal, survey.had_own_frame == Some(true));
        monitor.set_if(Kind::TieBreakerLimited, rules.has_failed_takeover_check());
        // Ignore VIP claims older than one lease period, because they come from the previously
        // active ATM.
        let is_current = |at: Instant| now < at + self.node.timing.lease;
        let claim = heard.claim;
        let claim = claim.filter(|(.., at)| rules.is_probing() && is_current(*at));
        let claim = claim.map(|(vip, mac, _)| Finding::new(vip, mac));
        monitor.observe(Kind::TakeoverBlocked, claim);
    }
}
