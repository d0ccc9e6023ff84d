//! Schedules the rehearsals that find the balanced ports which the host's firewall closes to all.

use std::collections::BTreeSet;
use std::time::Duration;

use dataplane::{Rehearsal, ServicePort};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::tables::Tables;
use super::{FirewallReport, Outcome};
use crate::host::host_filter::named_networks;

/// The time after which a refused port is tried again before it counts as closed. ufw and firewalld
/// reload in several steps, and a rate limit may have been used up.
const RETRY: Duration = Duration::from_secs(1);

/// The shortest time between two rounds. Each may leave a line in the firewall's log.
const PAUSE: Duration = Duration::from_secs(5);

/// The longest time between two rounds, if a port is closed, and otherwise. iptables-legacy does
/// not report its changes.
const CLOSED_INTERVAL: Duration = Duration::from_secs(10);
const OPEN_INTERVAL: Duration = Duration::from_mins(1);

/// Tries the ports after each change of the firewall or of the services. Never returns.
pub(super) async fn run(
    rehearsal: &Rehearsal,
    mut outcome: watch::Receiver<Outcome>,
    tables: &Tables,
    report: &watch::Sender<FirewallReport>,
) {
    loop {
        let Ok(Some(spec)) = outcome
            .wait_for(|it| it.screens)
            .await
            .map(|it| it.spec.clone())
        else {
            return std::future::pending().await;
        };
        let find = async |ports: BTreeSet<ServicePort>| {
            // Without its table, the rejection of a rehearsal would leave the host.
            let has_table = tables.update().await;
            let lacks_table = !has_table && outcome.borrow().screens;
            report.send_if_modified(|it| {
                std::mem::replace(&mut it.lacks_table, lacks_table) != lacks_table
            });
            if !has_table {
                return None;
            }
            let (rehearsal, atms) = (rehearsal.clone(), spec.own.clone());
            let found = spawn_blocking(move || rehearsal.find_closed(ports, &atms, named_networks));
            found
                .await
                .ok()?
                .inspect_err(|error| debug!(%error, "cannot try the firewall"))
                .ok()
        };
        let mut closed = find(ServicePort::all(&spec)).await;
        if let Some(refused) = closed.take_if(|it| !it.is_empty()) {
            sleep(RETRY).await;
            closed = find(refused).await;
        }
        let is_calm = closed.as_ref().is_some_and(BTreeSet::is_empty);
        let screens = outcome.borrow().screens;
        report.send_if_modified(|report| {
            let old = report.clone();
            report.untried.clear();
            if let Some(closed) = closed.filter(|_| screens) {
                report.closed = closed;
            }
            *report != old
        });
        sleep(PAUSE).await;
        let interval = if is_calm {
            OPEN_INTERVAL
        } else {
            CLOSED_INTERVAL
        };
        let _due_anyway = timeout(interval - PAUSE, outcome.changed()).await;
    }
}
