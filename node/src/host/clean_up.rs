//! Removes what an ATM that is not running has left in the kernel.

use std::error::Error;

use dataplane::network::HairpinRoutes;
use dataplane::{FloatingKeeper, Guard, detach_programs};

use super::filter::{FilterError, NftTable, list_tables};
use super::firewall::is_guard_table;
use super::floating::STOPPED_TABLE;

/// Removes the addresses, routes and rules, and then the filters that keep the host from using the
/// addresses. Returns a line for each thing that was removed. This blocks.
pub(crate) async fn remove_leftovers() -> Result<Vec<String>, Box<dyn Error>> {
    let mut done = Vec::new();
    if FloatingKeeper::clean_up()? {
        done.push("floating addresses, routes and rules removed".to_owned());
    }
    if HairpinRoutes::Engine.remove()? {
        done.push("the ATM's hairpin routes removed".to_owned());
    }
    Guard::clean_up()?;
    let links = detach_programs()?.into_iter();
    done.extend(links.map(|link| format!("BPF filters removed from {link}")));
    let tables = match list_tables() {
        Err(FilterError::NoNft) => Vec::new(),
        tables => tables?,
    };
    let ours = [HairpinRoutes::Engine.nft_table(), STOPPED_TABLE];
    for table in tables {
        if is_guard_table(&table) || ours.contains(&table.as_str()) {
            NftTable::new(&table, None).remove().await?;
            done.push(format!("nft table {table} removed"));
        }
    }
    Ok(done)
}
