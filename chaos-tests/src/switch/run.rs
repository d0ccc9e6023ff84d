//! The switch's thread.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};

use crate::clock::monotonic_ns;
use crate::lab::{Effect, Frames, Impairment, LabError, in_namespace};
use crate::worker::lock;

use super::core::{Core, PortId};
use super::frame::VNET_HEADER_LEN;
use super::socket;

/// Maximum frame size. GSO and GRO produce frames of up to 64 KiB.
const FRAME_BYTES_MAX: usize = VNET_HEADER_LEN + 14 + (64 << 10);

/// Maximum frames read from one port before serving the next port and sending due frames.
const BATCH_FRAMES_MAX: usize = 32;

/// A running switch, which stops when dropped.
#[derive(Debug)]
pub struct Switch {
    shared: Arc<Shared>,
    /// Names of the hosts, by port.
    hosts: Vec<String>,
    impairments: Mutex<BTreeMap<String, Vec<Impairment>>>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    core: Mutex<Core>,
    end: OwnedFd,
}

impl Switch {
    /// Starts a switch in the network namespace `namespace`. Each of `ports` is a host name and an
    /// interface.
    pub fn start(namespace: &str, ports: &[(String, String)], seed: u64) -> Result<Self, LabError> {
        let cannot = || LabError::io(format!("start the switch of {namespace}"));
        let opened: io::Result<Vec<OwnedFd>> = in_namespace(namespace, || {
            let interfaces = ports.iter().map(|(_, interface)| interface);
            interfaces.map(|name| socket::open(name)).collect()
        })?;
        let sockets = opened.map_err(cannot())?;
        let end = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
        let shared = Arc::new(Shared {
            core: Mutex::new(Core::new(sockets.len(), seed)),
            end: end.map_err(|error| cannot()(error.into()))?,
        });
        let thread = thread::Builder::new().name("lab-switch".to_owned()).spawn({
            let shared = Arc::clone(&shared);
            move || work(&shared, &sockets)
        });
        Ok(Self {
            shared,
            hosts: ports.iter().map(|(host, _)| host.clone()).collect(),
            impairments: Mutex::default(),
            thread: Some(thread.map_err(cannot())?),
        })
    }

    /// Applies `impairments` under `name`, replacing any existing impairments with that name.
    /// Ignores unknown hosts.
    pub fn impair(&self, name: &str, impairments: &[Impairment]) {
        let mut all = lock(&self.impairments);
        all.insert(name.to_owned(), impairments.to_vec());
        self.publish(&all);
    }

    /// Removes the impairments called `name`.
    pub fn unimpair(&self, name: &str) {
        let mut all = lock(&self.impairments);
        all.remove(name);
        self.publish(&all);
    }

    /// Returns the names of the impairments in effect.
    pub fn impaired(&self) -> Vec<String> {
        lock(&self.impairments).keys().cloned().collect()
    }

    fn publish(&self, all: &BTreeMap<String, Vec<Impairment>>) {
        let effects_between = |from: PortId, to: PortId| -> Vec<(Frames, Effect)> {
            let (Some(from), Some(to)) = (self.hosts.get(from.0), self.hosts.get(to.0)) else {
                return Vec::new();
            };
            all.values()
                .flatten()
                .filter(|i| i.from.contains(from) && i.to.contains(to))
                .map(|i| (i.frames, i.effect))
                .collect()
        };
        lock(&self.shared.core).impair(effects_between);
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        // Writing 1 to a fresh eventfd cannot fail.
        let _ = rustix::io::write(&self.shared.end, &1_u64.to_ne_bytes());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn work(shared: &Shared, sockets: &[OwnedFd]) {
    let mut buffer = vec![0; FRAME_BYTES_MAX].into_boxed_slice();
    loop {
        let mut polled: Vec<PollFd<'_>> = [shared.end.as_fd()]
            .into_iter()
            .chain(sockets.iter().map(OwnedFd::as_fd))
            .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN))
            .collect();
        match poll(&mut polled, time_left(shared).as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            // This is unrecoverable. The test will find that the hosts cannot reach each other.
            Err(_) => return,
        }
        let ready = |fd: &PollFd<'_>| !fd.revents().is_empty();
        if polled.first().is_some_and(ready) {
            return;
        }
        for (port, socket) in sockets.iter().enumerate() {
            if polled.get(port + 1).is_some_and(ready) {
                read(shared, PortId(port), socket, &mut buffer);
            }
        }
        send_due(shared, sockets);
    }
}

/// Returns the time until the next frame is due, or `None` if none is queued.
fn time_left(shared: &Shared) -> Option<Timespec> {
    let due = lock(&shared.core).next_due()?;
    let left = due.saturating_sub(monotonic_ns());
    Timespec::try_from(std::time::Duration::from_nanos(left)).ok()
}

fn read(shared: &Shared, port: PortId, socket: &OwnedFd, buffer: &mut [u8]) {
    for _ in 0..BATCH_FRAMES_MAX {
        // With MSG_TRUNC, the second number is the frame's untruncated length.
        let received = recv(socket, &mut *buffer, RecvFlags::TRUNC);
        let now = monotonic_ns();
        match received {
            Ok((kept, whole)) if whole <= kept => {
                lock(&shared.core).receive(port, &buffer[..whole], now);
            }
            Ok(_truncated) => {}
            // A port that goes down reports one error, and works again when it comes up.
            Err(_) => return,
        }
    }
}

fn send_due(shared: &Shared, sockets: &[OwnedFd]) {
    let now = monotonic_ns();
    loop {
        let Some((port, frame)) = lock(&shared.core).take_due(now) else {
            return;
        };
        // A port that is down or full drops the frame.
        let _ = send(&sockets[port.0], frame.with_header(), SendFlags::DONTWAIT);
    }
}
