//! Clients and servers with the kernel's own TCP and UDP, and its default offloads.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::OPEN_MAX;
use chaos_tests::lab::{Lab, connector};
use rustix::net::{Shutdown, listen, shutdown};

use crate::rig::{DIRECT, Rig, Way};

const SINK: u16 = 5001;
const SOURCE: u16 = 5002;
const ECHO: u16 = 5003;
pub(crate) const GREET: u16 = 5004;

/// How long one figure is measured.
const TIME: Duration = Duration::from_secs(1);
const BLOCK_BYTES: usize = 128 * 1024;

/// Answers on all servers until it is dropped.
pub(crate) struct Services(Vec<TcpListener>);

impl Services {
    pub(crate) fn start(lab: &Lab) -> Self {
        let mut listeners = Vec::new();
        for host in lab.hosts().iter().filter(|host| host.is_server()) {
            for port in SINK..=GREET {
                let listener = host.in_netns(|| TcpListener::bind(("0.0.0.0", port)));
                let listener = listener.unwrap().unwrap();
                listen(&listener, 1000).unwrap();
                listeners.push(listener.try_clone().unwrap());
                thread::spawn(move || {
                    let mut block = vec![0; BLOCK_BYTES];
                    for stream in listener.incoming().map_while(Result::ok) {
                        let _client_has_left = serve(port, stream, &mut block);
                    }
                });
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

/// Returns Gbit/s.
pub(crate) fn upload(rig: &Rig, way: Way) -> f64 {
    let (mut stream, block) = (connect(rig, way, SINK), vec![0; BLOCK_BYTES]);
    per_second(|| stream.write_all(&block)) * BLOCK_BYTES as f64 * 8e-9
}

/// Returns Gbit/s.
pub(crate) fn download(rig: &Rig, way: Way) -> f64 {
    let (mut stream, mut block) = (connect(rig, way, SOURCE), vec![0; BLOCK_BYTES]);
    per_second(|| stream.read_exact(&mut block)) * BLOCK_BYTES as f64 * 8e-9
}

/// Returns the mean time of one byte there and back, in µs.
pub(crate) fn round_trip(rig: &Rig, way: Way) -> f64 {
    let mut stream = connect(rig, way, ECHO);
    1e6 / per_second(|| {
        stream
            .write_all(b"?")
            .and_then(|()| stream.read_exact(&mut [0]))
    })
}

/// Returns how many connections a second so many clients open, read one byte from, and close.
pub(crate) fn rate<const CLIENTS: usize>(rig: &Rig, way: Way) -> f64 {
    let client = rig.cluster.lab().host("client").unwrap();
    let connect = connector(client.namespace(), (way.address, GREET).into(), OPEN_MAX);
    let visit = || {
        let mut stream = connect()?;
        stream.set_read_timeout(Some(OPEN_MAX))?;
        stream.read_exact(&mut [0])?;
        stream.read_to_end(&mut Vec::new()).map(drop)
    };
    // All count during the same second, once the last of them has begun.
    let (visits, goes_on) = (AtomicU32::new(0), AtomicBool::new(true));
    thread::scope(|scope| {
        for _ in 0..CLIENTS {
            scope.spawn(|| {
                while goes_on.load(Relaxed) {
                    visit().unwrap();
                    visits.fetch_add(1, Relaxed);
                }
            });
        }
        let (before, begun) = (visits.load(Relaxed), Instant::now());
        thread::sleep(TIME);
        goes_on.store(false, Relaxed);
        f64::from(visits.load(Relaxed) - before) / begun.elapsed().as_secs_f64()
    })
}

/// Sends a datagram every millisecond during `fault`. Returns the longest time in which none
/// arrived.
pub(crate) fn longest_silence<T: Send>(
    rig: &Rig,
    fault: impl FnOnce() -> T + Send,
) -> (T, Duration) {
    let [client, server] = ["client", DIRECT.server].map(|host| {
        let bind = || UdpSocket::bind("0.0.0.0:7").unwrap();
        rig.cluster.lab().in_netns(host, bind).unwrap()
    });
    server.set_nonblocking(true).unwrap();
    thread::scope(|scope| {
        let fault = scope.spawn(fault);
        let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
        loop {
            client.send_to(b"?", (DIRECT.address, 7)).unwrap();
            thread::sleep(Duration::from_millis(1));
            assert!(last.elapsed() < OPEN_MAX, "no ATM took over");
            while server.recv(&mut [0]).is_ok() {
                (longest, last) = (longest.max(last.elapsed()), Instant::now());
                if fault.is_finished() {
                    return (fault.join().unwrap(), longest);
                }
            }
        }
    })
}

fn connect(rig: &Rig, way: Way, port: u16) -> TcpStream {
    let stream = rig
        .cluster
        .connect(way.address.into(), port, OPEN_MAX)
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
