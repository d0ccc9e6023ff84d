use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::num::NonZeroU16;

use super::*;

const WEB: VirtualServiceId = VirtualServiceId(1);
const MAIL: VirtualServiceId = VirtualServiceId(2);

fn stamp(epoch: u64, serial: u64) -> Stamp {
    Stamp {
        epoch: Epoch(epoch),
        generation: 1,
        serial,
    }
}

fn note(service: VirtualServiceId, port: u16, server: u16) -> Note {
    let key = ConnectionKey {
        client: Ipv6Addr::LOCALHOST.into(),
        port,
        service,
        vip_port: 80,
    };
    Note::of_connection(key, ServerId(server).into())
}

fn voters(sets: &[&[u64]]) -> Voters {
    let set = |ids: &&[u64]| ids.iter().copied().map(NodeId).collect();
    Voters {
        version: 7,
        sets: sets.iter().map(set).collect(),
    }
}

fn answer(items: &[Item], version: u64) -> Vec<(Item, u64)> {
    let mut notebook = Notebook::default();
    for item in items {
        notebook.write(item.clone(), version);
    }
    notebook.read(&BTreeSet::from([WEB, MAIL]))
}

#[test]
fn a_note_survives_its_encoding() {
    let mut note = note(WEB, 9, 3);
    note.binding.source_port = NonZeroU16::new(4000);
    let updates = Phase::ALL.map(|phase| {
        Some(Update {
            phase,
            idle_seconds: 300,
        })
    });
    for update in updates.into_iter().chain([None]) {
        let note = Note { update, ..note };
        assert_eq!(Note::decode(&note.encode()), Ok(note));
    }
    let mut bytes = note.encode();
    bytes[1] = 6;
    assert!(Note::decode(&bytes).is_err() && Note::decode(&[0; NOTE_LEN]).is_err());
}

#[test]
fn one_members_mark_voids_anothers_older_notes_of_that_service_alone() {
    let old = Item::Page(stamp(1, 5), vec![note(WEB, 1, 1), note(MAIL, 2, 1)]);
    let new = [
        Item::Page(stamp(2, 1), vec![note(WEB, 3, 2)]),
        Item::Mark(stamp(2, 1), vec![WEB]),
    ];
    let answers = [answer(&[old], 7), answer(&new, 7), answer(&new, 7)];
    for order in [[0, 1, 2], [2, 1, 0]] {
        let mut collection = Collection::new([WEB, MAIL].into(), voters(&[&[0, 1, 2]]));
        for at in order {
            collection.add(NodeId(at as u64), answers[at].clone());
        }
        assert_eq!(
            collection.finish(),
            (vec![note(MAIL, 2, 1), note(WEB, 3, 2)], stamp(2, 1))
        );
    }
}

#[test]
fn a_voter_counts_only_with_a_mark_under_the_present_voters() {
    let mark = [Item::Mark(stamp(1, 1), vec![WEB])];
    let members = || (1..=3).map(NodeId);
    for (second, counts) in [
        (answer(&mark, 7), true),
        (answer(&mark, 6), false),
        (vec![], false),
    ] {
        let mut collection = Collection::new([WEB].into(), voters(&[&[1, 2, 3]]));
        collection.add(NodeId(1), answer(&mark, 7));
        assert!(!collection.has_quorum());
        collection.add(NodeId(2), second);
        assert!(collection.has_quorum());
        assert_eq!(collection.is_complete(members()), counts);
        collection.add(NodeId(3), Vec::new());
        assert!(collection.is_complete(members()));
    }
}

#[test]
fn a_stream_confirms_nothing_before_the_mark_of_its_own_checkpoint() {
    let (mut streams, voters) = (Streams::default(), voters(&[&[1, 2, 3], &[1, 2]]));
    let batch = |serial, begins_checkpoint, has_mark: bool| Batch {
        serial,
        begins_checkpoint,
        voters: 0,
        items: Vec::from_iter(has_mark.then(|| Item::Mark(stamp(1, serial), vec![WEB]))),
        wanted: None,
    };
    let send = |streams: &mut Streams, batch: Batch| {
        let receivers = streams.receivers(&batch);
        for member in &receivers {
            streams.acknowledge(*member, batch.serial);
        }
        (receivers.len(), streams.confirmed(&voters))
    };
    streams.connect(NodeId(1));
    streams.connect(NodeId(3));
    assert_eq!(send(&mut streams, batch(1, true, false)), (2, 0));
    streams.connect(NodeId(2));
    // Both sets of a joint membership need their majority.
    assert_eq!(send(&mut streams, batch(2, false, true)), (2, 0));
    assert_eq!(send(&mut streams, batch(3, true, false)), (3, 0));
    assert_eq!(send(&mut streams, batch(4, false, true)), (3, 4));
    streams.disconnect(NodeId(3));
    assert_eq!(send(&mut streams, batch(5, false, false)), (2, 5));
}
