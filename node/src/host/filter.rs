//! Manages the daemon's nftables tables, and restores them if another process changes them.
//!
//! Most distributions' nftables service starts with `nft flush ruleset`, which removes every table.
//! The kernel reports each transaction along with the process that made it. If another process
//! touched one of our tables, the whole table is rewritten, whatever the change was. That leaves a
//! gap of some milliseconds, so no connection may depend on a table.
//!
//! `nft --echo` is avoided because it reads all tables, which takes seconds on a host with a large
//! blocklist.
//!
//! No other module runs nft.

use std::fs::File;
use std::io::{self, Write};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use model::server::nft::element_changes;
use parking_lot::Mutex;
use rtnetlink::packet_core::{NetlinkBuffer, NlasIterator};
use rustix::net::netlink::NETFILTER;
use tokio::net::UnixDatagram;
use tokio::sync::SetOnce;
use tracing::{info, warn};

use super::changes::{Changes, subscribe};
use super::conntrack;

/// The delay before retrying a failed write.
const RETRY: Duration = Duration::from_secs(1);
/// The read buffer size, well above the kernel's largest notification (`NLMSG_GOODSIZE`,
/// net/netfilter/nf_tables_api.c).
const DATAGRAM_MAX: usize = 65_536;
/// The maximum number of datagrams read in one pass. It exceeds the socket buffer's capacity.
const DATAGRAMS_MAX: usize = 16_384;

/// The bit mask of the nftables multicast group (`NFNLGRP_NFTABLES` in
/// linux/netfilter/nfnetlink.h).
const GROUP: u32 = 1 << (7 - 1);
/// The type of the message that ends a transaction (`NFNL_SUBSYS_NFTABLES` with `NFT_MSG_NEWGEN`,
/// linux/netfilter/nf_tables.h).
const NEW_GENERATION: u16 = 10 << 8 | 15;
/// The size of `struct nfgenmsg`, which precedes a message's attributes.
const HEADER_LEN: usize = 4;
/// The attribute that holds the table name in table, chain, rule and set messages
/// (`NFTA_TABLE_NAME`, `NFTA_CHAIN_TABLE` and so on).
const TABLE: u16 = 1;

/// An error from changing or monitoring nftables.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    #[error("the program `nft` is not installed: install the Debian package nftables")]
    NoNft,
    /// `nft` failed with this error message.
    #[error("nft refuses: {0}; see whether this kernel has nf_tables (`nft list tables`)")]
    Refused(String),
    /// `nft` could not be run, or the netlink subscription failed.
    #[error("cannot run nft or follow its changes: {0}")]
    Io(#[from] io::Error),
}

/// A managed nftables table. It stays in the kernel after this value is dropped or the process
/// exits.
#[derive(Clone, Debug)]
pub(crate) struct NftTable(Arc<TableInner>);

#[derive(Debug)]
struct TableInner {
    /// The table's family and name, separated by a space.
    name: String,
    /// A file that each `nft` process inherits, so that it stays open until the change is complete.
    held: Option<File>,
    /// Receives notifications about all tables. Subscribed before this table is first written.
    changes: SetOnce<UnixDatagram>,
    /// Locked while `nft` is changing the table.
    state: Mutex<TableState>,
}

#[derive(Debug, Default)]
struct TableState {
    /// The nft script that creates the table, or `None` if the table should not exist.
    wanted: Option<String>,
    reports: Reports,
    /// Set after a failed write, so that the failure is logged only once.
    failing: bool,
}

impl NftTable {
    /// Creates a handle for the table `name`, written as `FAMILY NAME`. The file `held` stays open
    /// until every `nft` process that changes the table has exited.
    pub(crate) fn new(name: &str, held: Option<File>) -> Self {
        Self(Arc::new(TableInner {
            name: name.to_owned(),
            held,
            changes: SetOnce::new(),
            state: Mutex::default(),
        }))
    }

    /// Installs the table in this thread's network namespace. `transaction` must replace the whole
    /// table. A failure is also logged, and [`keep`](Self::keep) retries it.
    ///
    /// If the table is intact and only elements of its named sets differ, only those are written.
    pub(crate) async fn put(&self, transaction: String) -> Result<(), FilterError> {
        self.run(|table, state| {
            let written = state.wanted.take().filter(|_| table.is_intact(state));
            let changes = written.and_then(|old| element_changes(&table.name, &old, &transaction));
            state.wanted = Some(transaction);
            if changes.is_some_and(|it| table.amend(&it, &mut state.reports).is_ok()) {
                return Ok(());
            }
            table.write(state)
        })
        .await
    }

    /// Removes the table. Returns true if it existed.
    pub(crate) async fn remove(&self) -> Result<bool, FilterError> {
        self.run(|table, state| {
            state.wanted = None;
            let found = table.exists()?;
            if found {
                // Declare the table first, so that the delete succeeds even if another process just
                // removed it.
                let name = &table.name;
                table.change(&format!("table {name} {{}}\ndelete table {name}\n"))?;
            }
            Ok(found)
        })
        .await
    }

    /// Restores the table whenever another process changes it. Never returns. Cancel-safe: a later
    /// call sees any changes made in between.
    pub(crate) async fn keep(&self) {
        loop {
            let intact = self.run(|table, state| Ok(table.restore(state))).await;
            if !intact.unwrap_or(false) {
                tokio::time::sleep(RETRY).await;
            } else {
                // Any socket error is reported by the next read.
                let _ready = self.0.changes.wait().await.readable().await;
            }
        }
    }

    /// Runs `work` to completion even if the caller is cancelled, so that `nft` commands cannot be
    /// reordered.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&TableInner, &mut TableState) -> Result<T, FilterError> + Send + 'static,
    ) -> Result<T, FilterError> {
        let table = Arc::clone(&self.0);
        let done = tokio::task::spawn_blocking(move || {
            let mut state = table.state.lock();
            work(&table, &mut state)
        });
        // The task is cancelled only during runtime shutdown.
        done.await.map_err(io::Error::from)?
    }
}

/// Returns the rules of all programs. This blocks while `nft` runs.
pub(super) fn list_rules() -> Result<String, FilterError> {
    nft(&["--stateless", "list", "ruleset"], "", Stdio::piped()).map(|(_, rules)| rules)
}

/// Subscribes to all changes of nftables, if that is possible.
pub(super) fn changes() -> Option<Changes> {
    Changes::new(Some(NETFILTER), GROUP).ok()
}

/// Returns a function that tells whether nftables has changed since its last call, or the conntrack
/// table is full. It always returns true if the changes cannot be followed.
pub(super) fn watch() -> impl FnMut() -> bool + Send {
    let changes = changes();
    move || {
        // Entries expire all the time, so the count of a full table stays a little below its limit.
        let is_full = |(count, max)| max > 0 && count >= max - max / 20;
        changes.as_ref().and_then(Changes::take) != Some(0)
            || conntrack::sysctl("count")
                .zip(conntrack::sysctl("max"))
                .is_some_and(is_full)
    }
}

/// Returns true if the kernel would accept `transaction`. It changes nothing.
pub(crate) async fn is_supported(transaction: String) -> bool {
    let check = move || nft(&["--check", "-f", "-"], &transaction, Stdio::null()).is_ok();
    tokio::task::spawn_blocking(check).await.unwrap_or(false)
}

/// Returns the tables of all programs, each as `FAMILY NAME`. This blocks while `nft` runs.
pub(crate) fn list_tables() -> Result<Vec<String>, FilterError> {
    let (_, tables) = nft(&["list", "tables"], "", Stdio::piped())?;
    let names = tables.lines().filter_map(|it| it.strip_prefix("table "));
    Ok(names.map(str::to_owned).collect())
}

impl TableInner {
    /// Rewrites the table if another process changed it. Returns false if the caller should retry
    /// after a delay.
    fn restore(&self, state: &mut TableState) -> bool {
        // Read the notifications even if no table is wanted, or the socket would stay readable.
        if self.is_intact(state) || state.wanted.is_none() {
            return true;
        }
        if !state.failing {
            warn!(
                table = self.name,
                "another process may have changed this nftables table (nft flush ruleset?): restoring it"
            );
        }
        // If the notification for our last write was lost, we cannot tell our write from another
        // process's change. In that case, ask the caller to retry after a delay.
        let reported = state.reports.expected.is_none();
        self.write(state).is_ok() && reported
    }

    fn write(&self, state: &mut TableState) -> Result<(), FilterError> {
        let Some(transaction) = &state.wanted else {
            return Ok(());
        };
        // Discard earlier notifications, because this write replaces the whole table.
        self.read_reports(&mut state.reports);
        state.reports = Reports::default();
        let done = self.subscribe().and_then(|()| self.change(transaction));
        let failed_before = std::mem::replace(&mut state.failing, done.is_err());
        match &done {
            Err(error) if !failed_before => {
                warn!(table = self.name, %error, "cannot write this nftables table");
            }
            Ok(_) if failed_before => {
                info!(table = self.name, "nftables table restored");
            }
            Ok(_) | Err(_) => {}
        }
        state.reports.expected = Some(done?);
        Ok(())
    }

    /// Applies `changes` to a table that is intact.
    fn amend(&self, changes: &str, reports: &mut Reports) -> Result<(), FilterError> {
        if !changes.is_empty() {
            *reports = Reports {
                expected: Some(self.change(changes)?),
                is_partial: true,
                ours_is_last: false,
                ..*reports
            };
        }
        Ok(())
    }

    /// Returns true if the table is unchanged since we last wrote it.
    fn is_intact(&self, state: &mut TableState) -> bool {
        self.read_reports(&mut state.reports);
        state.reports.ours_is_last && !state.reports.lost
    }

    /// Reads all pending notifications. The kernel sends them before the `nft` that made the change
    /// exits.
    fn read_reports(&self, reports: &mut Reports) {
        let Some(changes) = self.changes.get() else {
            return;
        };
        let name = self.name.split(' ').next_back().unwrap_or_default();
        let mut datagram = vec![0; DATAGRAM_MAX];
        for _ in 0..DATAGRAMS_MAX {
            match changes.try_recv(&mut datagram) {
                Ok(length) => reports.take(&datagram[..length], name.as_bytes()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // The socket's buffer overflowed (netlink(7)). The remaining notifications predate
                // the loss.
                Err(_) => reports.lost = true,
            }
        }
        reports.lost = true;
    }

    /// Subscribes to nftables notifications, unless already subscribed.
    fn subscribe(&self) -> Result<(), FilterError> {
        if !self.changes.initialized() {
            // This cannot race, because the caller holds the state lock.
            let _first = self.changes.set(subscribe(Some(NETFILTER), GROUP)?);
        }
        Ok(())
    }

    fn exists(&self) -> Result<bool, FilterError> {
        Ok(list_tables()?.contains(&self.name))
    }

    /// Runs a transaction and returns the PID of the `nft` process.
    fn change(&self, transaction: &str) -> Result<u32, FilterError> {
        // `nft -f` prints nothing, so pass the held file as its stdout to make it inherit the file.
        let stdout = match &self.held {
            Some(held) => held.try_clone()?.into(),
            None => Stdio::null(),
        };
        nft(&["-f", "-"], transaction, stdout).map(|(process, _nothing)| process)
    }
}

/// A summary of the kernel's notifications about a table since we last wrote it.
#[derive(Debug, Default)]
struct Reports {
    /// The PID of our `nft` process, until its transaction has been reported.
    expected: Option<u32>,
    /// Whether our transaction changes only some elements, and so undoes no other's change.
    is_partial: bool,
    /// Whether the latest transaction that changed the table was ours.
    ours_is_last: bool,
    /// Whether the transaction currently being reported changes the table.
    changes_table: bool,
    /// Whether any notifications were lost.
    lost: bool,
}

impl Reports {
    /// Processes the netlink messages in one datagram.
    fn take(&mut self, datagram: &[u8], table: &[u8]) {
        let mut rest = datagram;
        while let Ok(message) = NetlinkBuffer::new_checked(rest) {
            if message.message_type() != NEW_GENERATION {
                self.changes_table |= concerns_table(message.payload(), table);
            } else if std::mem::take(&mut self.changes_table) {
                // The sender's port ID is its PID, or a negative number if that ID was taken
                // (netlink(7)). Only the first transaction with the expected PID is ours. If our
                // `nft` was assigned a different port ID, its transaction looks like another
                // process's and the table is rewritten.
                let by = message.port_number();
                self.ours_is_last = self.expected.take_if(|expected| *expected == by).is_some();
                self.expected.take_if(|_| self.is_partial);
            }
            let length = usize::try_from(message.length()).unwrap_or(usize::MAX);
            rest = rest
                .get(length.saturating_add(3) & !3..)
                .unwrap_or_default();
        }
    }
}

/// Returns true if a message concerns a table with this name, in any family.
fn concerns_table(message: &[u8], table: &[u8]) -> bool {
    let mut attributes = NlasIterator::new(message.get(HEADER_LEN..).unwrap_or_default()).flatten();
    attributes.any(|attribute| {
        attribute.kind() == TABLE && attribute.value().strip_suffix(&[0]) == Some(table)
    })
}

/// Runs `nft` in this thread's network namespace. Returns its PID, and its output if `stdout` is a
/// pipe.
fn nft(arguments: &[&str], input: &str, stdout: Stdio) -> Result<(u32, String), FilterError> {
    let mut command = Command::new("nft");
    command.args(arguments).stdin(Stdio::piped());
    let mut child = match command.stdout(stdout).stderr(Stdio::piped()).spawn() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(FilterError::NoNft),
        other => other?,
    };
    let process = child.id();
    // `nft` may exit with an error before reading all its input. In that case, report its error
    // message rather than the broken pipe.
    let stdin = child.stdin.take();
    let written = stdin.map_or(Ok(()), |mut stdin| stdin.write_all(input.as_bytes()));
    let output = child.wait_with_output()?;
    if output.status.success() {
        written?;
        return Ok((
            process,
            String::from_utf8_lossy(&output.stdout).into_owned(),
        ));
    }
    let printed = String::from_utf8_lossy(&output.stderr);
    // nft prints the offending line and markers below its message.
    let error_line = printed.lines().find(|line| line.contains("rror"));
    let message = error_line
        .or(printed.lines().next())
        .unwrap_or("no message");
    Err(FilterError::Refused(message.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::thread;
    use std::time::Instant;

    use model::server::Mss;
    use model::server::nft::{ARP_TABLE, Devices, ServerRules, TunnelFilter, arp_ruleset, ruleset};

    use super::*;
    use crate::host::routing::tests::{Host, block_on, run};

    const OURS: &str = "netdev atm_guard_e0";
    /// The timeout for waits, reached only if a test fails.
    const LIMIT: Duration = Duration::from_secs(20);

    fn nft(input: &str) {
        run("nft", &["-f", "-"], input).unwrap();
    }

    /// Returns a script that replaces the test table with one that drops traffic to `vip`.
    fn with(vip: &str) -> String {
        format!(
            "table {OURS} {{}}\ndelete table {OURS}\ntable {OURS} {{\n chain in {{\n \
             type filter hook ingress device \"e0\" priority -500;\n ip daddr {vip} counter drop\n }}\n}}\n"
        )
    }

    /// Lists the ruleset with handles but without counter values.
    fn listed() -> String {
        let (_, listed) = super::nft(&["-s", "-a", "list", "ruleset"], "", Stdio::piped()).unwrap();
        listed
    }

    /// Lists the ruleset without handles.
    fn rules() -> String {
        let listed = listed();
        let lines = listed.lines();
        lines
            .flat_map(|line| line.split(" # handle").next())
            .collect()
    }

    async fn until(what: &str, reached: impl Fn() -> bool) -> Duration {
        let begun = Instant::now();
        while !reached() {
            assert!(begun.elapsed() < LIMIT, "{what}: {}", listed());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        begun.elapsed()
    }

    /// Runs `work` in a new network namespace while a task keeps the table restored.
    fn on_host(test: &str, work: impl AsyncFnOnce(&NftTable) + Send) {
        let Some(host) = Host::new(test) else { return };
        host.on(|| {
            block_on(async {
                let table = NftTable::new(OURS, None);
                let keeping = tokio::spawn({
                    let table = table.clone();
                    async move { table.keep().await }
                });
                work(&table).await;
                keeping.abort();
                assert!(table.remove().await.unwrap());
                assert!(!table.remove().await.unwrap());
                assert!(
                    !listed().contains("atm_guard"),
                    "an orderly end leaves nothing"
                );
            });
        });
    }

    #[test]
    fn whatever_somebody_does_to_a_table_is_undone() {
        on_host(
            "whatever_somebody_does_to_a_table_is_undone",
            async |table| {
                table.put(with("10.9.0.101")).await.unwrap();
                let whole = rules();
                assert!(whole.contains("10.9.0.101"), "{whole}");
                let changes = [
                    "flush ruleset".to_owned(),
                    format!("delete table {OURS}"),
                    format!("flush chain {OURS} in"),
                    format!("insert rule {OURS} in counter accept"),
                    format!("table {OURS} {{ flags dormant; }}"),
                    format!("flush ruleset\n{}", with("10.9.0.99")),
                ];
                let mut slowest = Duration::ZERO;
                // Repeat the changes so that they hit the previous repair at different moments.
                for change in changes.iter().cycle().take(60) {
                    nft(change);
                    slowest = slowest.max(until(change, || rules() == whole).await);
                }
                println!("restored within {slowest:?}");
            },
        );
    }

    /// Another process replaces the table just before, during or just after our write.
    #[test]
    fn nobody_elses_work_is_taken_for_ours() {
        on_host("nobody_elses_work_is_taken_for_ours", async |table| {
            for round in 0_u8..100 {
                let ours = format!("10.9.1.{round}");
                let theirs = thread::spawn(move || {
                    thread::sleep(Duration::from_micros(100 * u64::from(round)));
                    nft(&with("10.9.0.99"));
                });
                table.put(with(&ours)).await.unwrap();
                theirs.join().unwrap();
                until(&ours, || rules().contains(&format!("{ours} "))).await;
            }
        });
    }

    #[test]
    fn what_others_do_elsewhere_and_what_we_want_already_changes_nothing() {
        let test = "what_others_do_elsewhere_and_what_we_want_already_changes_nothing";
        on_host(test, async |table| {
            table.put(with("10.9.0.101")).await.unwrap();
            // The listing includes the table's handle, which changes on every rewrite.
            let whole = listed();
            nft("table netdev other {}\ndelete table netdev other\n");
            nft("table inet atm_guard_e1 {}\ndelete table inet atm_guard_e1\n");
            tokio::time::sleep(Duration::from_millis(200)).await;
            table.put(with("10.9.0.101")).await.unwrap();
            assert_eq!(listed(), whole);
        });
    }

    #[test]
    fn a_change_of_elements_keeps_the_table_and_hides_no_other_change() {
        let test = "a_change_of_elements_keeps_the_table_and_hides_no_other_change";
        let Some(host) = Host::new(test) else { return };
        let work = async {
            let table = NftTable::new(ARP_TABLE, None);
            let put = |last| table.put(arp_ruleset(&[[10, 9, 0, last].into()]));
            let is_intact = || table.0.is_intact(&mut table.0.state.lock());
            put(1).await.unwrap();
            let whole = listed();
            until("our first report", is_intact).await;
            put(2).await.unwrap();
            assert_eq!(listed(), whole.replace("10.9.0.1", "10.9.0.2"));
            until("our second report", is_intact).await;

            nft(&format!("flush chain {ARP_TABLE} out"));
            let add = format!("add element {ARP_TABLE} vips {{ 10.9.0.3 }}");
            let inner = &table.0;
            inner.amend(&add, &mut inner.state.lock().reports).unwrap();
            let is_noticed = || !is_intact() && inner.state.lock().reports.expected.is_none();
            until("the other's report", is_noticed).await;
        };
        host.on(|| block_on(work));
    }

    /// Overflows the socket's buffer, so that the notification about our table is lost.
    #[test]
    fn a_change_whose_report_is_lost_is_undone() {
        on_host("a_change_whose_report_is_lost_is_undone", async |table| {
            table.put(with("10.9.0.101")).await.unwrap();
            let whole = rules();
            let many: Vec<String> = (0_u32..200_000)
                .map(|number| std::net::Ipv4Addr::from(number).to_string())
                .collect();
            // The runtime is single-threaded, so no notifications are read while `nft` runs.
            nft(&format!(
                "table ip many {{ set many {{ type ipv4_addr; elements = {{ {} }}; }}; }}",
                many.join(", ")
            ));
            nft("flush ruleset");
            until("the table", || rules() == whole).await;
        });
    }

    #[test]
    fn nft_says_what_it_does_not_like() {
        let Some(host) = Host::new("nft_says_what_it_does_not_like") else {
            return;
        };
        host.on(|| {
            let refused = block_on(NftTable::new(OURS, None).put(with("no-address\"")));
            let refused = refused.unwrap_err().to_string();
            assert!(refused.starts_with("nft refuses: "), "{refused}");
        });
    }

    #[test]
    fn nft_takes_every_ruleset_of_a_server() {
        let Some(host) = Host::new("nft_takes_every_ruleset_of_a_server") else {
            return;
        };
        let vips: Vec<IpAddr> = ["10.1.0.101", "10.1.0.100", "2001:db8::100"]
            .map(|vip| vip.parse().unwrap())
            .into();
        let put = |vips: &[IpAddr], kernel_tunnel: Option<TunnelFilter<'_>>| {
            let mss = Mss {
                v4: 1440,
                v6: Some(1420),
            };
            nft(&ruleset(&ServerRules {
                vips,
                dnat_vips: vips,
                ports: &model::server::ServicePorts {
                    tcp: [20..=21, 30_000..=30_100].into_iter().collect(),
                    udp: 53.into(),
                },
                mss,
                kernel_tunnel,
                has_programs: false,
            }));
        };
        host.on(|| {
            put(&vips, None);
            put(&[], None);
            for (devices, atm) in [
                (Devices::Ipip, "10.1.0.1"),
                (Devices::IpipAndSit, "10.1.0.1"),
                (Devices::Ip6tnl, "2001:db8::1"),
            ] {
                let endpoint = atm.parse().unwrap();
                for atms in [&[endpoint][..], &[]] {
                    put(
                        &vips,
                        Some(TunnelFilter {
                            atms,
                            devices,
                            endpoint,
                        }),
                    );
                }
            }
        });
    }
}
