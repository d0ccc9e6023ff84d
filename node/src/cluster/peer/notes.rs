//! Keeps the owners' notes in this member's memory, and gives them to a successor (ADR-0066).

use std::collections::BTreeSet;

use model::ids::{Epoch, VirtualServiceId};
use model::notes::{Item, Note, Notebook, Stamp};
use parking_lot::MutexGuard;
use proto::peer::v1;
use tonic::Status;

use crate::cluster::Node;

/// The most notes in one item on the wire, which are 60 kB.
const PAGE_MAX: usize = 2048;
/// An owner's checkpoints keep a notebook below about twice its table. Past this limit, a member
/// forgets all notes, and is refilled like one that has restarted.
const NOTES_MAX: usize = 4 * conf::NUM_CONNECTIONS_MAX as usize;

impl Node {
    /// Returns this member's notebook, with all the notes that its kernel has kept so far.
    pub(crate) fn notebook(&self) -> MutexGuard<'_, Notebook> {
        let mut notebook = self.notebook.lock();
        for page in self.engine.kept_notes() {
            notebook.write(page, 0);
        }
        notebook
    }

    /// Writes an owner's items into this member's notebook.
    pub(super) fn write_notes(&self, items: &[v1::NoteItem]) -> Result<(), Status> {
        // After a split brain, the loser's marks would void the notes of this ATM.
        if self.serves_alone() {
            return Err(Status::failed_precondition("this ATM serves alone"));
        }
        let mut notebook = self.notebook();
        for item in items {
            notebook.write(from_message(item)?, item.voters);
        }
        if notebook.len() > NOTES_MAX {
            *notebook = Notebook::default();
            return Err(Status::resource_exhausted("too many notes"));
        }
        Ok(())
    }

    pub(super) fn read_notes(&self, services: &[u32]) -> Result<Vec<v1::NoteItem>, Status> {
        let services = service_ids::<BTreeSet<_>>(services)?;
        let items = self.notebook().read(&services);
        let messages = items
            .iter()
            .flat_map(|(item, voters)| to_messages(item, *voters));
        Ok(messages.collect())
    }
}

pub(crate) fn to_messages(item: &Item, voters: u64) -> Vec<v1::NoteItem> {
    let (Item::Page(stamp, _) | Item::Mark(stamp, _)) = item;
    let empty = v1::NoteItem {
        epoch: stamp.epoch.0,
        generation: stamp.generation,
        serial: stamp.serial,
        ..Default::default()
    };
    match item {
        Item::Page(_, notes) => {
            let page = |notes: &[Note]| v1::NoteItem {
                notes: Vec::from_iter(notes.iter().map(Note::encode))
                    .into_flattened()
                    .into(),
                ..empty.clone()
            };
            notes.chunks(PAGE_MAX).map(page).collect()
        }
        Item::Mark(_, services) => vec![v1::NoteItem {
            services: services.iter().map(|it| it.0.into()).collect(),
            voters,
            ..empty
        }],
    }
}

pub(crate) fn from_message(item: &v1::NoteItem) -> Result<Item, Status> {
    let stamp = Stamp {
        epoch: Epoch(item.epoch),
        generation: item.generation,
        serial: item.serial,
    };
    match item.notes.as_chunks() {
        ([], []) => Ok(Item::Mark(stamp, service_ids(&item.services)?)),
        (notes, []) => {
            let notes = notes.iter().map(Note::decode).collect::<Result<_, _>>();
            Ok(Item::Page(stamp, notes.map_err(|_| malformed())?))
        }
        _ => Err(malformed()),
    }
}

fn service_ids<T: FromIterator<VirtualServiceId>>(raw: &[u32]) -> Result<T, Status> {
    let ids = raw
        .iter()
        .map(|it| u16::try_from(*it).map(VirtualServiceId));
    ids.collect::<Result<_, _>>().map_err(|_| malformed())
}

fn malformed() -> Status {
    Status::invalid_argument("a note is malformed")
}
