//! Records the steps of planned work, each with what the clients must get meanwhile.

use std::time::Duration;

use checkers::Checker;

use crate::history::{FaultStart, Lasting, Op, Recorder};
use crate::trial::{Shape, nanoseconds};

/// The [time to notice](Lasting::notice_ns), which also limits how long the clients may stall.
const NOTICE: Duration = Duration::from_secs(2);

pub(super) struct Steps<'a> {
    shape: &'a Shape,
    recorder: Recorder,
    count: u64,
    /// Whether the current step moves an address.
    pub(super) moves: bool,
}

impl<'a> Steps<'a> {
    pub(super) fn new(shape: &'a Shape, recorder: &Recorder) -> Self {
        Self {
            shape,
            recorder: recorder.clone(),
            count: 0,
            moves: false,
        }
    }

    /// Ends the current step, and begins the next.
    pub(super) fn begin(&mut self, name: &str, host: &str, moves: bool) {
        self.end();
        (self.count, self.moves) = (self.count + 1, moves);
        self.recorder.fact(Op::FaultStart(Box::new(FaultStart {
            id: self.count,
            fault: name.to_owned(),
            target: host.to_owned(),
            lasting: Some(demands(self.shape, moves)),
            ..FaultStart::default()
        })));
    }

    pub(super) fn end(&self) {
        if self.count > 0 {
            self.recorder.fact(Op::FaultStop { id: self.count });
        }
    }
}

/// Returns what the clients must get during a step. If it `moves` an address, the connections to a
/// floating address end, and its packets or those on an old route are lost meanwhile.
fn demands(shape: &Shape, moves: bool) -> Lasting {
    let has_floating = shape.config().virtual_hosts.iter().any(|it| it.is_floating);
    let has_one_route = shape.is_routed() && !shape.exclusive_addresses().is_empty();
    let mut enforced = vec![Checker::NewServed, Checker::Bursts];
    enforced.extend((!moves).then_some(Checker::FloatingKept));
    let bound = match moves && (has_floating || has_one_route) {
        true => shape.failure_detection() / 2,
        false => Duration::ZERO,
    };
    Lasting {
        bound_ns: nanoseconds(bound),
        notice_ns: Some(nanoseconds(NOTICE)),
        enforced,
        ..Lasting::default()
    }
}
