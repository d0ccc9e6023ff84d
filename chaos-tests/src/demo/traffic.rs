//! The demo's traffic: 100 long-lived connections with numbered lines, and a stream of short
//! connections so that a SYN is always in flight.

use std::thread;
use std::time::Duration;

use super::checklist::Checklist;
use crate::cluster::{ClusterError, OPEN_MAX, SETTLE_MAX};
use crate::lab::LabError;
use crate::lines::{Churn, Client, Options};

const CONNECTIONS: usize = 100;

/// Interval between a connection's lines. All connections together send one line per millisecond
/// each way.
const LINE_INTERVAL: Duration = Duration::from_millis(100);

/// Rate of short connections. A lost SYN is retransmitted only after a second (RFC 6298 section
/// 2.1), so this rate sets how precisely the demo sees the end of an outage.
const CHURN_PER_SECOND: u32 = 50;
const CHURN_LINES: u64 = 3;

/// The duration and connection rate of the connect time measurement.
const OPENING: Duration = Duration::from_secs(2);
const OPENINGS_PER_SECOND: u32 = 100;

/// Measures the time to open a connection.
pub(super) fn time_to_open(checklist: &mut Checklist<'_>) -> Result<(), ClusterError> {
    checklist.progress("opening connections");
    let churn = checklist.cluster.churn(OPENINGS_PER_SECOND, 1)?;
    thread::sleep(OPENING);
    let report = churn.finish();
    let median = Duration::from_micros(report.open_us_median.into());
    checklist.row(
        "time to open a connection",
        format!(
            "{:.1} ms, median of {}",
            median.as_secs_f64() * 1e3,
            report.opened
        ),
        "all of them".to_owned(),
        report.opened == report.opens,
    );
    Ok(())
}

/// All of the demo's traffic to the service `lines`.
pub(super) struct Traffic {
    lines: Client,
    churn: Churn,
}

impl Traffic {
    pub(super) fn open(checklist: &mut Checklist<'_>) -> Result<Self, ClusterError> {
        let options = Options::new(CONNECTIONS, LINE_INTERVAL);
        let lines = Client::open(options, checklist.cluster.connector()?)
            .map_err(LabError::io("open connections"))?;
        // Ignore the result; the report shows whether all connections opened.
        let _ = lines.wait_open(OPEN_MAX);
        let report = lines.snapshot();
        let spread = report.servers.iter();
        let spread = spread.map(|(name, count)| format!("{name} {count}"));
        checklist.row(
            "connections with numbered lines",
            spread.collect::<Vec<_>>().join(", "),
            format!("{CONNECTIONS} in all"),
            report.opened == CONNECTIONS,
        );
        let churn = checklist.cluster.churn(CHURN_PER_SECOND, CHURN_LINES)?;
        Ok(Self { lines, churn })
    }

    /// Starts the period that the next [`Self::goes_on`] checks.
    pub(super) fn begin_case(&self) {
        self.lines.take_longest_ack_gap();
    }

    /// Waits until lines flow on every connection, then checks that none was lost.
    pub(super) fn goes_on(&self, checklist: &mut Checklist<'_>) {
        let flow = checklist
            .cluster
            .wait_until_all_flow(&self.lines, SETTLE_MAX);
        let report = self.lines.snapshot();
        let whole = report.per_connection.iter().filter(|connection| {
            let faults = [
                connection.lost,
                connection.repeated,
                connection.out_of_order,
            ];
            connection.alive && faults == [0; 3]
        });
        let whole = whole.count();
        checklist.row(
            "open connections that lost nothing",
            format!("{whole} of {CONNECTIONS}"),
            "all",
            flow.is_ok() && whole == CONNECTIONS,
        );
        let longest = self.lines.take_longest_ack_gap();
        checklist.time("longest silence on any of them", longest);
    }

    /// Closes the connections gracefully and checks the totals.
    pub(super) fn end(self, checklist: &mut Checklist<'_>) {
        let churn = self.churn.finish();
        let lines = self.lines.finish(SETTLE_MAX);
        let wrong = lines.lost
            + lines.repeated
            + lines.out_of_order
            + lines.foreign
            + lines.malformed
            + lines.unacknowledged;
        checklist.row(
            "connections still intact at the end",
            format!("{} of {CONNECTIONS}", lines.alive),
            "all",
            lines.is_unbroken(),
        );
        checklist.row(
            "lines lost, repeated, out of order or wrong",
            format!("{wrong} of {}", lines.lines_sent + lines.lines_received),
            "none",
            wrong == 0 && lines.lines_acknowledged == lines.lines_sent,
        );
        let broken = churn.talks_broken + churn.talks_unanswered;
        let failed = churn.refused + churn.unanswered;
        checklist.row(
            "short connections meanwhile",
            format!("{}: {broken} broke, {failed} did not open", churn.opened),
            "none, none",
            broken == 0 && failed == 0 && churn.opened > 0,
        );
        checklist.outcome.lines = lines;
        checklist.outcome.churn = churn;
    }
}
