//! Captures frames with a packet socket on the client's second interface.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use checkers::{Outcome, Verdict, check_single_owner};
use nix::cmsg_space;
use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt};
use nix::sys::time::{TimeSpec, TimeVal, TimeValLike as _};

use super::event::{Event, SNAP_BYTES, Scope, classify};
use super::raw::{RawPort, listen};
use super::split_brain::{active_periods, detect};
use crate::clock::realtime_ns;
use crate::history::{self, HARNESS, Op, facts};
use crate::lab::{Lab, LabError, OBSERVER_INTERFACE, in_namespace, twin_of};
use crate::worker::{Worker, lock};

/// Maximum number of events kept: 160 MB at 40 bytes each, or 100 s at 40,000 packets per second.
/// Exceeding it invalidates the verdict.
pub const EVENTS_MAX: usize = 4_000_000;

/// Socket receive buffer: enough for 100 ms at full speed while the thread is not scheduled.
const RECEIVE_BUFFER_BYTES: usize = 64 << 20;

/// Receive timeout, after which the thread checks its stop flag.
const RECEIVE_WAIT: Duration = Duration::from_millis(20);

/// How long to wait for the end marker. On a busy machine, the observer can be seconds behind.
const MARKER_WAIT: Duration = Duration::from_secs(60);

/// Interval for resending the marker, which a full buffer may drop.
const MARKER_INTERVAL: Duration = Duration::from_millis(20);

/// The frame that marks the end of an observation. It uses IEEE 802 local experimental ethertype 1.
const MARKER: [u8; 20] = [
    2, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0x88, 0xb5, b'm', b'a', b'r', b'k', b'e', b'r',
];

/// A running capture. Dropping it discards the events.
pub struct Observer {
    shared: Arc<Shared>,
    /// The switch's end of the observer's link, used to send end markers.
    marker: RawPort,
    worker: Worker,
}

#[derive(Default)]
struct Shared {
    marker_seen: AtomicBool,
    recording: Mutex<Recording>,
}

#[derive(Default)]
struct Recording {
    events: Vec<Event>,
    overflow: u64,
    missed: u64,
    /// The number of events before the kernel first dropped a frame.
    gapless: usize,
}

/// The result of a capture.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// Every frame that concerned a VIP, in order of arrival.
    pub events: Vec<Event>,
    /// Number of events discarded beyond [`EVENTS_MAX`].
    pub overflow: u64,
    /// Frames the kernel dropped because the observer was too slow.
    pub missed: u64,
    /// Whether the end marker arrived, which means that the capture has caught up.
    pub complete: bool,
}

impl Observation {
    /// Runs the single-owner checker on this observation.
    pub fn verdict(&self) -> Verdict {
        let summary = history::Observation {
            frames: self.events.len() as u64,
            overflow: self.overflow,
            missed: self.missed,
            complete: self.complete,
        };
        let facts = facts(detect(&self.events), 0, &BTreeMap::new()).into_iter();
        let facts = facts.chain([(realtime_ns(), Op::Observation(summary))]);
        let events = facts.map(|(t_ns, op)| history::Event {
            t_ns,
            process: HARNESS,
            kind: history::Kind::Info,
            op,
        });
        check_single_owner(&events.collect::<Vec<_>>())
    }

    /// Panics unless the observation is complete and shows no split brain.
    #[track_caller]
    pub fn assert_single_owner(&self) {
        let verdict = self.verdict();
        let periods = active_periods(&self.events);
        assert_eq!(verdict.outcome, Outcome::Holds, "{verdict}\n{periods:#?}");
    }
}

impl Observer {
    /// Starts capturing for all VIPs of `lab` and the NAT gateway. Frames that ATMs send after this
    /// returns are recorded.
    pub fn start(lab: &Lab) -> Result<Self, LabError> {
        let record = lab.record();
        let atms = || record.hosts.iter().filter(|host| host.atm);
        let as_ipv4 = |vip: &IpAddr| match *vip {
            IpAddr::V4(vip) => Some(vip),
            IpAddr::V6(vip) => twin_of(vip),
        };
        let vips = record.virtual_addresses.iter().filter_map(as_ipv4);
        let scope = Scope {
            vips: vips.chain(record.gateway).collect(),
            floating: record.floating.iter().filter_map(as_ipv4).collect(),
            atms: atms().map(|host| host.mac).collect(),
            addresses: atms()
                .flat_map(|host| host.place.others.iter().map(|(_, address)| *address))
                .chain(atms().map(|host| host.address))
                .collect(),
        };
        let namespace = record.host("client")?.namespace.clone();
        let marker = RawPort::open(&record.switch(), "p-obs")?;
        let shared = Arc::new(Shared::default());
        let recorder = Arc::clone(&shared);
        let socket = in_namespace(&namespace, open)?.map_err(LabError::io(format!(
            "observe {OBSERVER_INTERFACE} in {namespace}"
        )))?;
        let record = move |stop: &AtomicBool| record_all(&socket, &scope, &recorder, stop);
        let worker = Worker::start("observer", record).map_err(LabError::io("start a thread"))?;
        Ok(Self {
            shared,
            marker,
            worker,
        })
    }

    /// Number of events so far.
    pub fn count(&self) -> usize {
        lock(&self.shared.recording).events.len()
    }

    /// Returns the events from index `first` on.
    pub fn events_from(&self, first: usize) -> Vec<Event> {
        lock(&self.shared.recording)
            .events
            .get(first..)
            .unwrap_or_default()
            .to_vec()
    }

    /// Removes and returns the events so far, which keeps a long capture small.
    pub fn take(&self) -> Vec<Event> {
        std::mem::take(&mut lock(&self.shared.recording).events)
    }

    /// Ends the capture at once, and returns the events before its first gap. An announcement may
    /// be missing from the later ones.
    pub(crate) fn take_until_first_loss(self) -> Vec<Event> {
        let mut events = self.take();
        events.truncate(lock(&self.shared.recording).gapless);
        events
    }

    /// Ends the observation once everything sent before this call has arrived.
    pub fn stop(self) -> Observation {
        let give_up = Instant::now() + MARKER_WAIT;
        while !self.shared.marker_seen.load(Ordering::Acquire) && Instant::now() < give_up {
            // A failed send is retried like a lost marker.
            let _ = self.marker.send(&MARKER);
            thread::sleep(MARKER_INTERVAL);
        }
        drop(self.worker);
        let recording = std::mem::take(&mut *lock(&self.shared.recording));
        Observation {
            events: recording.events,
            overflow: recording.overflow,
            missed: recording.missed,
            complete: self.shared.marker_seen.load(Ordering::Acquire),
        }
    }
}

/// Opens a socket that timestamps frames and counts drops.
fn open() -> io::Result<OwnedFd> {
    let socket = listen(OBSERVER_INTERFACE)?;
    setsockopt(&socket, sockopt::ReceiveTimestampns, &true)?;
    setsockopt(&socket, sockopt::RxqOvfl, &1)?;
    let wait = i64::try_from(RECEIVE_WAIT.as_micros()).unwrap_or(i64::MAX);
    setsockopt(
        &socket,
        sockopt::ReceiveTimeout,
        &TimeVal::microseconds(wait),
    )?;
    // Exceeding the system limit needs CAP_NET_ADMIN, which a user namespace lacks.
    if setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES).is_err() {
        setsockopt(&socket, sockopt::RcvBuf, &RECEIVE_BUFFER_BYTES)?;
    }
    Ok(socket)
}

fn record_all(socket: &OwnedFd, scope: &Scope, shared: &Shared, stop: &AtomicBool) {
    let mut buffer = [0_u8; SNAP_BYTES];
    let mut control = cmsg_space!(TimeSpec, u32);
    while !stop.load(Ordering::Relaxed) {
        let mut slices = [IoSliceMut::new(&mut buffer)];
        let received = recvmsg::<()>(
            socket.as_raw_fd(),
            &mut slices,
            Some(&mut control),
            MsgFlags::empty(),
        );
        let (length, at, missed) = match received {
            Ok(message) => {
                let (mut at, mut missed) = (None, 0);
                for note in message.cmsgs().into_iter().flatten() {
                    if let ControlMessageOwned::ScmTimestampns(time) = note {
                        at = nanoseconds(time);
                    } else if let ControlMessageOwned::RxqOvfl(count) = note {
                        missed = count;
                    }
                }
                (message.bytes, at, missed)
            }
            Err(Errno::EAGAIN | Errno::EINTR) => continue,
            // The lab is gone. The missing end marker makes the observation invalid.
            Err(_) => return,
        };
        let frame = buffer.get(..length).unwrap_or(&buffer);
        let mut recording = lock(&shared.recording);
        recording.missed = recording.missed.max(u64::from(missed));
        if frame == MARKER {
            shared.marker_seen.store(true, Ordering::Release);
            continue;
        }
        let Some(event) = at.and_then(|at| classify(frame, at, scope)) else {
            continue;
        };
        if recording.events.len() < EVENTS_MAX {
            recording.events.push(event);
            recording.gapless += usize::from(recording.missed == 0);
        } else {
            recording.overflow += 1;
        }
    }
}

fn nanoseconds(time: TimeSpec) -> Option<u64> {
    u64::try_from(time.num_nanoseconds()).ok()
}
