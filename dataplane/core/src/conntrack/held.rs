//! A pool of reusable buffers for packets that wait for their connection's sync record. Each
//! connection's packets stay in arrival order.

use std::num::NonZeroU32;

use model::ids::VirtualServiceId;

use super::shares::{self, ByService};
use crate::DropReason;
use crate::frame::FrameInfo;

/// The limits for one connection. Senders of syslog or NetFlow write a whole burst before the
/// commit, and repeat nothing. A server's default socket buffer takes far less at once.
const PACKETS_MAX: usize = 4096;
const BYTES_MAX: usize = 4 << 20;
/// The pool's byte budget per slot, which is more than a full-sized packet.
const BYTES_EACH: usize = 2048;

/// A slot's index plus one, so that `Option<SlotId>` takes no extra space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlotId(NonZeroU32);

impl SlotId {
    fn new(slot: u32) -> Option<Self> {
        NonZeroU32::new(slot.checked_add(1)?).map(Self)
    }

    const fn slot(self) -> usize {
        self.0.get() as usize - 1
    }
}

/// The pool of held packets, limited to `max` packets and `max` × [`BYTES_EACH`] bytes.
#[derive(Debug)]
pub(crate) struct HeldPackets {
    slots: Vec<Slot>,
    free: Vec<SlotId>,
    max: usize,
    bytes: usize,
    /// The packets and bytes of each service.
    by_service: ByService<[usize; 2]>,
    /// The number of services that share the pool.
    pub(super) services: usize,
}

#[derive(Debug, Default)]
struct Slot {
    /// The id of the connection, or `None` if the slot is free.
    owner: Option<u32>,
    packet: Vec<u8>,
    frame: FrameInfo,
    next: Option<SlotId>,
    /// In the first slot of a list: its last slot, and its packets and bytes.
    list: (Option<SlotId>, usize, usize),
}

impl HeldPackets {
    /// Creates an empty pool. Buffers are allocated on first use.
    pub(crate) fn new(max: usize) -> Self {
        Self {
            slots: Vec::new(),
            free: Vec::new(),
            max: max.min(u32::MAX as usize - 1),
            bytes: 0,
            by_service: ByService::default(),
            services: 1,
        }
    }

    /// Checks that the pool has capacity for another packet of `service`.
    pub(crate) fn admit(&self, service: VirtualServiceId) -> Result<(), DropReason> {
        let [packets, bytes] = self.by_service.get(service);
        if self.len() >= shares::limit(self.max, packets, self.services)
            || self.bytes >= shares::limit(self.max * BYTES_EACH, bytes, self.services)
        {
            return Err(DropReason::PendingFull);
        }
        Ok(())
    }

    pub(crate) const fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Appends a copy of `packet` to the list that starts at `first`, and returns the list's head.
    pub(crate) fn put(
        &mut self,
        (owner, service): (u32, VirtualServiceId),
        first: Option<SlotId>,
        packet: &[u8],
        frame: &FrameInfo,
    ) -> Result<SlotId, DropReason> {
        self.admit(service)?;
        let (last, packets, bytes) = first.map_or((None, 0, 0), |it| self.slots[it.slot()].list);
        let bytes = bytes + packet.len();
        if packets >= PACKETS_MAX || (packets > 0 && bytes > BYTES_MAX) {
            return Err(DropReason::AlreadyHeld);
        }
        let new = match self.free.pop() {
            Some(free) => free,
            None => {
                self.slots.push(Slot::default());
                let at = u32::try_from(self.slots.len() - 1)
                    .ok()
                    .and_then(SlotId::new);
                at.ok_or(DropReason::PendingFull)?
            }
        };
        let slot = &mut self.slots[new.slot()];
        (slot.owner, slot.frame, slot.next) = (Some(owner), *frame, None);
        slot.packet.clear();
        slot.packet.extend_from_slice(packet);
        self.bytes += packet.len();
        if let Some(last) = last {
            self.slots[last.slot()].next = Some(new);
        }
        let own = self.by_service.get_mut(service);
        *own = [own[0] + 1, own[1] + packet.len()];
        let first = first.unwrap_or(new);
        self.slots[first.slot()].list = (Some(new), packets + 1, bytes);
        Ok(first)
    }

    /// Moves the packet in slot `at` into `packet`. Returns its frame's metadata and the next slot
    /// in the list.
    pub(crate) fn take(
        &mut self,
        (at, service): (SlotId, VirtualServiceId),
        packet: &mut Vec<u8>,
    ) -> (FrameInfo, Option<SlotId>) {
        let slot = &mut self.slots[at.slot()];
        std::mem::swap(packet, &mut slot.packet);
        if slot.packet.capacity() > BYTES_EACH {
            slot.packet = Vec::new();
        }
        slot.owner = None;
        self.free.push(at);
        self.bytes -= packet.len();
        let own = self.by_service.get_mut(service);
        *own = [own[0] - 1, own[1] - packet.len()];
        let (frame, next, (last, packets, bytes)) = (slot.frame, slot.next, slot.list);
        if let Some(next) = next {
            self.slots[next.slot()].list = (last, packets - 1, bytes - packet.len());
        }
        (frame, next)
    }

    /// Finds the first used slot at or after index `from`. Returns the ID of its connection and the
    /// index at which to continue the search.
    pub(crate) fn owner_from(&self, from: usize) -> Option<(u32, usize)> {
        let rest = self.slots.get(from..)?;
        rest.iter()
            .enumerate()
            .find_map(|(step, slot)| Some((slot.owner?, from + step + 1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVICE: VirtualServiceId = VirtualServiceId(3);

    fn all(held: &mut HeldPackets, first: Option<SlotId>) -> Vec<Vec<u8>> {
        let (mut at, mut packets) = (first, Vec::new());
        while let Some(place) = at {
            let mut packet = Vec::new();
            (_, at) = held.take((place, SERVICE), &mut packet);
            packets.push(packet);
        }
        packets
    }

    #[test]
    fn each_connection_gets_its_packets_back_in_order() {
        let mut held = HeldPackets::new(100);
        let mut first = [None; 2];
        for number in 0..8_u8 {
            let owner = usize::from(number % 2);
            let put = held.put(
                (number.into(), SERVICE),
                first[owner],
                &[number],
                &FrameInfo::default(),
            );
            first[owner] = Some(put.unwrap());
        }
        assert_eq!(all(&mut held, first[1]), [[1], [3], [5], [7]]);
        assert_eq!(held.len(), 4);
        assert_eq!(all(&mut held, first[0]), [[0], [2], [4], [6]]);
        assert_eq!((held.len(), held.bytes), (0, 0));
    }

    #[test]
    fn one_connection_and_all_of_them_are_bounded() {
        let mut held = HeldPackets::new(5000);
        let put = |held: &mut HeldPackets, first, len| {
            held.put((1, SERVICE), first, &vec![0; len], &FrameInfo::default())
        };
        let many = put(&mut held, None, 1).ok();
        for _ in 1..PACKETS_MAX {
            assert_eq!(put(&mut held, many, 1).ok(), many);
        }
        assert_eq!(put(&mut held, many, 1), Err(DropReason::AlreadyHeld));
        let big = put(&mut held, None, BYTES_MAX).ok();
        assert_eq!(put(&mut held, big, 1), Err(DropReason::AlreadyHeld));
        assert!(put(&mut held, None, 5000 * BYTES_EACH - BYTES_MAX).is_ok());
        assert_eq!(put(&mut held, None, 1), Err(DropReason::PendingFull));
        all(&mut held, big);
        assert!(put(&mut held, None, 1).is_ok());
    }
}
