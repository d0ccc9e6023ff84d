//! A UDP echo service whose replies name the server, so that a flow can be traced.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, SocketType, bind, socket, sockopt};

use crate::lab::{Host, Lab, LabError};
use crate::worker::Worker;

/// Maximum datagram size in bytes. On standard Ethernet, such a datagram needs several fragments.
pub const ECHO_BYTES_MAX: usize = 8192;

/// Interval for polling the stop flag.
const STOP_CHECK: Duration = Duration::from_millis(50);

/// Retransmission timeout.
const AGAIN_AFTER: Duration = Duration::from_millis(200);

/// A running echo server, which stops when dropped.
#[derive(Debug)]
pub struct EchoServer {
    address: SocketAddr,
    _worker: Worker,
}

impl EchoServer {
    /// Echoes each datagram sent to `address`, prefixed with `name` and a space. Replies are sent
    /// from `address`, which does not have to be assigned to the host yet.
    pub fn start(address: SocketAddr, name: &str) -> io::Result<Self> {
        let socket = bound(address)?;
        socket.set_read_timeout(Some(STOP_CHECK))?;
        let address = socket.local_addr()?;
        let name = name.to_owned();
        let worker = Worker::start("udp-echo", move |stop| {
            let mut buffer = [0; ECHO_BYTES_MAX];
            while !stop.load(Ordering::SeqCst) {
                let Ok((length, client)) = socket.recv_from(&mut buffer) else {
                    continue;
                };
                let reply = [name.as_bytes(), b" ", &buffer[..length]].concat();
                // Ignore errors, because the client retransmits.
                let _ = socket.send_to(&reply, client);
            }
        });
        Ok(Self {
            address,
            _worker: worker?,
        })
    }

    /// Returns the bound address, with the real port if 0 was requested.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Binds a socket to `address`, even if the host does not have it yet.
fn bound(address: SocketAddr) -> io::Result<UdpSocket> {
    let family = match address.ip() {
        IpAddr::V4(_) => AddressFamily::INET,
        IpAddr::V6(_) => AddressFamily::INET6,
    };
    let fresh: OwnedFd = socket(family, SocketType::DGRAM, None)?;
    match address.ip() {
        IpAddr::V4(_) => sockopt::set_ip_freebind(&fresh, true)?,
        IpAddr::V6(_) => sockopt::set_ipv6_freebind(&fresh, true)?,
    }
    bind(&fresh, &address)?;
    Ok(UdpSocket::from(fresh))
}

/// Returns a socket with a fresh port, connected to `to`.
pub fn towards(to: SocketAddr) -> io::Result<UdpSocket> {
    let any: SocketAddr = match to.ip() {
        IpAddr::V4(_) => ([0, 0, 0, 0], 0).into(),
        IpAddr::V6(_) => ([0_u16; 8], 0).into(),
    };
    let socket = UdpSocket::bind(any)?;
    socket.connect(to)?;
    Ok(socket)
}

/// A UDP flow: a connected client socket, and the server that answers it.
#[derive(Debug)]
pub struct Flow {
    socket: UdpSocket,
    number: u64,
    server: Option<String>,
}

impl Flow {
    /// Opens a flow to the address `to` from a new local port.
    pub fn open(to: SocketAddr) -> io::Result<Self> {
        let socket = towards(to)?;
        socket.set_read_timeout(Some(AGAIN_AFTER))?;
        Ok(Self {
            socket,
            number: 0,
            server: None,
        })
    }

    /// Sends a datagram of `length` bytes until it is echoed, and returns the server's name. Fails
    /// if the flow's server changes.
    pub fn exchange(&mut self, length: usize, limit: Duration) -> Result<String, String> {
        self.number += 1;
        let mut request = format!("{} ", self.number).into_bytes();
        request.resize(length.clamp(request.len(), ECHO_BYTES_MAX), b'.');
        let by = Instant::now() + limit;
        let mut last = String::from("nothing");
        while Instant::now() < by {
            // Sending can fail because of an earlier ICMP error or a missing route.
            let sent = self.socket.send(&request);
            match self.reply(&request) {
                Ok(server) => return self.of_one_server(server),
                Err(error) => last = sent.err().unwrap_or(error).to_string(),
            }
        }
        Err(format!(
            "datagram {} of {} bytes was not answered within {limit:?}; last: {last}",
            self.number,
            request.len()
        ))
    }

    /// Returns the server that echoes `request`, skipping replies to earlier datagrams.
    fn reply(&self, request: &[u8]) -> io::Result<String> {
        let mut buffer = [0; ECHO_BYTES_MAX + 128];
        let by = Instant::now() + AGAIN_AFTER;
        loop {
            let length = self.socket.recv(&mut buffer)?;
            let reply = &buffer[..length];
            let name = reply
                .strip_suffix(request)
                .and_then(|name| name.strip_suffix(b" "));
            if let Some(name) = name {
                return Ok(String::from_utf8_lossy(name).into_owned());
            }
            if Instant::now() >= by {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    }

    fn of_one_server(&mut self, server: String) -> Result<String, String> {
        match &self.server {
            Some(before) if *before != server => {
                Err(format!("a flow of {before} was answered by {server}"))
            }
            Some(_) => Ok(server),
            None => {
                self.server = Some(server.clone());
                Ok(server)
            }
        }
    }
}

/// The UDP port of the service that [`with_echo`] adds.
pub const ECHO_PORT: u16 = 7007;

/// Adds the service `echo` to a generated configuration, on every server that offers `lines`.
pub fn with_echo(text: &str) -> String {
    let service = format!("Service echo udp:{ECHO_PORT} none\nEndServices");
    text.replace("EndServices", &service)
        .replace(" lines/", " echo/1 lines/")
}

/// Runs that service on every server, at its own address and at each VIP.
pub fn serve_echo(lab: &Lab) -> Result<Vec<EchoServer>, LabError> {
    let mut servers = Vec::new();
    for host in lab.hosts().into_iter().filter(Host::is_server) {
        for address in [lab.virtual_addresses(), vec![host.address().into()]].concat() {
            let start = || EchoServer::start((address, ECHO_PORT).into(), host.name());
            let failed = LabError::io(format!("serve echo at {address}"));
            servers.push(host.in_netns(start)?.map_err(failed)?);
        }
    }
    Ok(servers)
}
