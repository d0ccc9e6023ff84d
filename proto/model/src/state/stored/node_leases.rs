//! Converts node leases and address ownership to and from their protobuf form.

use std::net::IpAddr;
use std::time::Duration;

use store::lease_change::Change;

use super::{MalformedRecord, Stored, address, from_forms, nanos, narrow, to_bytes};
use crate::ha::node_leases::{LeaseChange, LeaseTable, NodeLease};
use crate::ha::ownership::{Ownership, PendingMove};
use crate::ids::{Epoch, NodeId};

impl Stored for LeaseTable {
    type Form = store::NodeLeases;

    fn to_form(&self) -> store::NodeLeases {
        let ownerships = self
            .ownerships
            .iter()
            .map(|(at, ownership)| store::Ownership {
                address: to_bytes(*at),
                owner: ownership.owner.map(|lease| lease.0),
                is_ecmp: ownership.is_ecmp,
                epoch: ownership.epoch.0,
                moving: ownership.moving.as_ref().map(Stored::to_form),
            });
        store::NodeLeases {
            open: self.open.values().map(Stored::to_form).collect(),
            ownerships: ownerships.collect(),
            last_epoch: self.last_epoch.0,
            last_reused_epoch: self.last_reused_epoch.0,
            known: self.known,
        }
    }

    fn from_form(form: store::NodeLeases) -> Result<Self, MalformedRecord> {
        let ownerships = form.ownerships.into_iter().map(|form| {
            let ownership = Ownership {
                owner: form.owner.map(Epoch),
                is_ecmp: form.is_ecmp,
                epoch: Epoch(form.epoch),
                moving: form.moving.map(PendingMove::from_form).transpose()?,
            };
            Ok((address(&form.address)?, ownership))
        });
        let open = from_forms::<NodeLease>(form.open)?.into_iter();
        Ok(Self {
            // The snapshot stores the leader epoch in a separate field.
            leader_epoch: None,
            open: open.map(|lease| (lease.epoch, lease)).collect(),
            ownerships: ownerships.collect::<Result<_, MalformedRecord>>()?,
            last_epoch: Epoch(form.last_epoch),
            last_reused_epoch: Epoch(form.last_reused_epoch),
            known: form.known,
        })
    }
}

impl Stored for NodeLease {
    type Form = store::NodeLease;

    fn to_form(&self) -> store::NodeLease {
        store::NodeLease {
            node: self.node.0,
            name: self.name.clone(),
            epoch: self.epoch.0,
            slot: self.slot.into(),
            length_ns: nanos(self.length),
            is_revoked: self.is_revoked,
            start: self.start.clone(),
            last_batch: self.last_batch,
        }
    }

    fn from_form(form: store::NodeLease) -> Result<Self, MalformedRecord> {
        Ok(Self {
            node: NodeId(form.node),
            name: form.name,
            epoch: Epoch(form.epoch),
            slot: narrow(form.slot, "slot")?,
            length: Duration::from_nanos(form.length_ns),
            is_revoked: form.is_revoked,
            start: form.start,
            last_batch: form.last_batch,
        })
    }
}

impl Stored for PendingMove {
    type Form = store::PendingMove;

    fn to_form(&self) -> store::PendingMove {
        store::PendingMove {
            to: self.to.map(|lease| lease.0),
            is_ecmp: self.is_ecmp,
            since: self.since.0,
            waits_for: self.waits_for.iter().map(|lease| lease.0).collect(),
            from: self.from.map(|lease| lease.0),
            is_handed_over: self.is_handed_over,
        }
    }

    fn from_form(form: store::PendingMove) -> Result<Self, MalformedRecord> {
        Ok(Self {
            to: form.to.map(Epoch),
            is_ecmp: form.is_ecmp,
            since: Epoch(form.since),
            waits_for: form.waits_for.into_iter().map(Epoch).collect(),
            from: form.from.map(Epoch),
            is_handed_over: form.is_handed_over,
        })
    }
}

pub(super) fn lease_change(epoch: Epoch, change: LeaseChange) -> store::LeaseChange {
    let change = match change {
        LeaseChange::Open {
            node,
            start,
            length,
        } => Change::Open(store::OpenLease {
            node: node.0,
            start,
            length_ns: nanos(length),
        }),
        LeaseChange::Revoke(lease) => Change::Revoke(lease.0),
        LeaseChange::Close(lease) => Change::Close(lease.0),
        LeaseChange::Reached { lease, last_epoch } => Change::Reached(store::Reached {
            lease: lease.0,
            last_epoch: last_epoch.0,
        }),
        LeaseChange::Release(all) => Change::Release(store::Release {
            addresses: addresses(all),
        }),
        LeaseChange::End { above } => Change::EndAbove(above.0),
    };
    store::LeaseChange {
        epoch: epoch.0,
        change: Some(change),
    }
}

pub(super) fn lease_change_from(form: store::LeaseChange) -> Result<LeaseChange, MalformedRecord> {
    Ok(match form.change.ok_or(MalformedRecord::Field("change"))? {
        Change::Open(open) => LeaseChange::Open {
            node: NodeId(open.node),
            start: open.start,
            length: Duration::from_nanos(open.length_ns),
        },
        Change::Revoke(lease) => LeaseChange::Revoke(Epoch(lease)),
        Change::Close(lease) => LeaseChange::Close(Epoch(lease)),
        Change::Reached(reached) => LeaseChange::Reached {
            lease: Epoch(reached.lease),
            last_epoch: Epoch(reached.last_epoch),
        },
        Change::Release(release) => LeaseChange::Release(addresses_from(&release.addresses)?),
        Change::EndAbove(above) => LeaseChange::End {
            above: Epoch(above),
        },
    })
}

pub(super) fn addresses(all: Vec<IpAddr>) -> Vec<Vec<u8>> {
    all.into_iter().map(to_bytes).collect()
}

pub(super) fn addresses_from(forms: &[Vec<u8>]) -> Result<Vec<IpAddr>, MalformedRecord> {
    forms.iter().map(|bytes| address(bytes)).collect()
}
