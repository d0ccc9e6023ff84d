//! The daemon with an extra thread that requests sync records as the engine would. `make bench`
//! uses it to measure replication without the cost of packet handling.
//!
//! It listens on the socket `load` next to its settings file. Each request is a target rate as
//! `u32`, and the response is the committed rate as `f64`.

use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use clap::Parser;
use dataplane::SyncEvent;
use model::connections::ConnectionKey;
use node::{App, AtmView, Failure, Linux, Settings};

/// The number of bursts of records per second.
const BURSTS: u32 = 5000;
/// The duration of one load run.
const SECONDS: u32 = 1;

#[derive(Debug, Parser)]
struct Args {
    /// The settings of this host
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

fn main() -> ExitCode {
    let args = Args::parse();
    ExitCode::from(node::run_process(|| run(&args.config)))
}

fn run(config: &Path) -> Result<(), Failure> {
    let settings = Settings::load(config)?;
    node::runtime().map_err(Failure::runtime)?.block_on(async {
        node::init_telemetry(&settings);
        let stop = node::stop_signals()?;
        let app = App::start(settings, Arc::new(Linux)).await?;
        if let Some(atm) = app.atm() {
            let orders = UnixListener::bind(config.with_file_name("load"));
            let orders = orders.map_err(Failure::runtime)?;
            thread::spawn(move || obey(&orders, &atm));
        }
        app.run(stop).await
    })
}

fn obey(orders: &UnixListener, atm: &AtmView) -> Option<()> {
    let mut clients = Ipv4Addr::new(10, 192, 0, 0)..Ipv4Addr::BROADCAST;
    for mut asker in orders.incoming().flatten() {
        let mut rate = [0; 4];
        asker.read_exact(&mut rate).ok()?;
        let recorded = load(atm, u32::from_be_bytes(rate), &mut clients)?;
        asker.write_all(&recorded.to_be_bytes()).ok()?;
    }
    None
}

/// Requests sync records that copy the table's first connection, each with a different client.
/// Returns the number committed per second.
fn load(atm: &AtmView, rate: u32, clients: &mut impl Iterator<Item = Ipv4Addr>) -> Option<f64> {
    let (like, binding) = atm.state(|state, _| state.connections().iter().next())??;
    let (events, begun) = (atm.events()?, Instant::now());
    let (mut asked, mut last) = (0, like);
    for (made, client) in (0..rate * SECONDS).zip(clients) {
        if made % rate.div_ceil(BURSTS) == 0 {
            sleep((Duration::from_secs(1) * made / rate).saturating_sub(begun.elapsed()));
        }
        let client = client.into();
        let key = ConnectionKey { client, ..like };
        // Records are dropped if the queue is full, which lowers the measured rate.
        if events.send(SyncEvent::Open(key, binding)) {
            (asked, last) = (asked + 1, key);
        }
    }
    while atm
        .state(|state, _| state.connections().get(&last))?
        .is_none()
    {
        atm.lease()?;
        sleep(Duration::from_millis(1));
    }
    Some(f64::from(asked) / begun.elapsed().as_secs_f64())
}
