//! Streams the engine's decisions to `atmctl trace`. Each trace has a filter and a bounded queue.
//!
//! Invariant: the engine never waits for a reader. If a queue is full, the decision is dropped and
//! counted, and the reader is told how many are missing at that point. When no trace is running,
//! the overhead is one branch per frame.

mod filter;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dataplane_core::{FlowLabels, Verdict};
use dataplane_wire::summary::{self, Summary};
use model::Instant;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

pub use self::filter::TraceFilter;
use crate::wake::{self, Waker};

/// The maximum number of concurrent traces. Each trace adds a filter check for every frame.
pub const TRACES_MAX: usize = 4;

/// The length of a trace's queue: 160 KiB, or 100 ms at 10,000 frames a second.
const DECISIONS_MAX: usize = 1024;

/// The bytes kept of each frame. This covers Ethernet, VLAN, IPv4 with options and TCP, or IPv6
/// with 50 bytes of extension headers.
const HEAD_BYTES: usize = 128;

/// An error from starting a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TraceError {
    /// [`TRACES_MAX`] traces are already running.
    #[error("this ATM already has {TRACES_MAX} traces: end one of them")]
    TooMany,
    /// The engine has stopped. [`Handle::closed`](crate::Handle::closed) returns the reason.
    #[error("the packet engine has ended")]
    Gone,
}

/// An item read from a [`Trace`].
#[derive(Clone, Debug)]
pub enum Traced {
    Decision(Box<Decision>),
    /// This many decisions were lost at this point, because the reader was too slow.
    Missed(u64),
}

/// The core's decision on one frame.
#[derive(Clone, Debug)]
pub struct Decision {
    /// The time at which the engine started the frame's batch, on `CLOCK_BOOTTIME`.
    pub at: Instant,
    /// The core's immediate verdict. For [`Verdict::Held`], the final outcome is not traced.
    pub verdict: Verdict,
    /// The frame's service and server, if known.
    pub labels: FlowLabels,
    head: FramePrefix,
    /// The number of decisions that were lost right before this one.
    missed: u64,
}

/// The first bytes of a frame.
#[derive(Clone, Copy, Debug)]
struct FramePrefix {
    bytes: [u8; HEAD_BYTES],
    /// The length of the whole frame.
    length: usize,
}

/// A copy of a frame's headers, taken before the core rewrites them.
#[derive(Debug)]
pub(crate) struct FrameSample {
    head: FramePrefix,
    ends: Option<(std::net::IpAddr, std::net::IpAddr)>,
}

/// The engine's side of all running traces.
#[derive(Debug, Default)]
pub(crate) struct Traces(Vec<TraceSender>);

/// The engine's side of one trace.
#[derive(Debug)]
pub(crate) struct TraceSender {
    filter: TraceFilter,
    decisions: mpsc::Sender<Decision>,
    missed: Arc<AtomicU64>,
}

/// The reader's side of one trace. Dropping it ends the trace.
#[derive(Debug)]
pub struct Trace {
    decisions: mpsc::Receiver<Decision>,
    /// The number of lost decisions that have not been reported yet.
    missed: Arc<AtomicU64>,
    /// The next decision, held back until the preceding lost decisions have been reported.
    next: Option<Decision>,
    waker: Arc<Waker>,
}

/// Creates the engine's side and the reader's side of a trace. `waker` is the eventfd that wakes
/// the engine.
pub(crate) fn new(filter: TraceFilter, waker: Arc<Waker>) -> (TraceSender, Trace) {
    let (sender, receiver) = mpsc::channel(DECISIONS_MAX);
    let missed = Arc::new(AtomicU64::new(0));
    let new = TraceSender {
        filter,
        decisions: sender,
        missed: Arc::clone(&missed),
    };
    let trace = Trace {
        decisions: receiver,
        missed,
        next: None,
        waker,
    };
    (new, trace)
}

impl Traces {
    pub(crate) fn begin(&mut self, trace: TraceSender) -> Result<(), TraceError> {
        self.drop_ended();
        if self.0.len() >= TRACES_MAX {
            return Err(TraceError::TooMany);
        }
        self.0.push(trace);
        Ok(())
    }

    /// Removes the traces whose reader is gone.
    pub(crate) fn drop_ended(&mut self) {
        if !self.0.is_empty() {
            self.0.retain(|trace| !trace.decisions.is_closed());
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Copies a frame's headers, or returns `None` if no trace is running.
    pub(crate) fn sample(&self, frame: &[u8]) -> Option<FrameSample> {
        if self.0.is_empty() {
            return None;
        }
        Some(FrameSample {
            head: FramePrefix::new(frame),
            ends: summary::ends(frame),
        })
    }

    /// Passes a decision to every trace whose filter matches the frame.
    pub(crate) fn record(
        &self,
        frame: &FrameSample,
        at: Instant,
        verdict: Verdict,
        labels: FlowLabels,
    ) {
        for trace in &self.0 {
            if trace.filter.passes(frame.ends, labels) {
                trace.record(frame, at, verdict, labels);
            }
        }
    }
}

impl TraceSender {
    fn record(&self, frame: &FrameSample, at: Instant, verdict: Verdict, labels: FlowLabels) {
        match self.decisions.try_reserve() {
            Ok(room) => room.send(Decision {
                at,
                verdict,
                labels,
                head: frame.head,
                missed: self.missed.swap(0, Ordering::Relaxed),
            }),
            Err(TrySendError::Full(())) => {
                self.missed.fetch_add(1, Ordering::Relaxed);
            }
            // The reader is gone, so the engine will remove this trace in the next batch.
            Err(TrySendError::Closed(())) => {}
        }
    }
}

impl Trace {
    /// Returns the next decision or a count of lost decisions, or `None` once the engine has
    /// stopped. This method is cancel-safe.
    pub async fn next(&mut self) -> Option<Traced> {
        if let Some(decision) = self.next.take() {
            return Some(Traced::Decision(Box::new(decision)));
        }
        // If the queue is empty, any lost decisions came after everything that was read.
        if self.decisions.is_empty() {
            let missed = self.missed.swap(0, Ordering::Relaxed);
            if missed > 0 {
                return Some(Traced::Missed(missed));
            }
        }
        let decision = self.decisions.recv().await?;
        Some(match decision.missed {
            0 => Traced::Decision(Box::new(decision)),
            missed => {
                self.next = Some(decision);
                Traced::Missed(missed)
            }
        })
    }
}

impl Drop for Trace {
    /// Wakes an idle engine, so that it removes the trace.
    fn drop(&mut self) {
        self.decisions.close();
        wake::notify(&self.waker);
    }
}

impl Decision {
    /// Describes the frame as it was received.
    pub fn summary(&self) -> Summary {
        Summary::from_frame(self.head.kept())
    }

    /// Returns the frame's length in bytes, including its Ethernet header.
    pub const fn length(&self) -> usize {
        self.head.length
    }
}

impl FramePrefix {
    fn new(frame: &[u8]) -> Self {
        let mut bytes = [0; HEAD_BYTES];
        let kept = frame.len().min(HEAD_BYTES);
        bytes[..kept].copy_from_slice(&frame[..kept]);
        Self {
            bytes,
            length: frame.len(),
        }
    }

    fn kept(&self) -> &[u8] {
        &self.bytes[..self.length.min(HEAD_BYTES)]
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    const VIP: [u8; 4] = [10, 0, 0, 100];

    fn filter() -> TraceFilter {
        TraceFilter {
            vip: VIP.into(),
            client: None,
            services: Vec::new(),
            only_services: false,
        }
    }

    /// Builds an IPv4 packet from 192.0.2.`last` to the VIP.
    fn frame(last: u8) -> Vec<u8> {
        let mut frame = vec![0; 54];
        frame[12..14].copy_from_slice(&[8, 0]);
        frame[14] = 0x45;
        frame[23] = 6;
        frame[26..30].copy_from_slice(&[192, 0, 2, last]);
        frame[30..34].copy_from_slice(&VIP);
        frame
    }

    fn traces(filter: TraceFilter) -> (Traces, Trace) {
        let mut traces = Traces::default();
        let (new, trace) = new(filter, wake::waker().unwrap());
        traces.begin(new).unwrap();
        (traces, trace)
    }

    fn pass(traces: &Traces, frame: &[u8]) {
        let sample = traces.sample(frame).unwrap();
        traces.record(
            &sample,
            Instant::BOOT,
            Verdict::Transmit,
            FlowLabels::default(),
        );
    }

    fn read(trace: &mut Trace) -> Option<Traced> {
        use std::task::{Context, Poll, Waker};
        let next = std::pin::pin!(trace.next());
        match next.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(traced) => traced,
            Poll::Pending => None,
        }
    }

    fn source(traced: Option<Traced>) -> Option<IpAddr> {
        match traced {
            Some(Traced::Decision(decision)) => decision.summary().source,
            Some(Traced::Missed(_)) | None => None,
        }
    }

    #[test]
    fn nothing_is_copied_without_a_trace() {
        assert!(Traces::default().sample(&frame(1)).is_none());
    }

    #[test]
    fn a_frame_is_traced_as_received_with_its_full_length() {
        let (traces, mut trace) = traces(filter());
        let mut long = frame(7);
        long.resize(9000, 1);
        let sample = traces.sample(&long).unwrap();
        long.fill(0);
        let service = FlowLabels {
            service: Some(model::ids::VirtualServiceId(3)),
            server: None,
        };
        traces.record(&sample, Instant::BOOT, Verdict::Held, service);
        let Some(Traced::Decision(decision)) = read(&mut trace) else {
            panic!("nothing told");
        };
        assert_eq!(decision.summary().source, Some([192, 0, 2, 7].into()));
        assert_eq!(decision.length(), 9000);
        assert_eq!(
            (decision.verdict, decision.labels),
            (Verdict::Held, service)
        );
        assert!(read(&mut trace).is_none());
    }

    #[test]
    fn what_a_slow_reader_loses_is_counted_at_its_place() {
        let (traces, mut trace) = traces(filter());
        for _ in 0..DECISIONS_MAX + 5 {
            pass(&traces, &frame(1));
        }
        assert!(source(read(&mut trace)).is_some());
        // The queue now has capacity for one decision.
        pass(&traces, &frame(2));
        pass(&traces, &frame(3));
        for _ in 1..DECISIONS_MAX {
            assert_eq!(source(read(&mut trace)), Some([192, 0, 2, 1].into()));
        }
        assert!(matches!(read(&mut trace), Some(Traced::Missed(5))));
        assert_eq!(source(read(&mut trace)), Some([192, 0, 2, 2].into()));
        // Decisions lost at the end of the trace are also reported.
        assert!(matches!(read(&mut trace), Some(Traced::Missed(1))));
        assert!(read(&mut trace).is_none());
        pass(&traces, &frame(4));
        assert_eq!(source(read(&mut trace)), Some([192, 0, 2, 4].into()));
    }

    #[test]
    fn the_number_of_traces_is_bounded_and_a_dropped_one_makes_room() {
        let waker = wake::waker().unwrap();
        let mut traces = Traces::default();
        let mut readers = Vec::new();
        for _ in 0..TRACES_MAX {
            let (trace, reader) = new(filter(), Arc::clone(&waker));
            traces.begin(trace).unwrap();
            readers.push(reader);
        }
        let (trace, _reader) = new(filter(), Arc::clone(&waker));
        assert_eq!(traces.begin(trace), Err(TraceError::TooMany));
        readers.pop();
        let (trace, _reader) = new(filter(), waker);
        traces.begin(trace).unwrap();
        readers.clear();
        traces.drop_ended();
        assert_eq!(traces.0.len(), 1);
    }
}
