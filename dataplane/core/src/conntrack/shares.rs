//! Keeps one service from using up what all services share (ADR-0016).

pub(super) use model::connections::shares::{RESERVE, limit};
use model::ids::VirtualServiceId;
use model::planted::{self, Bug};

/// Two full log entries.
const HANDSHAKES_MAX: usize = 4096;
/// Allows 25,000 connections a second if a commit takes 10 ms.
const PENDING_MIN: usize = 256;

/// Returns how many connections of one of `services` may wait for the log, if it has `half_open`
/// ones. Forged SYNs stay half-open, so few of them are ever ahead of another service's record.
pub(super) fn pending_limit(half_open: usize, services: usize) -> usize {
    match services <= 1 || planted::is(Bug::FloodFillsLog) {
        true => usize::MAX,
        false => HANDSHAKES_MAX.saturating_sub(half_open).max(PENDING_MIN),
    }
}

/// A value for each service. IDs are small, so it is indexed by them.
#[derive(Debug, Default)]
pub(super) struct ByService<T>(Vec<T>);

impl<T: Copy + Default> ByService<T> {
    #[inline]
    pub(super) fn get(&self, service: VirtualServiceId) -> T {
        self.0
            .get(usize::from(service.0))
            .copied()
            .unwrap_or_default()
    }

    #[inline]
    pub(super) fn get_mut(&mut self, service: VirtualServiceId) -> &mut T {
        let at = usize::from(service.0);
        if at >= self.0.len() {
            self.0.resize(at + 1, T::default());
        }
        &mut self.0[at]
    }

    /// Lists the services that may have a value other than the default.
    pub(super) fn services(&self) -> impl ExactSizeIterator<Item = VirtualServiceId> + use<T> {
        (0..=u16::MAX).take(self.0.len()).map(VirtualServiceId)
    }
}
