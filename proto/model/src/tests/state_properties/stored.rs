//! Tests that decoding tolerates arbitrary bytes from a disk or a peer.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;

use super::script::{change, history};
use crate::command::{BATCH_CHANGES_MAX, Command, Control};
use crate::connections::{CHANGE_LEN, ConnectionChange};
use crate::ids::Epoch;
use crate::level::Level;
use crate::state::State;
use crate::testing::begin_epoch;

pub(crate) const LARGEST_TABLE: &str = "\
Services
  Service smtp tcp:25 connect
EndServices
Servers
  Server serv1 10.1.0.11 tunnel
EndServers
ServerPool Pool
  AddServer serv1 smtp/1
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
  NumConnections 4
EndAtmPool
VirtualHost mail.my.org
  Address 10.1.0.100
  AddAtmPool ATMs
  AddServerPool Pool
EndVirtualHost
";

pub(crate) fn config(source: &str) -> Command {
    Command::Control(
        Control::apply_text(source, BTreeMap::new(), None, "atm1").expect("a sound file"),
    )
}

pub(crate) fn begin() -> Command {
    Command::Control(begin_epoch(1, "atm1", 1, Duration::from_millis(100)))
}

/// Asserts that `bytes` are either rejected or decode to a state that can be encoded again.
fn read_snapshot(bytes: &[u8]) {
    if let Ok(state) = State::decode(bytes) {
        let stored = state.encode();
        assert_eq!(State::decode(&stored).expect("its own bytes"), state);
    }
}

fn read_command(bytes: &[u8]) {
    if let Ok(command) = Command::decode(bytes) {
        assert_eq!(
            Command::decode(&command.encode(Level::FIRST)).expect("its own bytes"),
            command
        );
    }
}

#[test]
fn arbitrary_bytes_are_no_snapshot_that_hurts() {
    fuzzing::bytes!(|bytes: &[u8]| {
        read_snapshot(bytes);
        // Add a valid level and length, so that the bytes reach the protobuf decoder.
        let mut framed = vec![Level::FIRST.0];
        framed.extend_from_slice(&(bytes.len() as u64).to_be_bytes());
        framed.extend_from_slice(bytes);
        read_snapshot(&framed);
    });
}

#[test]
fn arbitrary_bytes_are_no_command_that_hurts() {
    fuzzing::bytes!(|bytes: &[u8]| {
        read_command(bytes);
        for kind in [1, 2] {
            read_command(&[&[Level::FIRST.0, kind], bytes].concat());
        }
    });
}

#[test]
fn a_batch_that_is_too_long_is_refused() {
    let record = ConnectionChange::Close(crate::connections::ConnectionKey {
        client: [192, 0, 2, 1].into(),
        port: 1,
        service: crate::ids::VirtualServiceId(1),
        vip_port: 80,
    });
    let batch = |len| Command::connections(Epoch(1), vec![record; len]).encode(Level::FIRST);
    // The level, the kind, the epoch, the batch number and the version of the hash table come
    // first.
    assert_eq!(batch(1).len(), 22 + CHANGE_LEN);
    assert!(Command::decode(&batch(BATCH_CHANGES_MAX)).is_ok());
    assert!(Command::decode(&batch(BATCH_CHANGES_MAX + 1)).is_err());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn damaged_snapshots_are_refused_or_harmless(
        steps in history(20),
        cut in any::<prop::sample::Index>(),
        flips in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut state = State::default();
        for step in &steps {
            state.apply(step.command(&state));
        }
        let bytes = state.encode();
        prop_assert_eq!(&State::decode(&bytes).unwrap(), &state);
        read_snapshot(&bytes[..cut.index(bytes.len())]);
        let mut damaged = bytes;
        for (at, byte) in flips {
            let at = at.index(damaged.len());
            damaged[at] ^= byte;
        }
        read_snapshot(&damaged);
    }

    #[test]
    fn a_snapshot_that_is_cut_short_never_passes_for_a_whole_one(steps in history(10), cut in any::<prop::sample::Index>()) {
        let mut state = State::default();
        for step in &steps {
            state.apply(step.command(&state));
        }
        let bytes = state.encode();
        let cut = cut.index(bytes.len());
        // Only the loss of whole trailing records may go unnoticed. The transport checks the file's
        // length.
        if let Ok(shorter) = State::decode(&bytes[..cut]) {
            prop_assert_eq!((bytes.len() - cut) % CHANGE_LEN, 0);
            let records = |state: &State| state.connections().len() + state.sticky().len();
            prop_assert_eq!(records(&shorter), records(&state) - (bytes.len() - cut) / CHANGE_LEN);
        }
    }

    #[test]
    fn changes_survive_their_stored_form(change in change()) {
        prop_assert_eq!(ConnectionChange::decode(&change.encode()).unwrap(), change);
    }
}
