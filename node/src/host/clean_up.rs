//! Removes what an ATM that is not running has left in the kernel.

use std::error::Error;

use dataplane::network::HairpinRoutes;
use dataplane::{FloatingKeeper, firewall_table, nat_table, remove_tc_filters};

use super::filter::{FilterError, NftTable, list_tables};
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
    let links = remove_tc_filters()?.into_iter();
    done.extend(links.map(|link| format!("BPF filters removed from {link}")));
    let tables = match list_tables() {
        Err(FilterError::NoNft) => Vec::new(),
        tables => tables?,
    };
    // Match by prefix, because the interfaces of the last run may no longer be configured.
    let (firewall, nat) = (firewall_table(""), nat_table(""));
    let ours = [
        firewall.as_str(),
        &nat,
        HairpinRoutes::Engine.nft_table(),
        STOPPED_TABLE,
    ];
    for table in tables {
        if ours.iter().any(|prefix| table.starts_with(prefix)) {
            NftTable::new(&table, None).remove().await?;
            done.push(format!("nft table {table} removed"));
        }
    }
    Ok(done)
}
