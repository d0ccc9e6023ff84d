//! Fills the hash tables on a thread of ordinary priority, so that the engine need not (ADR-0061).

use std::sync::Arc;

use dataplane_core::{ForwardingTable, HashTables, HashingTable};
use model::connections::ConnectionChange;
use parking_lot::Mutex;

use crate::host::Host;
use crate::host::workers::lock_in_place;

pub(super) struct Filler {
    host: Arc<dyn Host>,
    tables: Mutex<HashTables>,
    /// Held while tables are filled in the background, so that this takes only one CPU.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Filler {
    pub(super) fn new(host: Arc<dyn Host>) -> Self {
        Self {
            host,
            tables: Mutex::default(),
            turn: Arc::default(),
        }
    }

    /// Gives `table` its hash tables, and waits until those that are in use are filled.
    pub(super) async fn prepare(&self, table: &mut ForwardingTable) {
        let unfilled = lock_in_place(&self.tables).attach(table);
        if !unfilled.is_empty() {
            fill(&*self.host, unfilled).await;
        }
    }

    /// Begins to fill the tables of the services that have had their first connection.
    pub(super) fn note_records(&self, changes: &[ConnectionChange]) {
        let unfilled = lock_in_place(&self.tables).note_records(changes);
        if !unfilled.is_empty() {
            let (host, turn) = (Arc::clone(&self.host), Arc::clone(&self.turn));
            tokio::spawn(async move {
                let _turn = turn.lock().await;
                fill(&*host, unfilled).await;
            });
        }
    }
}

async fn fill(host: &dyn Host, tables: Vec<HashingTable>) {
    let work = move || tables.iter().for_each(HashingTable::fill);
    host.run_blocking(Box::new(work)).await;
}
