//! Traffic from the client to the service `lines` on the first VIP.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use super::SETTLE_MAX;
use super::error::ClusterError;
use super::running::Cluster;
use super::wait::wait_until;
use crate::lab::{LINES_PORT, connector};
use crate::lines::{Churn, ChurnOptions, Client, Options};

/// Interval between a connection's lines, in each direction.
pub const LINES_INTERVAL: Duration = Duration::from_millis(20);

/// The number of lines that proves progress. It exceeds what can be in flight when a wait begins.
const LINES_ENOUGH: u64 = 5;

/// Time limit for connecting. A SYN lost in a failover is retransmitted after 1, 3 and 7 s.
pub const OPEN_MAX: Duration = Duration::from_secs(15);

impl Cluster {
    /// Opens `count` connections that exchange numbered lines, and waits for each server's
    /// greeting.
    pub fn lines(&self, count: usize) -> Result<Client, ClusterError> {
        self.lines_to(self.target(), count)
    }

    /// Like [`Self::lines`], to the address `to`.
    pub fn lines_to(&self, to: IpAddr, count: usize) -> Result<Client, ClusterError> {
        let options = Options::new(count, LINES_INTERVAL);
        let from = self.lab().host("client")?;
        let connect = connector(
            from.namespace(),
            SocketAddr::from((to, LINES_PORT)),
            OPEN_MAX,
        );
        let mut client =
            Client::open(options, connect).map_err(|source| ClusterError::Workload {
                what: "open connections".to_owned(),
                source,
            })?;
        // A connection to a floating address ends with its host.
        if !self.lab().record().floating.contains(&to) {
            client.report_to(self.safety.collector());
        }
        // The connections open sequentially, so allow more time than for a single one.
        if client.wait_open(SETTLE_MAX) {
            return Ok(client);
        }
        let report = client.snapshot();
        Err(ClusterError::Late {
            what: format!("{count} connections welcomed"),
            limit: SETTLE_MAX,
            last: format!("{} opened, {:?}", report.opened, report.open_failures),
        })
    }

    /// Opens `rate` connections a second until stopped. Each exchanges `lines` lines, 20 ms apart.
    pub fn churn(&self, rate: u32, lines: u64) -> Result<Churn, ClusterError> {
        let options = ChurnOptions {
            lines,
            in_flight: 192,
            // A connection may stall for a whole failover plus the sender's backoff.
            talk_max: Duration::from_secs(20),
            ..ChurnOptions::new(rate)
        };
        Churn::start(options, self.connector()?).map_err(|source| ClusterError::Workload {
            what: "open short connections".to_owned(),
            source,
        })
    }

    /// Waits until lines have passed both ways on every connection of `client` since this call.
    pub fn wait_until_all_flow(
        &self,
        client: &Client,
        limit: Duration,
    ) -> Result<(), ClusterError> {
        self.wait_until_flow(client, None, limit)
    }

    /// Like [`Self::wait_until_all_flow`], but ignores connections to the server named by `but`.
    pub fn wait_until_flow(
        &self,
        client: &Client,
        but: Option<&str>,
        limit: Duration,
    ) -> Result<(), ClusterError> {
        let before = client.snapshot();
        let outcome = wait_until("lines both ways on every connection", limit, || {
            let now = client.snapshot();
            let silent: Vec<_> = before
                .per_connection
                .iter()
                .zip(&now.per_connection)
                .filter(|(_, now)| but.is_none() || now.server.as_deref() != but)
                .filter(|(then, now)| {
                    now.lines_received < then.lines_received + LINES_ENOUGH
                        || now.lines_acknowledged < then.lines_acknowledged + LINES_ENOUGH
                })
                .map(|(_, now)| format!("{} {:?} {:?}", now.token, now.server, now.ended))
                .collect();
            if silent.is_empty() {
                Ok(())
            } else {
                Err(silent.join("; "))
            }
        });
        if outcome.is_err() {
            self.write_down_sockets();
        }
        outcome
    }

    /// Saves each host's sockets, neighbours and counters in its directory, to help debug a stalled
    /// connection after the test has failed.
    fn write_down_sockets(&self) {
        let ask = format!(
            "ss -tinmo; ip -s neigh; nstat -az; {} counters",
            self.atmctl.display()
        );
        for host in self.lab().hosts() {
            let printed = host.exec(["sh", "-c", &ask]);
            let printed = printed.map(|output| output.stdout).unwrap_or_default();
            // Ignore errors; the test has already failed.
            let _ = fs::write(host.dir().join("sockets"), printed);
        }
    }

    /// Returns a connector that permanently moves its calling thread into the client's namespace.
    pub fn connector(
        &self,
    ) -> Result<impl Fn() -> io::Result<TcpStream> + Send + Sync + 'static, ClusterError> {
        let client = self.lab().host("client")?;
        let address = SocketAddr::from((self.target(), LINES_PORT));
        Ok(connector(client.namespace(), address, OPEN_MAX))
    }
}
