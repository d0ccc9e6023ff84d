//! Clients and servers that use the kernel's TCP, with its default offloads.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::OPEN_MAX;
use chaos_tests::lab::Lab;
use rustix::net::{Shutdown, listen, shutdown};

use crate::rig::{NFTABLES, Rig, Route};

const SINK: u16 = 5001;
const SOURCE: u16 = 5002;
const ECHO: u16 = 5003;
pub(crate) const GREET: u16 = 5004;

/// The duration of one measurement.
const TIME: Duration = Duration::from_millis(300);
const BLOCK_BYTES: usize = 128 * 1024;

/// Serves the four ports on every server until it is dropped.
pub(crate) struct Services(Vec<TcpListener>);

impl Services {
    pub(crate) fn start(lab: &Lab) -> Self {
        let cpus = thread::available_parallelism().unwrap().get();
        let mut listeners = Vec::new();
        let hosts = lab.hosts().into_iter();
        for host in hosts.filter(|it| it.is_server() || it.name() == NFTABLES.server) {
            for port in SINK..=GREET {
                let listener = host.in_netns(|| TcpListener::bind(("0.0.0.0", port)));
                let listener = listener.unwrap().unwrap();
                listen(&listener, 1000).unwrap();
                // A single thread would limit the rate of new connections to that of one CPU.
                for _ in 0..if port == GREET { cpus } else { 1 } {
                    let listener = listener.try_clone().unwrap();
                    thread::spawn(move || {
                        let mut block = vec![0; BLOCK_BYTES];
                        for stream in listener.incoming().map_while(Result::ok) {
                            let _client_has_left = serve(port, stream, &mut block);
                        }
                    });
                }
                listeners.push(listener);
            }
        }
        Self(listeners)
    }
}

impl Drop for Services {
    fn drop(&mut self) {
        for listener in &self.0 {
            shutdown(listener, Shutdown::Both).unwrap();
        }
    }
}

fn serve(port: u16, mut stream: TcpStream, block: &mut [u8]) -> io::Result<()> {
    loop {
        match port {
            SINK => stream.read_exact(block)?,
            SOURCE => stream.write_all(block)?,
            ECHO => {
                stream.read_exact(&mut [0])?;
                stream.write_all(b"!")?;
            }
            _ => return stream.write_all(b"!"),
        }
    }
}

/// Returns the upload throughput in Gbit/s.
pub(crate) fn upload(rig: &Rig, route: Route) -> f64 {
    let (mut stream, block) = (connect(rig, route, SINK), vec![0; BLOCK_BYTES]);
    per_second(|| stream.write_all(&block)) * BLOCK_BYTES as f64 * 8e-9
}

/// Returns the download throughput in Gbit/s.
pub(crate) fn download(rig: &Rig, route: Route) -> f64 {
    let (mut stream, mut block) = (connect(rig, route, SOURCE), vec![0; BLOCK_BYTES]);
    per_second(|| stream.read_exact(&mut block)) * BLOCK_BYTES as f64 * 8e-9
}

/// Returns the mean time for one byte and its echo, in µs.
pub(crate) fn round_trip(rig: &Rig, route: Route) -> f64 {
    let mut stream = connect(rig, route, ECHO);
    1e6 / per_second(|| {
        stream
            .write_all(b"?")
            .and_then(|()| stream.read_exact(&mut [0]))
    })
}

fn connect(rig: &Rig, route: Route, port: u16) -> TcpStream {
    let stream = rig
        .cluster
        .connect(route.address.into(), port, OPEN_MAX)
        .unwrap();
    stream.set_read_timeout(Some(OPEN_MAX)).unwrap();
    stream.set_write_timeout(Some(OPEN_MAX)).unwrap();
    stream
}

fn per_second(mut work: impl FnMut() -> io::Result<()>) -> f64 {
    let (begun, mut count) = (Instant::now(), 0.0);
    while begun.elapsed() < TIME {
        work().unwrap();
        count += 1.0;
    }
    count / begun.elapsed().as_secs_f64()
}
