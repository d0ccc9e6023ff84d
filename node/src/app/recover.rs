//! Recovers from a permanent loss of quorum by turning one ATM's data into a new single-member
//! cluster.
//!
//! There is no way to prove that the other ATMs are gone, so the operator must ensure it. As a
//! safeguard against split brain, recovery first checks that no host answers for the VIPs.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use model::command::Control;
use model::health::EventKind;
use model::state::State;
use tracing::warn;

use super::failure::ExitReason;
use super::{interfaces, storage};
use crate::cluster::peer::bootstrap::new_group_id;
use crate::cluster::peer::identity::{self, DataDirError, Member};
use crate::cluster::replica::{NoopApplied, StateMachine};
use crate::cluster_file::Part;
use crate::host::Host;
use crate::reconcile::migration;
use crate::settings::Settings;
use crate::timing::unix_ms;

/// How long to wait for a host to answer for a VIP.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1000);

/// Creates the new cluster and returns a report for the operator. On error, nothing is changed.
pub(super) async fn recover(
    settings: &Settings,
    name: &str,
    host: Arc<dyn Host>,
) -> Result<Vec<String>, ExitReason> {
    if !identity::is_member(&settings.data_dir) {
        return Err(ExitReason::NothingToRecover(name.to_owned()));
    }
    let (mut data, store) = match storage::open(&settings.data_dir, name, &*host) {
        Err(ExitReason::DataDir(DataDirError::Foreign { owner, .. })) => {
            return Err(ExitReason::OtherAtm(owner));
        }
        opened => opened?,
    };
    let file = super::atm_role::last_in_force(data.path());
    let (Some(_), Some(file)) = (data.member(), file) else {
        return Err(ExitReason::NothingToRecover(name.to_owned()));
    };
    let part = Part {
        atm: Some(name.to_owned()),
        server: None,
    };
    let settings = interfaces::complete(settings, &*host, &[&file], &part)?;
    let can_ask = !settings.interfaces.is_empty();
    if can_ask {
        let vips = migration::vips(&file);
        match migration::find_owner(&host, &settings.interfaces, &vips, PROBE_TIMEOUT).await {
            Ok(None) => {}
            Ok(Some((vip, mac))) => return Err(ExitReason::StillServed(vip, mac.to_string())),
            Err(error) => return Err(ExitReason::NotProbed(error)),
        }
    }
    let state_machine =
        StateMachine::open(data.path(), None, Arc::new(NoopApplied), Arc::clone(&host)).await?;
    let ended = |error: io::Error| ExitReason::ConsensusEnded(error.to_string());
    let group = new_group_id(unix_ms(&*host.clock()), host.random());
    let incarnation = data.incarnation().to_owned();
    let level = state_machine.read(State::level);
    let note = |node| {
        let member = Member::new(node, &group, level);
        data.set_member(member).map_err(io::Error::other)
    };
    let event = Control::Note {
        at_ms: unix_ms(&*host.clock()),
        kind: EventKind::AtmLeft,
        text: format!("all but {name}: `atmd --recover` made a new group of it"),
    };
    let made = state_machine.recover_as_new_group(&store, &incarnation, event, note);
    made.await.map_err(ended)?;
    // Clear the stored address: the directory may have been moved to another host, and no other ATM
    // is left to confirm the move.
    data.set_address(None)?;
    let (version, connections, applied) = state_machine.read_at(|state, applied| {
        let connections = state.connections().len();
        (state.config_number(), connections, applied)
    });
    warn!(applied, "this ATM is the only member of a new group");
    let peers = file.atms().into_iter().map(|(atm, _)| atm);
    let peers: Vec<String> = peers.filter(|atm| atm != name).collect();
    let not_asked = "This witness has no interface, so it could not check whether an old ATM still serves the clients.";
    let not_asked = (!can_ask).then(|| not_asked.to_owned());
    let report_lines = [
        format!(
            "{name} has made a new group of its own, with all it knew: version {version} of the configuration, the admin states, and \
             {connections} connections (log index {applied})."
        ),
        "Changes that only the lost ATMs had stored are gone: at most the last moments before they failed.".to_owned(),
        format!(
            "Start atmd here now. The other ATMs ({}) must stay off until their data directories are moved away; then start \
             them, and they join.",
            peers.join(", ")
        ),
    ];
    let not_probed = file.config.uses_bgp().then(|| {
        "Addresses with announce=bgp cannot be probed. Before you start atmd, make sure that your \
         routers have no route to them from the other ATMs."
            .to_owned()
    });
    Ok((report_lines.into_iter().chain(not_asked).chain(not_probed)).collect())
}
