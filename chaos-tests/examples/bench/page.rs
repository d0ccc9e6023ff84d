//! What was measured, as a page and as JSON.

use std::fmt::Write as _;
use std::process::Command;

use serde::Serialize;

const HEAD: &str = "\
# Performance

`make bench` writes this page. `make bench BENCH='bulk --rounds 3'` measures one part, and `--json`
prints every sample.

The client, three ATMs, the servers and the other routers share one machine and one bridge, so only
ratios mean anything. Each ratio compares a median with the first one of its table.

- The ATMs have keys, record every connection with a quorum, and send a heartbeat every 100 ms.
- The time of a packet is that of the whole machine, with sender and bridge, among 100,000 UDP flows.
  The row `no router` shows how much of that no router can save.
- nftables translates the destination, and for TCP the source as well. HAProxy runs in TCP mode.
- Where the kernel has no IPIP, a small BPF program stands in for it at the server.
- XDP on a veth copies each frame. Its row says nothing about a network card.
- Under load, 100,000 connections are open and 20,000 new ones come each second.
- Each rate of new connections is measured after a second of it. `Without packets`, the active ATM
  makes up the records at the replicator's interface, and 1,000 real flows a second show the delay.
- The delay of a first packet is the whole way from client to server.
- The kernel's rules exist on the active ATM only. With NAT, the answers have a second one.
- Each call of the core counts with the least of its times in three equal runs.
- The attacker that floods the Peer port takes its processor time from everybody else.
";

const MACHINE: &str = r#"echo "Linux $(uname -r), $(nproc) x$(grep -m1 'model name' /proc/cpuinfo | cut -d: -f2)."
echo "$(nft --version | cut -d' ' -f1,2), $(haproxy -v | head -n1 | cut -d' ' -f1,3).""#;

/// The longest bar, in characters.
const BAR: u8 = 24;

#[derive(Default, Serialize)]
pub(crate) struct Samples(Vec<Row>);

#[derive(Serialize)]
struct Row {
    figure: &'static str,
    of: String,
    /// From the least to the greatest.
    samples: Vec<f64>,
}

impl Samples {
    pub(crate) fn add(&mut self, figure: &'static str, of: &str, sample: f64) {
        eprintln!("  {figure}: {of}: {sample:.2}");
        let rows = &mut self.0;
        if let Some(row) = rows
            .iter_mut()
            .find(|row| row.figure == figure && row.of == of)
        {
            row.samples.push(sample);
            return row.samples.sort_by(f64::total_cmp);
        }
        let last = rows.iter().rposition(|row| row.figure == figure);
        let row = Row {
            figure,
            of: of.to_owned(),
            samples: vec![sample],
        };
        rows.insert(last.map_or(rows.len(), |last| last + 1), row);
    }

    pub(crate) fn json(&self) -> String {
        serde_json::to_string(self).unwrap() + "\n"
    }

    pub(crate) fn page(&self) -> String {
        let machine = Command::new("sh").args(["-c", MACHINE]).output().unwrap();
        let mut page = format!("{HEAD}\n{}", String::from_utf8_lossy(&machine.stdout));
        let median = |row: &Row| row.samples[row.samples.len() / 2];
        for rows in self.0.chunk_by(|one, other| one.figure == other.figure) {
            let (figure, count, first) = (rows[0].figure, rows[0].samples.len(), median(&rows[0]));
            let greatest = rows.iter().map(median).fold(0.0, f64::max);
            let digits = if (0.01..100.0).contains(&greatest) {
                2
            } else {
                0
            };
            write!(
                page,
                "\n## {figure}\n\n| | median of {count} | spread | ratio | |\n"
            )
            .unwrap();
            page += "|---|--:|--:|--:|---|\n";
            for row in rows {
                let (least, middle, most) = (row.samples[0], median(row), row.samples[count - 1]);
                let is_filled = |at: &u8| f64::from(*at) * greatest < middle * f64::from(BAR);
                let bar = "█".repeat((0..BAR).filter(is_filled).count());
                let ratio = if first > 0.0 {
                    format!("{:.2}", middle / first)
                } else {
                    String::new()
                };
                let figures = format!("{middle:.digits$} | {least:.digits$} to {most:.digits$}");
                writeln!(page, "| {} | {figures} | {ratio} | {bar} |", row.of).unwrap();
            }
        }
        page
    }
}
