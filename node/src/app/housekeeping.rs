//! Periodic maintenance: takes snapshots, trims the Raft log and saves the current configuration.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use model::command::{Command, Control};
use model::level::Level;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tracing::{info, warn};

use crate::cluster::Node;
use crate::cluster::peer::identity::{self, DataDir};
use crate::host;
use crate::host::workers::block_in_place;
use crate::timing::LogLimits;
use crate::timing::poll_interval;

/// The allowed log size per connection, in bytes. The limit grows with the connection table because
/// large snapshots are slow to write.
const LOG_BYTES_PER_CONNECTION: u64 = 8;

/// The log may grow by this factor while a follower needs a snapshot. Otherwise a busy leader would
/// purge the entries after the snapshot before the follower has installed it.
const CATCH_UP_FACTOR: u64 = 8;

/// The time for which the loss of the last sync records could go unnoticed (ADR-0003).
const MARK_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the periodic maintenance until shutdown.
pub(crate) async fn run_housekeeping(node: Arc<Node>, data: Arc<Mutex<DataDir>>) {
    let mut state_watches = node.state_machine.watch();
    let log_limits = node.host.log_limits();
    let mut saved = None;
    let mut tick = poll_interval(&*node.clock, Duration::from_secs(1));
    let mut marks = poll_interval(&*node.clock, MARK_INTERVAL);
    loop {
        tokio::select! {
            changed = state_watches.changed() => if changed.is_err() { return },
            _ = tick.tick() => trim_log(&node, log_limits).await,
            _ = marks.tick() => node.store.mark(),
        }
        // Save nothing during the log replay, because the state is older than the saved files.
        if node.state_machine.is_replaying() {
            continue;
        }
        let (number, level) = node.read_group(|state| (state.config_number(), state.level()));
        let directory = {
            let mut data = data.lock();
            save_level(&mut data, level);
            data.path().to_owned()
        };
        if saved != Some(number) && save_version(&node, directory).await {
            saved = Some(number);
        }
    }
}

/// Limits the size of the log in bytes. Only entries that a snapshot covers can be purged.
async fn trim_log(node: &Node, room: LogLimits) {
    let connections = node.read_group(|state| state.connections().len() as u64);
    let limit = room.bytes.max(connections * LOG_BYTES_PER_CONNECTION);
    let metrics = node.raft.metrics().borrow_watched().clone();
    let mut matched = metrics
        .replication
        .iter()
        .flatten()
        .map(|(_, matched)| matched);
    let waits = matched.any(|matched| *matched < metrics.purged);
    let limit = if waits {
        limit * CATCH_UP_FACTOR
    } else {
        limit
    };
    // A snapshot during the replay would cover only a part of the log.
    if !node.state_machine.is_replaying()
        && node.store.snapshot_due(limit)
        && let Err(error) = node.raft.trigger().snapshot().await
    {
        warn!(%error, "cannot start a snapshot");
    }
    if let Some(last) = node.store.last_beyond(limit) {
        let _consensus_has_ended = node.raft.trigger().purge_log(last).await;
    }
}

/// Saves the current configuration for the next start. Returns false if the caller should retry.
async fn save_version(node: &Node, directory: PathBuf) -> bool {
    let found = node.read_group(|state| {
        let (current, (_, version)) = (state.current()?, state.versions().last_key_value()?);
        let applied = Control::ApplyConfig {
            version: (**version).clone(),
            config: Arc::clone(&current.file),
            expected: None,
        };
        Some((applied, version.source.clone()))
    });
    let Some((applied, source)) = found else {
        return true;
    };
    let stored = node.state_machine.stored(&Command::Control(applied));
    // A hung disk must not block a thread of the async runtime.
    let save = move || identity::save_last_version(&directory, &stored.0, &source);
    let saved = host::blocking(&*node.host, save).await.flatten();
    if let Err(error) = &saved {
        warn!(%error, "cannot save the version in force for the next start");
    }
    saved.is_ok()
}

/// Saves the cluster's format level, so that an older atmd that cannot read it refuses to start.
fn save_level(data: &mut DataDir, level: Level) {
    let Some(mut member) = data.member().filter(|it| it.format_level != level).cloned() else {
        return;
    };
    member.format_level = level;
    match block_in_place(|| data.set_member(member)) {
        Ok(()) => info!(%level, "format level of the group"),
        Err(error) => warn!(%error, "cannot save the group's format level"),
    }
}
