//! A timer wheel with a few FIFO queues. Inserting, cancelling and finding a due entry all take
//! O(1). An entry is in the wheel, in one queue, or nowhere.
//!
//! An entry is returned early only if its deadline lies beyond the wheel's span. The caller must
//! then reschedule it for its real deadline. All entries in a queue have the same timeout, so they
//! expire in FIFO order.

use model::Instant;
use model::ids::VirtualServiceId;

use super::Paged;
use super::shares::ByService;

/// The length of one tick. 100 ms is precise enough, because the shortest timeout is 1 s.
const TICK_NANOS: u64 = 100_000_000;
/// The number of slots in the wheel, a multiple of 64. They span 102 s, and an entry with a longer
/// timeout is examined once per revolution.
const SLOTS: usize = 1024;
/// Marks the end of a list.
const NIL: u32 = u32::MAX;

/// The classes of queues, in the order in which their connections are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ExpiryQueue {
    HalfOpen,
    Over,
    Exchange,
    Idle,
    Silent,
    Leaving,
}

impl ExpiryQueue {
    pub(crate) const ALL: [Self; 6] = [
        Self::HalfOpen,
        Self::Over,
        Self::Exchange,
        Self::Idle,
        Self::Silent,
        Self::Leaving,
    ];
}

/// Each service has a queue of each class.
pub(crate) type Queue = (VirtualServiceId, ExpiryQueue);

/// The head, tail and length of a queue.
#[derive(Clone, Copy, Debug)]
struct QueueEnds {
    first: u32,
    last: u32,
    len: usize,
}

impl Default for QueueEnds {
    fn default() -> Self {
        Self {
            first: NIL,
            last: NIL,
            len: 0,
        }
    }
}

/// The timer wheel and the expiry queues. Entry IDs must be small integers, starting at 0.
#[derive(Debug)]
pub(crate) struct Wheel {
    heads: Box<[u32]>,
    queues: ByService<[QueueEnds; ExpiryQueue::ALL.len()]>,
    /// For each class, the number of its entries and the service that has about the most.
    classes: [(usize, VirtualServiceId); ExpiryQueue::ALL.len()],
    /// A bitmap of the non-empty slots.
    occupied: [u64; SLOTS / 64],
    links: Paged<WheelLink>,
    /// The first tick that has not passed. Every scheduled entry is in `current..current + SLOTS`.
    current: u64,
}

#[derive(Clone, Copy, Debug)]
struct WheelLink {
    next: u32,
    previous: u32,
    place: Location,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Location {
    Nowhere,
    Slot(u16),
    Queue(VirtualServiceId, ExpiryQueue),
}

const UNLINKED: WheelLink = WheelLink {
    next: NIL,
    previous: NIL,
    place: Location::Nowhere,
};

impl Wheel {
    pub(crate) fn new() -> Self {
        Self {
            heads: vec![NIL; SLOTS].into(),
            queues: ByService::default(),
            classes: [(0, VirtualServiceId(0)); ExpiryQueue::ALL.len()],
            occupied: [0; SLOTS / 64],
            links: Paged::default(),
            current: 0,
        }
    }

    /// Schedules `id` to expire at `at`, first removing it from any slot or queue.
    pub(crate) fn schedule(&mut self, id: u32, at: Instant) {
        self.cancel(id);
        let tick = at
            .as_nanos()
            .div_ceil(TICK_NANOS)
            .clamp(self.current, self.current + SLOTS as u64 - 1);
        let slot = slot_of(tick);
        let head = std::mem::replace(&mut self.heads[usize::from(slot)], id);
        *self.link(id) = WheelLink {
            next: head,
            previous: NIL,
            place: Location::Slot(slot),
        };
        if let Some(link) = self.links.get_mut(head as usize) {
            link.previous = id;
        }
        self.occupied[usize::from(slot / 64)] |= 1 << (slot % 64);
    }

    /// Moves `id` to the end of a queue.
    pub(crate) fn append(&mut self, id: u32, queue: Queue) {
        self.cancel(id);
        self.insert(id, queue, self.ends(queue).last, NIL);
    }

    /// Moves `id` to the front of a queue.
    pub(crate) fn prepend(&mut self, id: u32, queue: Queue) {
        self.cancel(id);
        self.insert(id, queue, NIL, self.ends(queue).first);
    }

    fn insert(&mut self, id: u32, (service, class): Queue, previous: u32, next: u32) {
        let place = Location::Queue(service, class);
        *self.link(id) = WheelLink {
            next,
            previous,
            place,
        };
        let ends = &mut self.queues.get_mut(service)[class as usize];
        ends.len += 1;
        match self.links.get_mut(previous as usize) {
            Some(link) => link.next = id,
            None => ends.first = id,
        }
        match self.links.get_mut(next as usize) {
            Some(link) => link.previous = id,
            None => ends.last = id,
        }
        let (len, (total, longest)) = (ends.len, self.classes[class as usize]);
        let is_longest = len >= self.ends((longest, class)).len;
        self.classes[class as usize] = (total + 1, if is_longest { service } else { longest });
    }

    fn ends(&self, (service, class): Queue) -> QueueEnds {
        self.queues.get(service)[class as usize]
    }

    pub(super) fn queue_len(&self, queue: Queue) -> usize {
        self.ends(queue).len
    }

    pub(crate) fn first(&self, queue: Queue) -> Option<u32> {
        Some(self.ends(queue).first).filter(|first| *first != NIL)
    }

    /// Returns the number of entries of a class, over all services.
    pub(crate) const fn len(&self, class: ExpiryQueue) -> usize {
        self.classes[class as usize].0
    }

    /// Returns a service whose queue of this class was the longest, and is still above the average.
    pub(crate) fn longest(&mut self, class: ExpiryQueue) -> VirtualServiceId {
        let (total, known) = self.classes[class as usize];
        let len = |service: &VirtualServiceId| self.ends((*service, class)).len;
        if len(&known) * self.queues.services().len() < total {
            self.classes[class as usize].1 =
                self.queues.services().max_by_key(len).unwrap_or(known);
        }
        self.classes[class as usize].1
    }

    /// Lists the entries in the wheel.
    pub(crate) fn scheduled(&self) -> impl Iterator<Item = u32> {
        let some = |id: u32| (id != NIL).then_some(id);
        let next = move |id: &u32| some(self.links[*id as usize].next);
        let slots = self.heads.iter();
        slots.flat_map(move |head| std::iter::successors(some(*head), next))
    }

    pub(crate) fn is_scheduled(&self, id: u32) -> bool {
        self.links
            .get(id as usize)
            .is_some_and(|link| matches!(link.place, Location::Slot(_)))
    }

    pub(crate) fn is_queued(&self, id: u32) -> bool {
        self.links
            .get(id as usize)
            .is_some_and(|link| matches!(link.place, Location::Queue(..)))
    }

    /// Advances the wheel without popping anything. The caller must reschedule every entry.
    pub(crate) fn skip_to(&mut self, now: Instant) {
        self.current = self.current.max(now.as_nanos() / TICK_NANOS);
    }

    fn link(&mut self, id: u32) -> &mut WheelLink {
        let at = id as usize;
        while at >= self.links.len() {
            self.links.push(UNLINKED);
        }
        &mut self.links[at]
    }

    /// Removes `id` from the wheel or its queue, if it is in one.
    pub(crate) fn cancel(&mut self, id: u32) {
        let Some(link) = self.links.get_mut(id as usize) else {
            return;
        };
        let WheelLink {
            next,
            previous,
            place,
        } = std::mem::replace(link, UNLINKED);
        if let Some(link) = self.links.get_mut(next as usize) {
            link.previous = previous;
        }
        if let Some(link) = self.links.get_mut(previous as usize) {
            link.next = next;
        }
        match place {
            Location::Nowhere => {}
            Location::Slot(slot) => {
                let head = &mut self.heads[usize::from(slot)];
                if previous == NIL {
                    *head = next;
                }
                if *head == NIL {
                    self.occupied[usize::from(slot / 64)] &= !(1 << (slot % 64));
                }
            }
            Location::Queue(service, class) => {
                self.classes[class as usize].0 -= 1;
                let ends = &mut self.queues.get_mut(service)[class as usize];
                ends.len -= 1;
                if previous == NIL {
                    ends.first = next;
                }
                if next == NIL {
                    ends.last = previous;
                }
            }
        }
    }

    /// Removes and returns one entry that is due.
    pub(crate) fn pop(&mut self, now: Instant) -> Option<u32> {
        let now = now.as_nanos() / TICK_NANOS;
        // After a pause longer than the wheel's span, every entry is due, so only the last
        // revolution needs to be processed.
        self.current = self.current.max(now.saturating_sub(SLOTS as u64 - 1));
        if self.current > now {
            return None;
        }
        match self.next_tick().filter(|&tick| tick <= now) {
            Some(tick) => {
                self.current = tick;
                let id = self.heads[usize::from(slot_of(tick))];
                self.cancel(id);
                Some(id)
            }
            None => {
                self.current = now + 1;
                None
            }
        }
    }

    /// Returns when the next entry is due.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.next_tick()
            .map(|tick| Instant::from_nanos(tick.saturating_mul(TICK_NANOS)))
    }

    /// Returns the first tick at or after `current` whose slot is not empty.
    fn next_tick(&self) -> Option<u64> {
        let start = usize::from(slot_of(self.current));
        let words = self.occupied.len();
        // Visit the bitmap word that contains `start` twice: its high bits in the first step, and
        // its low bits in the last.
        (0..=words).find_map(|step| {
            let at = (start / 64 + step) % words;
            let earlier = (1_u64 << (start % 64)) - 1;
            let mask = match step {
                0 => !earlier,
                step if step == words => earlier,
                _ => u64::MAX,
            };
            let bits = self.occupied[at] & mask;
            (bits != 0).then(|| {
                let slot = at * 64 + bits.trailing_zeros() as usize;
                self.current + ((slot + SLOTS - start) % SLOTS) as u64
            })
        })
    }
}

fn slot_of(tick: u64) -> u16 {
    #[expect(
        clippy::cast_possible_truncation,
        reason = "the remainder is below SLOTS = 1024"
    )]
    let slot = (tick % SLOTS as u64) as u16;
    slot
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SERVICE: VirtualServiceId = VirtualServiceId(3);

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn an_empty_wheel_waits_for_nothing() {
        let mut wheel = Wheel::new();
        assert_eq!(
            (wheel.next(), wheel.pop(Instant::from_nanos(u64::MAX))),
            (None, None)
        );
    }

    #[test]
    fn after_a_long_pause_everything_comes_out_at_once() {
        let mut wheel = Wheel::new();
        for id in 0..8 {
            wheel.schedule(id, Instant::from_nanos(u64::from(id) * SECOND));
        }
        let late = Instant::from_nanos(100_000 * SECOND);
        let mut out: Vec<u32> = std::iter::from_fn(|| wheel.pop(late)).collect();
        out.sort_unstable();
        assert_eq!(out, (0..8).collect::<Vec<_>>());
        wheel.schedule(3, late + std::time::Duration::from_secs(5));
        assert_eq!(wheel.pop(late), None);
        assert_eq!(wheel.next(), Some(late + std::time::Duration::from_secs(5)));
    }

    proptest! {
        /// Compares the queues and the wheel with one plain list each.
        #[test]
        fn queues_agree_with_lists(steps in proptest::collection::vec((0_usize..9, 0u32..20), 1..200)) {
            let mut wheel = Wheel::new();
            let mut lists = vec![Vec::new(); ExpiryQueue::ALL.len() + 1];
            for (to, id) in steps {
                for list in &mut lists {
                    list.retain(|known| *known != id);
                }
                match ExpiryQueue::ALL.get(to) {
                    Some(queue) => wheel.append(id, (SERVICE, *queue)),
                    None if to == ExpiryQueue::ALL.len() => wheel.schedule(id, Instant::from_nanos(SECOND)),
                    None => wheel.cancel(id),
                }
                if let Some(list) = lists.get_mut(to) {
                    list.push(id);
                }
                for (queue, list) in ExpiryQueue::ALL.into_iter().zip(&lists) {
                    prop_assert_eq!(wheel.first((SERVICE, queue)), list.first().copied());
                    prop_assert_eq!(wheel.len(queue), list.len());
                }
            }
            let due = std::iter::from_fn(|| wheel.pop(Instant::from_nanos(SECOND)));
            prop_assert_eq!(due.count(), lists[ExpiryQueue::ALL.len()].len());
            for (queue, list) in ExpiryQueue::ALL.into_iter().zip(lists) {
                for id in list {
                    prop_assert_eq!(wheel.first((SERVICE, queue)), Some(id));
                    wheel.cancel(id);
                }
            }
            wheel.append(7, (SERVICE, ExpiryQueue::Over));
            wheel.cancel(7);
            prop_assert_eq!(wheel.first((SERVICE, ExpiryQueue::Over)), None);
            prop_assert_eq!(wheel.next(), None);
        }

        /// Compares the wheel with a map of deadlines: no entry pops early, and every due entry
        /// pops.
        #[test]
        fn agrees_with_a_list(steps in proptest::collection::vec((0u8..4, 0u32..20, 0u64..90 * SECOND), 1..200)) {
            let mut wheel = Wheel::new();
            let mut model = std::collections::BTreeMap::new();
            let mut now = 0;
            for (kind, id, nanos) in steps {
                match kind {
                    0 | 1 => {
                        wheel.schedule(id, Instant::from_nanos(now + nanos));
                        model.insert(id, now + nanos);
                    }
                    2 => {
                        wheel.cancel(id);
                        model.remove(&id);
                    }
                    _ => {
                        now += nanos / 4;
                        while let Some(id) = wheel.pop(Instant::from_nanos(now)) {
                            let at = model.remove(&id);
                            prop_assert!(at.is_some_and(|at| at <= now), "{id} was scheduled for {at:?}, now {now}");
                        }
                        prop_assert!(model.values().all(|&at| at + TICK_NANOS > now));
                    }
                }
                prop_assert_eq!(wheel.next().is_some(), !model.is_empty());
                let first = model.values().min().copied();
                prop_assert!(wheel.next().map(Instant::as_nanos) >= first);
            }
        }
    }
}
