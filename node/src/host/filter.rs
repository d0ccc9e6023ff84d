//! Our tables in the kernel's packet filter (nftables). Whoever changes one finds it restored.
//!
//! `nft flush ruleset` removes every table, and most distributions' nftables service begins with it. So an operator who changes a
//! rule of his own would let the kernel answer for a VIP. The kernel reports each transaction with the process that made it. If any
//! other than our own changed one of our tables, the whole table is written again. Nobody asks what changed.
//!
//! `nft --echo` would answer with the handles that it made. But to print them, nft reads everybody's
//! tables, which takes seconds beside a long blocklist.
//!
//! Only this module runs nft or follows changes of nftables.

use std::fs::File;
use std::io::{self, Write};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rtnetlink::packet_core::{NetlinkBuffer, NlasIterator};
use rustix::net::netlink::NETFILTER;
use tokio::net::UnixDatagram;
use tokio::sync::SetOnce;
use tracing::{info, warn};

use super::changes::subscribe;

/// Wait before writing a table again after a failure.
const RETRY: Duration = Duration::from_secs(1);
/// The most that the kernel sends at once (`NLMSG_GOODSIZE`, net/netfilter/nf_tables_api.c), with
/// room to spare.
const DATAGRAM_MAX: usize = 65_536;
/// Datagrams read at once: more than a socket's buffer holds.
const DATAGRAMS_MAX: usize = 16_384;

/// The multicast group of changes of nftables (linux/netfilter/nfnetlink.h: `NFNLGRP_NFTABLES`), as
/// a bit.
const GROUP: u32 = 1 << (7 - 1);
/// The last message about a transaction (`NFNL_SUBSYS_NFTABLES`, and `NFT_MSG_NEWGEN` of
/// linux/netfilter/nf_tables.h).
const NEW_GENERATION: u16 = 10 << 8 | 15;
/// Family, version and resource before the attributes (`struct nfgenmsg`).
const HEADER_LEN: usize = 4;
/// The name of the table, in messages about it, its chains, rules and sets (`NFTA_TABLE_NAME`,
/// `NFTA_CHAIN_TABLE`, ..).
const TABLE: u16 = 1;

/// Why the packet filter is not as it should be.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    /// There is no program `nft`.
    #[error("the program `nft` is not installed: install the Debian package nftables")]
    NoNft,
    /// It refused; its own words.
    #[error("nft refuses: {0}; see whether this kernel has nf_tables (`nft list tables`)")]
    Refused(String),
    /// It could not run, or the kernel does not report changes.
    #[error("cannot run nft or follow its changes: {0}")]
    Io(#[from] io::Error),
}

/// One table. It stays in the kernel when this value is dropped, or the process ends.
#[derive(Clone, Debug)]
pub(crate) struct Table(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Family and name.
    name: String,
    /// Stays open until each `nft` that changes the table has ended.
    held: Option<File>,
    /// The kernel's reports about all tables, from before this one is first written.
    changes: SetOnce<UnixDatagram>,
    /// Locked while an `nft` changes the table.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The transaction that makes the table; `None`: there should be none.
    wanted: Option<String>,
    reports: Reports,
    /// The last attempt to write it failed, and the log says so.
    failing: bool,
}

impl Table {
    /// `name` is its family and name. `held` stays open until each `nft` that changes it has ended.
    pub(crate) fn new(name: &str, held: Option<File>) -> Self {
        Self(Arc::new(Shared {
            name: name.to_owned(),
            held,
            changes: SetOnce::new(),
            state: Mutex::default(),
        }))
    }

    /// Writes the table with a transaction that replaces all of it, in this thread's network
    /// namespace. If that fails, the log says so too, and [`keep`](Self::keep) tries again.
    pub(crate) async fn put(&self, transaction: String) -> Result<(), FilterError> {
        self.run(|table, state| {
            if state.wanted.as_ref() == Some(&transaction) && table.is_intact(state) {
                return Ok(());
            }
            state.wanted = Some(transaction);
            table.write(state)
        })
        .await
    }

    /// Removes the table. Returns whether it was there.
    pub(crate) async fn remove(&self) -> Result<bool, FilterError> {
        self.run(|table, state| {
            state.wanted = None;
            let found = table.exists()?;
            if found {
                // Declaring the table first lets this succeed if somebody has just removed it.
                let name = &table.name;
                table.change(&format!("table {name} {{}}\ndelete table {name}\n"))?;
            }
            Ok(found)
        })
        .await
    }

    /// Whether there is a table of this name, whoever made it.
    pub(crate) async fn exists(&self) -> Result<bool, FilterError> {
        self.run(|table, _| table.exists()).await
    }

    /// Restores the table whenever somebody else changes it, for as long as this is awaited.
    /// Dropping it and calling it again misses nothing.
    pub(crate) async fn keep(&self) {
        loop {
            let intact = self.run(|table, state| Ok(table.restore(state))).await;
            if !intact.unwrap_or(false) {
                tokio::time::sleep(RETRY).await;
            } else {
                // An error of the socket shows when it is read.
                let _ready = self.0.changes.wait().await.readable().await;
            }
        }
    }

    /// Runs `work` to its end even if the caller stops waiting: otherwise the next `nft` could
    /// overtake this one.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shared, &mut State) -> Result<T, FilterError> + Send + 'static,
    ) -> Result<T, FilterError> {
        let table = Arc::clone(&self.0);
        let done = tokio::task::spawn_blocking(move || {
            let mut state = table.state.lock().unwrap_or_else(PoisonError::into_inner);
            work(&table, &mut state)
        });
        // There is no result only while the runtime ends.
        done.await.map_err(io::Error::from)?
    }
}

impl Shared {
    /// Writes the table again if somebody changed it. `false`: call this again after a pause.
    fn restore(&self, state: &mut State) -> bool {
        if state.wanted.is_none() || self.is_intact(state) {
            return true;
        }
        if !state.failing {
            warn!(
                table = self.name,
                "somebody changed this table in the packet filter, or may have (nft flush ruleset?): restoring it"
            );
        }
        // If the report about our own change is lost, later changes cannot be told from it. Then the
        // table has to be written once more, but not without a pause.
        let reported = state.reports.expected.is_none();
        self.write(state).is_ok() && reported
    }

    fn write(&self, state: &mut State) -> Result<(), FilterError> {
        let Some(transaction) = &state.wanted else {
            return Ok(());
        };
        // Earlier changes do not matter: this replaces them.
        self.read_reports(&mut state.reports);
        state.reports = Reports::default();
        let done = self.subscribe().and_then(|()| self.change(transaction));
        let failed_before = std::mem::replace(&mut state.failing, done.is_err());
        match &done {
            Err(error) if !failed_before => {
                warn!(table = self.name, %error, "cannot write this table to the packet filter");
            }
            Ok(_) if failed_before => {
                info!(
                    table = self.name,
                    "this table is in the packet filter again"
                );
            }
            Ok(_) | Err(_) => {}
        }
        state.reports.expected = Some(done?);
        Ok(())
    }

    /// Whether nobody has changed the table since we last wrote it.
    fn is_intact(&self, state: &mut State) -> bool {
        self.read_reports(&mut state.reports);
        state.reports.ours_is_last && !state.reports.lost
    }

    /// Reads all reports so far. The kernel sends them before the `nft` that made the change ends.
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
                // The buffer was full (netlink(7)). The reports that can still be read are older.
                Err(_) => reports.lost = true,
            }
        }
        reports.lost = true;
    }

    /// Has the kernel report every change from now on.
    fn subscribe(&self) -> Result<(), FilterError> {
        if !self.changes.initialized() {
            // Nobody else sets it: the state is locked.
            let _first = self.changes.set(subscribe(Some(NETFILTER), GROUP)?);
        }
        Ok(())
    }

    fn exists(&self) -> Result<bool, FilterError> {
        let (_, tables) = nft(&["list", "tables"], "", Stdio::piped())?;
        let mut tables = tables.lines();
        Ok(tables.any(|line| line.strip_prefix("table ") == Some(&self.name)))
    }

    /// Makes a transaction, and returns the process that did.
    fn change(&self, transaction: &str) -> Result<u32, FilterError> {
        // A transaction prints nothing.
        let stdout = match &self.held {
            Some(held) => held.try_clone()?.into(),
            None => Stdio::null(),
        };
        nft(&["-f", "-"], transaction, stdout).map(|(process, _nothing)| process)
    }
}

/// What the kernel has reported about a table since we last wrote it.
#[derive(Debug, Default)]
struct Reports {
    /// The process that wrote it, until its transaction is reported.
    expected: Option<u32>,
    /// No other transaction has changed the table after ours.
    ours_is_last: bool,
    /// The transaction that is being reported changes the table.
    changes_table: bool,
    /// Some reports were lost.
    lost: bool,
}

impl Reports {
    /// Reads the messages of one datagram.
    fn take(&mut self, datagram: &[u8], table: &[u8]) {
        let mut rest = datagram;
        while let Ok(message) = NetlinkBuffer::new_checked(rest) {
            if message.message_type() != NEW_GENERATION {
                self.changes_table |= is_about(message.payload(), table);
            } else if std::mem::take(&mut self.changes_table) {
                // The sender's port is the number of its process (netlink(7)), or a negative number
                // if that port is taken. So a second transaction with our number is not ours. If ours
                // had another number, it counts as somebody else's, and the table is written again.
                let by = message.port_number();
                self.ours_is_last = self.expected.take_if(|expected| *expected == by).is_some();
            }
            let length = usize::try_from(message.length()).unwrap_or(usize::MAX);
            rest = rest
                .get(length.saturating_add(3) & !3..)
                .unwrap_or_default();
        }
    }
}

/// Whether a message is about the table of this name, or one of another family with the same name.
fn is_about(message: &[u8], table: &[u8]) -> bool {
    let mut attributes = NlasIterator::new(message.get(HEADER_LEN..).unwrap_or_default()).flatten();
    attributes.any(|attribute| {
        attribute.kind() == TABLE && attribute.value().strip_suffix(&[0]) == Some(table)
    })
}

/// Runs `nft` in this thread's network namespace. Returns its process number, and what it printed if
/// `stdout` is a pipe.
fn nft(arguments: &[&str], input: &str, stdout: Stdio) -> Result<(u32, String), FilterError> {
    let mut command = Command::new("nft");
    command.args(arguments).stdin(Stdio::piped());
    let mut child = match command.stdout(stdout).stderr(Stdio::piped()).spawn() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(FilterError::NoNft),
        other => other?,
    };
    let process = child.id();
    // nft may refuse before it has read everything. Then its message matters, not the broken pipe.
    let mut stdin = child.stdin.take();
    let written = stdin
        .as_mut()
        .map_or(Ok(()), |stdin| stdin.write_all(input.as_bytes()));
    drop(stdin);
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
    let said = printed.lines().find(|line| line.contains("rror"));
    let message = said.or(printed.lines().next()).unwrap_or("no message");
    Err(FilterError::Refused(message.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::thread;
    use std::time::Instant;

    use model::server::Mss;
    use model::server::nft::{Devices, ServerRules, TunnelFilter, ruleset};

    use super::*;
    use crate::host::routing::tests::{Host, block_on, run};

    const OURS: &str = "netdev atm_guard_e0";
    /// Only a test that fails waits this long.
    const LIMIT: Duration = Duration::from_secs(20);

    fn nft(input: &str) {
        run("nft", &["-f", "-"], input).unwrap();
    }

    /// A table with our name that guards this VIP.
    fn with(vip: &str) -> String {
        format!(
            "table {OURS} {{}}\ndelete table {OURS}\ntable {OURS} {{\n chain in {{\n \
             type filter hook ingress device \"e0\" priority -500;\n ip daddr {vip} counter drop\n }}\n}}\n"
        )
    }

    /// All tables with their handles, without counters.
    fn listed() -> String {
        let (_, listed) = super::nft(&["-s", "-a", "list", "ruleset"], "", Stdio::piped()).unwrap();
        listed
    }

    /// All tables without handles.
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

    /// A host, and a table on it that is kept.
    fn on_host(test: &str, work: impl AsyncFnOnce(&Table) + Send) {
        let Some(host) = Host::new(test) else { return };
        host.on(|| {
            block_on(async {
                let table = Table::new(OURS, None);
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
                // Repeated, so that each falls at another moment of the repair before it.
                for change in changes.iter().cycle().take(60) {
                    nft(change);
                    slowest = slowest.max(until(change, || rules() == whole).await);
                }
                println!("restored within {slowest:?}");
            },
        );
    }

    /// Somebody else replaces the table just before we write it, meanwhile, or just after.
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
            // With the table's handle, which changes whenever we write it.
            let whole = listed();
            nft("table netdev other {}\ndelete table netdev other\n");
            nft("table inet atm_guard_e1 {}\ndelete table inet atm_guard_e1\n");
            tokio::time::sleep(Duration::from_millis(200)).await;
            table.put(with("10.9.0.101")).await.unwrap();
            assert_eq!(listed(), whole);
        });
    }

    /// More reports than the socket holds while nobody reads it. The last is about our table.
    #[test]
    fn a_change_whose_report_is_lost_is_undone() {
        on_host("a_change_whose_report_is_lost_is_undone", async |table| {
            table.put(with("10.9.0.101")).await.unwrap();
            let whole = rules();
            let many: Vec<String> = (0_u32..200_000)
                .map(|number| std::net::Ipv4Addr::from(number).to_string())
                .collect();
            // This runtime has one thread: nothing is read meanwhile.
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
            let refused = block_on(Table::new(OURS, None).put(with("no-address\"")));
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
                mss,
                kernel_tunnel,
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
                let atm = [atm.parse().unwrap()];
                put(
                    &vips,
                    Some(TunnelFilter {
                        atms: &atm,
                        devices,
                    }),
                );
                put(&vips, Some(TunnelFilter { atms: &[], devices }));
            }
        });
    }
}
