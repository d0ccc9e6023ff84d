//! Opens the data directory, and verifies its files before Raft sees them (ADR-0003).
//!
//! Invariant: an ATM that may have lost a vote or an entry never runs as the same member again.

use std::path::Path;

use super::failure::ExitReason;
use crate::cluster::peer::identity::{DataDir, DataDirError};
use crate::cluster::raft::{LogStore, SnapshotError, StoreError, snapshot_index};
use crate::host::Host;

/// Opens the data directory of the ATM `name`, and its log. Fails with [`DataDirError::Damaged`] if
/// the identity, the log or the snapshot is damaged or missing.
pub(super) fn open(
    path: &Path,
    name: &str,
    host: &dyn Host,
) -> Result<(DataDir, LogStore), ExitReason> {
    let damaged = |what: String| {
        let path = path.to_owned();
        ExitReason::from(DataDirError::Damaged { path, what })
    };
    let data = DataDir::open(path, name, || host.random())?;
    let snapshot = match snapshot_index(path) {
        Err(SnapshotError::Damaged { what, .. }) => {
            return Err(damaged(format!("snapshot: {what}")));
        }
        index => index?,
    };
    let store = match data.member() {
        Some(_) => LogStore::reopen(host, &data.log()),
        None => LogStore::open(host, &data.log()),
    };
    let store = match store {
        Err(StoreError::Damaged { what, .. }) => return Err(damaged(format!("log: {what}"))),
        store => store?,
    };
    match store.purged_index() {
        Some(purged) if snapshot < Some(purged) => Err(damaged(format!(
            "the snapshot with the entries up to {purged} is missing"
        ))),
        Some(_) | None => Ok((data, store)),
    }
}

/// Opens the data directory like [`open`], but sets damaged files aside and begins with a new
/// identity. The other ATMs then admit this one as a new member.
pub(super) fn open_or_replace(
    path: &Path,
    name: &str,
    host: &dyn Host,
) -> Result<(DataDir, LogStore), ExitReason> {
    match open(path, name, host) {
        Err(ExitReason::DataDir(DataDirError::Damaged { what, .. })) => {
            DataDir::give_up_damaged(path, name, what, || host.random())?;
            open(path, name, host)
        }
        opened => opened,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use model::level::Level;
    use openraft::RaftLogReader as _;
    use openraft::entry::RaftEntry as _;
    use openraft::storage::{
        IOFlushed, RaftLogStorage as _, RaftSnapshotBuilder as _, RaftStateMachine as _,
    };
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::*;
    use crate::cluster::peer::identity::{self, Member};
    use crate::cluster::raft::{Entry, LogId, Vote};
    use crate::cluster::replica::{NoopApplied, StateMachine};
    use crate::host::Linux;
    use crate::host::damage::{self, Files};

    const NAME: &str = "atm1";
    const VERSION: &[u8] = b"a version";

    /// Writes the directory of a member with a vote, a snapshot, and entries after it.
    async fn write_member(path: &Path) {
        let (mut data, mut store) = open(path, NAME, &Linux).unwrap();
        data.set_member(Member::new(2, &[7], Level::FIRST)).unwrap();
        data.note_start().unwrap();
        identity::save_last_version(path, VERSION, "# its text").unwrap();
        let id = |index| LogId::new(CommittedLeaderId::new(3), index);
        let entry = |index| Entry::new_blank(id(index));
        store
            .append((0..6).map(entry), IOFlushed::noop())
            .await
            .unwrap();
        let machine = StateMachine::open(path, None, Arc::new(NoopApplied), Arc::new(Linux));
        let mut machine = machine.await.unwrap();
        let applied = (0..3).map(|index| Ok((entry(index), None)));
        machine
            .apply(futures_util::stream::iter(applied))
            .await
            .unwrap();
        machine.build_snapshot().await.unwrap();
        store.purge(id(2)).await.unwrap();
        store.save_vote(&Vote::new(4, 1)).await.unwrap();
        // Leave out most of the zeros at the end of the journal.
        let journal = fs::File::options().write(true).open(path.join("log/0.jnl"));
        journal.unwrap().set_len(8704).unwrap();
    }

    #[tokio::test]
    async fn entries_from_before_a_restart_count_towards_the_next_snapshot() {
        let dir = damage::directory();
        write_member(dir.path()).await;
        let (_data, store) = open(dir.path(), NAME, &Linux).unwrap();
        let due = [1000, 500, 500].map(|limit| store.snapshot_due(limit));
        assert_eq!(due, [false, true, false]);
    }

    /// Formats the durable state that the cluster relies on: identity, vote, log and snapshot.
    async fn describe(data: &DataDir, store: &mut LogStore) -> String {
        let identity = (data.incarnation(), data.member(), data.next_start());
        let vote = store.read_vote().await.unwrap();
        let log = (store.purged_index(), store.entries_after(None));
        let snapshot = fs::read(data.path().join("snapshot")).ok();
        format!("{identity:?} {vote:?} {log:?} {snapshot:?}")
    }

    fn check_damage(step: usize) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _entered = runtime.enter();
        let dir = damage::directory();
        let path = dir.path();
        runtime.block_on(write_member(path));
        let files = Files::read(path);
        let (data, mut store) = open(path, NAME, &Linux).unwrap();
        let expected = runtime.block_on(describe(&data, &mut store));
        let incarnation = data.incarnation().to_owned();
        drop(data);
        let mut replaced = 0;
        files.damage_each(step, |what| {
            let opened = open_or_replace(path, NAME, &Linux);
            let (data, mut store) = opened.unwrap_or_else(|error| panic!("{what}: {error}"));
            let version = identity::last_version(path);
            assert!(version.is_none_or(|version| version == VERSION), "{what}");
            if data.damage().is_none() {
                let found = runtime.block_on(describe(&data, &mut store));
                assert_eq!(found, expected, "{what}");
                return;
            }
            replaced += 1;
            assert!(data.member().is_none() && data.joins_only(), "{what}");
            assert_ne!(data.incarnation(), incarnation, "{what}");
            assert!(
                store.is_empty() && !path.join("snapshot").exists(),
                "{what}"
            );
            assert!(path.join("former/log").exists(), "{what}");
        });
        assert!(replaced > 100, "{replaced}");
    }

    #[test]
    fn damage_of_any_file_loses_nothing_or_makes_a_new_member() {
        check_damage(13);
    }

    #[test]
    #[ignore = "slow: make test-full"]
    fn damage_at_every_offset_of_any_file_loses_nothing_or_makes_a_new_member() {
        check_damage(1);
    }

    #[tokio::test]
    async fn damage_is_remembered_until_the_atm_is_a_member_again() {
        let dir = damage::directory();
        let path = dir.path();
        for round in 0..2 {
            write_member(path).await;
            fs::remove_dir_all(path.join("log")).unwrap();
            let error = open(path, NAME, &Linux).err().unwrap().to_string();
            assert!(error.contains("is damaged"), "{error}");
            for _restart in 0..2 {
                let (data, _) = open_or_replace(path, NAME, &Linux).unwrap();
                assert!(data.damage().is_some(), "round {round}");
            }
        }
        write_member(path).await;
        assert_eq!(open(path, NAME, &Linux).unwrap().0.damage(), None);
    }
}
