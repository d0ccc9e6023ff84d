use futures_util::FutureExt as _;
use proptest::prelude::*;

use super::segment::RECORDS_AT;
use super::*;
use crate::host::damage::{self, Files};

/// A segment size that fits only a few records.
const SMALL: u64 = RECORDS_AT + 390;

fn open(path: &Path) -> io::Result<(Journal, LogContents)> {
    Journal::open(path, false, SMALL)
}

fn create(path: &Path) -> Journal {
    Journal::open(path, true, SMALL).unwrap().0
}

fn commit(journal: &mut Journal, changes: &[Change]) {
    let committed = journal.commit(changes, true).now_or_never();
    committed.unwrap().unwrap();
    journal.mark().unwrap();
}

fn entry(index: u64) -> Change {
    Change::Entry(index, vec![7; 40])
}

/// Writes a journal of several segments, the first of which has been deleted. Returns the contents
/// after each change.
fn write_sample(path: &Path) -> Vec<LogContents> {
    let mut histories = Vec::new();
    let (mut journal, mut expected) = (create(path), LogContents::default());
    let mut changes = vec![Change::Vote(vec![1])];
    changes.extend((0..9).map(entry));
    changes.extend([Change::Purge(6, vec![6]), Change::Truncate(8)]);
    changes.extend((8..18).map(entry));
    changes.push(Change::Vote(vec![2]));
    for change in changes {
        commit(&mut journal, std::slice::from_ref(&change));
        expected.apply(change);
        histories.push(expected.clone());
    }
    let mut segments = numbers(path).unwrap();
    segments.sort_unstable();
    assert_eq!(segments, [1, 2, 3]);
    histories
}

fn check_damage(step: usize) {
    let dir = damage::directory();
    let expected = write_sample(dir.path()).pop().unwrap();
    let files = Files::read(dir.path());
    let mut noticed = 0;
    files.damage_each(step, |what| {
        let before = Files::read(dir.path());
        match open(dir.path()) {
            Ok((_, found)) => assert_eq!(found, expected, "{what}"),
            Err(error) => {
                assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{what}: {error}");
                assert!(Files::read(dir.path()) == before, "{what}: files changed");
                noticed += 1;
            }
        }
    });
    assert!(noticed > 100, "{noticed}");
}

#[test]
fn damage_is_noticed_or_loses_nothing() {
    check_damage(17);
}

#[test]
#[ignore = "slow: make test-full"]
fn damage_at_every_offset_is_noticed_or_loses_nothing() {
    check_damage(1);
}

#[test]
fn the_only_vote_is_not_lost_together_with_its_mark() {
    let dir = damage::directory();
    commit(&mut create(dir.path()), &[Change::Vote(vec![1])]);
    Files::read(dir.path()).damage_each(101, |what| {
        let opened = open(dir.path()).ok();
        assert!(
            opened.is_none_or(|(_, found)| found.vote.is_some()),
            "{what}"
        );
    });
}

#[test]
fn damage_to_a_synced_record_is_noticed_without_a_mark() {
    let dir = damage::directory();
    let (mut journal, path) = (create(dir.path()), dir.path().join("0.jnl"));
    let start = usize::try_from(journal.last.end()).unwrap();
    let header = fs::read(&path).unwrap()[..start].to_vec();
    for index in 0..3 {
        journal.write(&[entry(index)], true).unwrap();
    }
    let whole = fs::read(&path).unwrap();
    assert_eq!(whole[..start], header);
    for at in start..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert!(
            open(dir.path())
                .ok()
                .is_none_or(|(_, it)| it.entries.len() == 3),
            "{at}"
        );
    }
}

#[test]
fn a_mark_may_reach_the_disk_before_the_record_that_follows_a_sync() {
    let dir = damage::directory();
    let mut journal = create(dir.path());
    commit(&mut journal, &[entry(0)]);
    let file = File::options()
        .write(true)
        .open(dir.path().join("0.jnl"))
        .unwrap();
    file.set_len(journal.last.end() - 17).unwrap();
    assert_eq!(open(dir.path()).unwrap().1.entries.len(), 1);
}

/// Writes entry 0, and then two more entries without a sync. Returns the range of the unsynced
/// bytes.
fn write_unsynced(path: &Path) -> std::ops::Range<usize> {
    let mut journal = create(path);
    commit(&mut journal, &[entry(0)]);
    let synced = journal.last.end();
    journal.write(&[entry(1), entry(2)], false).unwrap();
    usize::try_from(synced).unwrap()..usize::try_from(journal.last.end()).unwrap()
}

/// A disk may store the sectors of an unsynced write in any order.
#[test]
fn a_write_torn_anywhere_is_dropped_and_never_returns() {
    let dir = damage::directory();
    let unsynced = write_unsynced(dir.path());
    let path = dir.path().join("0.jnl");
    let whole = fs::read(&path).unwrap();
    for at in unsynced.clone() {
        for lost in [at..unsynced.end, unsynced.start..at] {
            let mut torn = whole.clone();
            torn[lost.clone()].fill(0);
            fs::write(&path, torn).unwrap();
            let (mut journal, mut expected) = open(dir.path()).unwrap();
            assert!(expected.entries.contains_key(&0), "{lost:?}");
            let next = entry(expected.entries.len() as u64);
            commit(&mut journal, std::slice::from_ref(&next));
            expected.apply(next);
            assert_eq!(open(dir.path()).unwrap().1, expected, "{lost:?}");
        }
    }
}

#[test]
fn unsynced_records_that_were_replayed_count_as_acknowledged() {
    let dir = damage::directory();
    let unsynced = write_unsynced(dir.path());
    assert_eq!(open(dir.path()).unwrap().1.entries.len(), 3);
    let path = dir.path().join("0.jnl");
    let mut bytes = fs::read(&path).unwrap();
    bytes[unsynced].fill(0);
    fs::write(path, bytes).unwrap();
    let error = open(dir.path()).err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}

#[test]
fn a_crash_while_a_segment_begins_loses_nothing() {
    let dir = damage::directory();
    let mut journal = create(dir.path());
    commit(
        &mut journal,
        &(0..6)
            .map(|index| Change::Entry(index, vec![7; 60]))
            .collect::<Vec<_>>(),
    );
    let (first, second) = (dir.path().join("0.jnl"), dir.path().join("1.jnl"));
    let unsealed = fs::read(&first).unwrap();
    commit(&mut journal, &[entry(6)]);

    // Simulate a crash before the rename.
    fs::write(&first, &unsealed).unwrap();
    fs::rename(&second, dir.path().join(UNFINISHED)).unwrap();
    let (mut journal, found) = open(dir.path()).unwrap();
    assert_eq!(found.entries.len(), 6);
    commit(&mut journal, &[entry(6)]);

    // Simulate a crash before the segment is sealed. The next start seals it.
    fs::write(&first, &unsealed).unwrap();
    assert_eq!(open(dir.path()).unwrap().1.entries.len(), 7);
    fs::remove_file(second).unwrap();
    let error = open(dir.path()).err().unwrap();
    assert_eq!(error.to_string(), "1.jnl is missing");
}

/// Linux may drop the pages of a failed sync, and may or may not have written them.
#[test]
fn a_failed_write_can_be_repeated_unless_synced_records_are_gone() {
    use std::os::unix::fs::FileExt as _;
    for (lost_bytes, is_intact) in [(0, true), (70, true), (100, false)] {
        let dir = damage::directory();
        let mut journal = create(dir.path());
        journal.write(&[entry(0)], true).unwrap();
        journal.write(&[entry(1)], false).unwrap();
        journal.has_failed = true;
        let file = File::options()
            .write(true)
            .open(dir.path().join("0.jnl"))
            .unwrap();
        file.write_all_at(&vec![0; lost_bytes], journal.last.end() - lost_bytes as u64)
            .unwrap();
        let again = journal.commit(&[entry(1)], true).now_or_never().unwrap();
        assert_eq!(again.is_ok(), is_intact, "{lost_bytes}");
        let found = open(dir.path()).map(|(_, it)| it.entries.len());
        assert_eq!(found.ok(), is_intact.then_some(2), "{lost_bytes}");
    }
}

#[test]
fn an_empty_directory_is_not_an_empty_journal() {
    let dir = damage::directory();
    for _ in 0..2 {
        let error = open(dir.path()).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}

#[test]
fn purged_segments_are_deleted() {
    let dir = damage::directory();
    let mut journal = create(dir.path());
    commit(&mut journal, &[Change::Vote(vec![1])]);
    for index in 2..200 {
        commit(
            &mut journal,
            &[entry(index), Change::Purge(index - 2, vec![])],
        );
        assert!(numbers(dir.path()).unwrap().len() <= 2);
    }
    assert_eq!(open(dir.path()).unwrap().1.vote, Some(vec![1]));
}

proptest! {
    #[test]
    fn any_history_survives_reopening(steps in prop::collection::vec((0..8_u8, 0..9_u64), 0..80)) {
        let dir = damage::directory();
        let (mut journal, mut expected) = (create(dir.path()), LogContents::default());
        let (mut first, mut next) = (0_u64, 0_u64);
        for (kind, count) in steps {
            let changes = match kind {
                0 => vec![Change::Vote(next.to_string().into())],
                1 => {
                    next = first.max(next - count.min(next));
                    vec![Change::Truncate(next)]
                }
                2 => {
                    first += count + 1;
                    next = next.max(first);
                    vec![Change::Purge(first - 1, vec![kind])]
                }
                3 => {
                    let found;
                    (journal, found) = open(dir.path()).unwrap();
                    prop_assert_eq!(&found, &expected);
                    continue;
                }
                4.. => {
                    next += count;
                    (next - count..next).map(|index| Change::Entry(index, vec![kind; 40])).collect()
                }
            };
            commit(&mut journal, &changes);
            changes.into_iter().for_each(|change| expected.apply(change));
        }
        prop_assert_eq!(open(dir.path()).unwrap().1, expected);
    }
}

#[test]
fn no_damage_yields_a_history_that_was_never_written() {
    let dir = damage::directory();
    let histories = write_sample(dir.path());
    let files = [1, 2, 3].map(|number| {
        let path = dir.path().join(segment::name(number));
        (fs::read(&path).unwrap(), path)
    });
    fuzzing::bytes!(inputs: 300, len_max: 256, |bytes: &[u8]| {
        let mut files = files.clone();
        for &[kind, at, len, value] in bytes.as_chunks().0 {
            let file = &mut files[usize::from(kind % 3)].0;
            // Damage hits a mark or the records. The rest of a segment is padding.
            let at = [0, 4096, 8192, 8192 + 256][usize::from(kind >> 2 & 3)] + usize::from(at);
            let range = at.min(file.len())..(at + usize::from(len)).min(file.len());
            match kind >> 4 & 3 {
                0 => file[range].fill(value),
                1 => file[range].iter_mut().for_each(|byte| *byte ^= value),
                2 => file[range].reverse(),
                _ => file.truncate(at),
            }
        }
        for (bytes, path) in &files {
            fs::write(path, bytes).unwrap();
        }
        match open(dir.path()) {
            // Damage to both a mark and the records after the older mark looks like a torn write.
            Ok((_, found)) => assert!(histories.contains(&found), "{found:?}"),
            Err(error) => {
                assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
                assert!(files.iter().all(|(bytes, path)| fs::read(path).unwrap() == *bytes));
            }
        }
    });
}
