//! Keeps one service from using up what all services share (ADR-0016).

use model::ids::VirtualServiceId;
use model::planted::{self, Bug};

/// The last 1/`RESERVE` of a resource is kept for the services that have less than an equal share.
pub(super) const RESERVE: usize = 16;

/// Returns how much of `capacity` may be in use for one of `services`, which has `own`, to get
/// more.
pub(super) fn limit(capacity: usize, own: usize, services: usize) -> usize {
    match services <= 1 || own.saturating_mul(services) < capacity || planted::is(Bug::NoReserve) {
        true => capacity,
        false => capacity - capacity / RESERVE,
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
