//! Undoes the changes in a journal, even if only some of them were made.

use dataplane::network::{self, HairpinRoutes};
use model::server::SERVER_GROUP;
use model::server::nft::{ARP_TABLE, TABLE};

use super::error::refused;
use super::host::network;
use super::journal::{Journal, JournalFile};
use super::rules::{detach_programs, keep_tunnel_rule};
use super::{LOOPBACK, ServerRoleError, TUNNEL_DEVICE, TUNNEL_DEVICE_6IN4, Tables, sysctl};
use crate::host::filter::NftTable;

/// The result of an undo: one message per change that was undone, and one per failure.
#[derive(Debug, Default)]
struct Undone {
    done: Vec<String>,
    failures: Vec<String>,
}

/// Undoes all changes, and deletes the file if that succeeds.
pub(super) async fn undo_journal(
    journal_file: &JournalFile,
    journal: &Journal,
    tables: &Tables,
) -> Result<Vec<String>, ServerRoleError> {
    let done = undo_changes(journal_file, journal, tables).await?;
    journal_file.remove().await?;
    Ok(done)
}

/// Removes the addresses, the tunnel and the nftables tables, and then restores the sysctls. This
/// order ensures that the host never answers ARP for a VIP. Missing items are ignored, and a
/// failure does not stop the remaining steps.
pub(super) async fn undo_changes(
    journal_file: &JournalFile,
    journal: &Journal,
    tables: &Tables,
) -> Result<Vec<String>, ServerRoleError> {
    let mut undone = Undone::default();
    undone.links(journal).await;
    if journal.hairpin_routes {
        let removed = tokio::task::spawn_blocking(|| HairpinRoutes::Network.remove()).await;
        let removed = removed.unwrap_or_else(|error| Err(error.into()));
        let removed = removed.map_err(|source| ServerRoleError::Netlink {
            action: "remove the hairpin routes".to_owned(),
            source,
        });
        undone.note(removed, || "hairpin routes removed".to_owned());
        // A `direct` server needs no nftables, so a failure to run nft is not an error here.
        let guests = HairpinRoutes::Network.nft_table();
        let removed = NftTable::new(guests, None).remove().await.unwrap_or(false);
        undone.note(Ok(removed), || format!("nft table {guests} removed"));
    }
    if journal.arp_table {
        // Ignore errors, because the role also runs on hosts that do not support this table.
        let removed = tables.arp.remove().await.unwrap_or(false);
        undone.note(Ok(removed), || format!("nft table {ARP_TABLE} removed"));
        let left = network::change_group(|_| true, SERVER_GROUP, 0)
            .map_err(refused(format!("empty the device group {SERVER_GROUP}")));
        undone.note(left, || format!("device group {SERVER_GROUP} emptied"));
    }
    if journal.table {
        undone.note(detach_programs().await, || {
            "BPF filters of the tunnel removed".to_owned()
        });
        undone.note(keep_tunnel_rule(false).await, || {
            format!("policy rule for {TUNNEL_DEVICE} removed")
        });
        undone.note(
            tables.tunnel.table.remove().await.map_err(Into::into),
            || format!("nft table {TABLE} removed"),
        );
    }
    // Restore in reverse order, so that `all` regains its reverse path filter before any interface
    // loses its own.
    for setting in journal.sysctls.iter().rev() {
        undone.note(sysctl::restore(setting), || {
            format!(
                "{} set back to {}",
                setting.path().display(),
                setting.before
            )
        });
    }
    let Undone { done, failures } = undone;
    if !failures.is_empty() {
        let path = journal_file.path().to_path_buf();
        return Err(ServerRoleError::Incomplete { path, failures });
    }
    Ok(done)
}

impl Undone {
    async fn links(&mut self, journal: &Journal) {
        let network = match network().await {
            Ok(network) => network,
            Err(error) => return self.failures.push(error.to_string()),
        };
        if let Some(loopback) = network.link(LOOPBACK) {
            for vip in &journal.addresses {
                let removed = network::remove_vip(loopback.index, *vip)
                    .map_err(refused(format!("take the VIP {vip} off lo")));
                self.note(removed, || format!("VIP {vip} taken off {LOOPBACK}"));
            }
        }
        for (made, name) in [
            (journal.tunnel, TUNNEL_DEVICE),
            (journal.tunnel_6in4, TUNNEL_DEVICE_6IN4),
        ] {
            if made && network.link(name).is_some() {
                let removed =
                    network::remove_link(name).map_err(refused(format!("remove the link {name}")));
                self.note(removed, || format!("link {name} removed"));
            }
        }
        if journal.raised_loopback {
            let down = network::set_down(LOOPBACK)
                .map_err(refused(format!("set the link {LOOPBACK} down")))
                .map(|()| true);
            self.note(down, || format!("link {LOOPBACK} set down"));
        }
    }

    fn note(&mut self, outcome: Result<bool, ServerRoleError>, sentence: impl FnOnce() -> String) {
        match outcome {
            Ok(true) => self.done.push(sentence()),
            Ok(false) => {}
            Err(error) => self.failures.push(error.to_string()),
        }
    }
}
