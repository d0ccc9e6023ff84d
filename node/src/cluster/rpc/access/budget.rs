//! Limits the memory used by each caller's open calls.
//!
//! tonic limits the size of a message, but not the number of messages in flight. It allocates the
//! length given in a message's prefix and then waits indefinitely for the data. Each caller has a
//! separate budget, so one caller cannot starve another.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use futures_util::StreamExt;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body;
use trust::Role;

use crate::cluster::rpc::channels::{MESSAGE_MAX, NODE_MESSAGE_MAX};

/// The base cost of a call in bytes, covering its task, buffers, headers and small messages.
const CALL_BYTES: u32 = 64 * 1024;

/// Each message starts with a flag byte and a 32-bit length (gRPC over HTTP/2, "Requests").
const PREFIX_BYTES: usize = 5;

/// The caller's budget, the cost of one call and its message size limit, all in bytes.
#[derive(Clone, Copy)]
pub(super) struct CallLimits {
    budget: usize,
    call: u32,
    pub(super) message_max: usize,
}

/// The calls whose requests hold a whole configuration.
const LARGE_REQUESTS: [&str; 3] = ["/ApplyConfig", "/PreviewConfig", "/ChangePart"];

impl CallLimits {
    /// Returns the limits for a call that requires `role`. `None` stands for an unauthorized
    /// caller.
    pub(super) fn for_call(path: &str, role: Option<Role>) -> Self {
        let (budget, message_max) = match role {
            // A leader may open a new stream while its previous one is still open.
            Some(Role::Peer) => (3 * MESSAGE_MAX, MESSAGE_MAX),
            // A server agent needs one call, and a joining ATM needs a few.
            Some(Role::Server) | None => (1 << 20, NODE_MESSAGE_MAX),
            Some(_) if LARGE_REQUESTS.iter().any(|it| path.ends_with(it)) => (16 << 20, 4 << 20),
            // An `AdmitHost` request may list up to 256 addresses.
            Some(_) if path.ends_with("/AdmitHost") => (16 << 20, 16 << 10),
            // Keep requests small, because error messages quote the invalid input.
            Some(_) => (16 << 20, 4 << 10),
        };
        Self {
            budget,
            call: CALL_BYTES,
            message_max,
        }
    }

    /// Raises the cost of expensive calls, so that one certificate can run 2 traces or previews,
    /// 3 table listings or 15 event listings at a time.
    pub(super) fn with_surcharge(self, path: &str) -> Self {
        let more = match path.rsplit('/').next() {
            Some("Trace" | "PreviewConfig") => 6 << 20,
            Some(
                "ListConnections" | "ListStickyClients" | "ListTopClients" | "ChangeOwnServer",
            ) => 4 << 20,
            Some("FollowConnections" | "ListEvents" | "GetTraffic" | "GetReport" | "GetPart") => {
                1 << 20
            }
            _ => 0,
        };
        Self {
            call: self.call + more,
            ..self
        }
    }
}

/// The budgets of all callers with open calls, keyed by caller and budget size.
#[derive(Default)]
pub(crate) struct Budgets(Mutex<BTreeMap<(String, usize), Weak<Semaphore>>>);

impl Budgets {
    /// Charges `who` for a new call. Fails with `RESOURCE_EXHAUSTED` if the budget is used up.
    pub(super) fn charge(&self, who: String, limits: CallLimits) -> Result<Charge, Status> {
        let who = (who, limits.budget);
        let mut all = self.0.lock();
        let left = all.get(&who).and_then(Weak::upgrade).unwrap_or_else(|| {
            all.retain(|_, left| left.strong_count() > 0);
            let left = Arc::new(Semaphore::new(limits.budget));
            all.insert(who, Arc::downgrade(&left));
            left
        });
        Ok(Charge(take(&left, limits.call)?, limits))
    }
}

/// The part of a caller's budget that one call holds. It is returned on drop.
pub(super) struct Charge(OwnedSemaphorePermit, CallLimits);

impl Charge {
    /// Wraps a request body so that it fails on a message that exceeds the size limit or the
    /// budget.
    pub(super) fn meter(&self, request: Body) -> Body {
        let mut meter = Meter::new(self);
        let frames = BodyStream::new(request).map(move |frame| {
            let frame = frame?;
            frame.data_ref().map_or(Ok(()), |data| meter.read(data))?;
            Ok::<_, Status>(frame)
        });
        Body::new(StreamBody::new(frames))
    }

    /// Wraps a response body so that the charge is held until the response has been sent.
    pub(super) fn keep_with(self, response: Body) -> Body {
        Body::new(response.map_frame(move |frame| {
            let _charged = &self;
            frame
        }))
    }
}

/// A request body that charges the caller's budget for its longest message, because tonic's buffer
/// never shrinks.
struct Meter {
    budget: Arc<Semaphore>,
    message_max: usize,
    longest: u32,
    charged: Option<OwnedSemaphorePermit>,
    /// The bytes of the next message's length prefix received so far.
    prefix: Vec<u8>,
    /// The number of bytes of the current message that have yet to arrive.
    missing: usize,
}

impl Meter {
    fn new(charge: &Charge) -> Self {
        Self {
            budget: Arc::clone(charge.0.semaphore()),
            message_max: charge.1.message_max,
            longest: CALL_BYTES,
            charged: None,
            prefix: Vec::with_capacity(PREFIX_BYTES),
            missing: 0,
        }
    }

    fn read(&mut self, mut data: &[u8]) -> Result<(), Status> {
        while let Some([byte, rest @ ..]) = data.get(self.missing..) {
            (self.missing, data) = (0, rest);
            self.prefix.push(*byte);
            if let [_flag, a, b, c, d] = self.prefix[..] {
                let length = u32::from_be_bytes([a, b, c, d]);
                self.prefix.clear();
                self.missing = length as usize;
                if self.missing > self.message_max {
                    super::count_refusal();
                    let why = format!(
                        "this call accepts at most {} bytes, but got {length}",
                        self.message_max
                    );
                    return Err(Status::out_of_range(why));
                }
                if length > self.longest {
                    drop(self.charged.take());
                    self.charged = Some(take(&self.budget, length)?);
                    self.longest = length;
                }
            }
        }
        self.missing -= data.len();
        Ok(())
    }
}

fn take(budget: &Arc<Semaphore>, bytes: u32) -> Result<OwnedSemaphorePermit, Status> {
    let taken = Arc::clone(budget).try_acquire_many_owned(bytes);
    taken.map_err(|_full| {
        super::count_refusal();
        Status::resource_exhausted("this caller has too many open calls, or too large ones")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: CallLimits = CallLimits {
        budget: 4 * CALL_BYTES as usize,
        call: CALL_BYTES,
        message_max: MESSAGE_MAX,
    };

    #[test]
    fn of_what_people_send_only_a_configuration_is_long() {
        for (path, is_taken) in [("/ApplyConfig", true), ("/Trace", false)] {
            let limits = CallLimits::for_call(path, Some(Role::Admin));
            let charge = Budgets::default().charge(String::new(), limits).unwrap();
            assert_eq!(Meter::new(&charge).read(&[0, 0, 1, 0, 0]).is_ok(), is_taken);
        }
    }

    #[test]
    fn a_caller_uses_up_its_own_budget_and_gets_it_back() {
        let budgets = Budgets::default();
        let call = |who: &str| budgets.charge(who.to_owned(), BUDGET);
        let mut open: Vec<_> = (0..9).flat_map(|_| call("eve")).collect();
        assert_eq!(open.len(), 4);
        assert!(call("ada").is_ok());
        open.pop();
        assert!(call("eve").is_ok());
    }

    #[test]
    fn the_longest_message_counts_however_the_request_is_cut() {
        let prefix = |length: u32| [&[0][..], &length.to_be_bytes()].concat();
        let message = |length| [prefix(length), vec![0xff; length as usize]].concat();
        let request = [0, 2 * CALL_BYTES, 7, 3 * CALL_BYTES, 0]
            .map(message)
            .concat();
        for size in [1, 3, 5, 4096, request.len()] {
            let charge = Budgets::default().charge(String::new(), BUDGET).unwrap();
            let mut meter = Meter::new(&charge);
            assert!(request.chunks(size).all(|data| meter.read(data).is_ok()));
            assert_eq!(meter.budget.available_permits(), 0);
            assert!(meter.read(&prefix(3 * CALL_BYTES + 1)).is_err());
        }
    }
}
