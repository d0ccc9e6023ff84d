//! Converts the server sets of virtual services to and from their protobuf form.

use std::collections::BTreeMap;

use super::{MalformedRecord, Stored, forms, from_forms, narrow};
use crate::SharedList;
use crate::command::BATCH_CHANGES_MAX;
use crate::connections::ConnectionChange;
use crate::connections::handover::Handover;
use crate::connections::sticky::ClientMask;
use crate::hashing::{HashRule, HashedServer, Hashing};
use crate::ids::{ServerId, VirtualServiceId};

impl Stored for HashedServer {
    type Form = store::HomeServer;

    fn to_form(&self) -> store::HomeServer {
        store::HomeServer {
            server: self.server.0.into(),
            weight: self.weight.into(),
            is_home: self.is_hashable,
            ignores_port: self.rule == HashRule::Address,
            client_mask: self.rule.client_mask().map_or(0, |it| it.0.into()),
        }
    }

    fn from_form(form: store::HomeServer) -> Result<Self, MalformedRecord> {
        Ok(Self {
            server: server_id(form.server)?,
            weight: narrow(form.weight, "weight")?,
            is_hashable: form.is_home,
            rule: match narrow(form.client_mask, "client_mask")? {
                0 if form.ignores_port => HashRule::Address,
                0 => HashRule::AddressAndPort,
                mask => HashRule::Client(ClientMask(mask)),
            },
        })
    }
}

/// Converts the hashing state to its stored form. Each pair of `current` and `next` sets is stored
/// only once, because thousands of services may share it.
pub(super) fn hashing(all: &BTreeMap<VirtualServiceId, Hashing>) -> Vec<store::Homes> {
    let mut first_with = BTreeMap::new();
    let stored = all.iter().map(|(service, hashing)| {
        let first = *first_with
            .entry((&hashing.current, &hashing.next))
            .or_insert(service);
        let (current, next, same_sets_as) = match first == service {
            true => (
                forms(hashing.current.as_slice()),
                forms(hashing.next.as_slice()),
                0,
            ),
            false => (Vec::new(), Vec::new(), first.0.into()),
        };
        store::Homes {
            service: service.0.into(),
            current,
            next,
            same_sets_as,
            version: hashing.version,
            has_orphans: hashing.has_unsynced,
            orphans_version: hashing.unsynced_version,
            are_orphans_finished: hashing.are_unsynced_finished,
            watched: hashing.watched.iter().map(|it| it.0.into()).collect(),
            is_hashed: hashing.is_hashed,
        }
    });
    stored.collect()
}

pub(super) fn hashing_from(
    stored: Vec<store::Homes>,
) -> Result<BTreeMap<VirtualServiceId, Hashing>, MalformedRecord> {
    let mut all = BTreeMap::<_, Hashing>::new();
    for form in stored {
        let (current, next) = match form.same_sets_as {
            0 => (
                from_forms::<HashedServer>(form.current)?.into(),
                from_forms::<HashedServer>(form.next)?.into(),
            ),
            first => {
                let first = all
                    .get(&service_id(first)?)
                    .ok_or(MalformedRecord::Field("same_sets_as"))?;
                (first.current.clone(), first.next.clone())
            }
        };
        let watched = form.watched.into_iter().map(server_id);
        let hashing = Hashing {
            current,
            next,
            version: form.version,
            has_unsynced: form.has_orphans,
            unsynced_version: form.orphans_version,
            are_unsynced_finished: form.are_orphans_finished,
            watched: watched.collect::<Result<_, _>>()?,
            is_hashed: form.is_hashed,
        };
        all.insert(service_id(form.service)?, hashing);
    }
    Ok(all)
}

type Retired = (u32, SharedList<HashedServer>);

pub(super) fn retired((service, (version, set)): (&VirtualServiceId, &Retired)) -> store::Retired {
    store::Retired {
        service: service.0.into(),
        version: *version,
        servers: forms(set.as_slice()),
    }
}

pub(super) fn retired_from(
    form: store::Retired,
) -> Result<(VirtualServiceId, Retired), MalformedRecord> {
    let servers = from_forms::<HashedServer>(form.servers)?;
    Ok((service_id(form.service)?, (form.version, servers.into())))
}

pub(super) fn current_set(service: VirtualServiceId, set: &[HashedServer]) -> store::CurrentHomes {
    store::CurrentHomes {
        service: service.0.into(),
        servers: forms(set),
    }
}

pub(super) fn current_set_from(
    form: store::CurrentHomes,
) -> Result<(VirtualServiceId, Vec<HashedServer>), MalformedRecord> {
    Ok((service_id(form.service)?, from_forms(form.servers)?))
}

pub(super) fn committed_service(
    (service, version): (VirtualServiceId, u32),
) -> store::SettledService {
    store::SettledService {
        service: service.0.into(),
        version,
    }
}

pub(super) fn committed_service_from(
    form: store::SettledService,
) -> Result<(VirtualServiceId, u32), MalformedRecord> {
    Ok((service_id(form.service)?, form.version))
}

pub(super) fn watched((service, server): (VirtualServiceId, ServerId)) -> store::WatchedHome {
    store::WatchedHome {
        service: service.0.into(),
        server: server.0.into(),
    }
}

pub(super) fn watched_from(
    form: store::WatchedHome,
) -> Result<(VirtualServiceId, ServerId), MalformedRecord> {
    Ok((service_id(form.service)?, server_id(form.server)?))
}

pub(super) fn service_id(number: u32) -> Result<VirtualServiceId, MalformedRecord> {
    narrow(number, "service").map(VirtualServiceId)
}

fn server_id(number: u32) -> Result<ServerId, MalformedRecord> {
    narrow(number, "server").map(ServerId)
}

impl Stored for Handover {
    type Form = store::Handover;

    fn to_form(&self) -> store::Handover {
        let records = self.records.iter();
        let records = records.flat_map(|(key, to)| ConnectionChange::Open(*key, *to).encode());
        let updates = self.updates.iter();
        let updates = updates.flat_map(|(key, it)| ConnectionChange::Update(*key, *it).encode());
        store::Handover {
            updates: updates.collect(),
            recorded: self.recorded.iter().map(|it| it.0.into()).collect(),
            finished: self.finished.iter().map(|it| it.0.into()).collect(),
            records: records.collect(),
        }
    }

    fn from_form(form: store::Handover) -> Result<Self, MalformedRecord> {
        let ids = |all: Vec<u32>| all.into_iter().map(service_id).collect::<Result<_, _>>();
        let records = decode_batch(&form.records, |change| {
            let ConnectionChange::Open(key, binding) = change else {
                return None;
            };
            Some((key, binding))
        });
        let updates = decode_batch(&form.updates, |change| {
            let ConnectionChange::Update(key, update) = change else {
                return None;
            };
            Some((key, update))
        });
        Ok(Self {
            records: records.ok_or(MalformedRecord::Field("records"))?,
            updates: updates.ok_or(MalformedRecord::Field("updates"))?,
            recorded: ids(form.recorded)?,
            finished: ids(form.finished)?,
        })
    }
}

/// Decodes sync records, all of which `select` must accept.
fn decode_batch<T>(bytes: &[u8], select: fn(ConnectionChange) -> Option<T>) -> Option<Vec<T>> {
    let (records, odd) = bytes.as_chunks();
    (odd.is_empty() && records.len() <= BATCH_CHANGES_MAX).then_some(())?;
    let decode = |record| select(ConnectionChange::decode(record).ok()?);
    records.iter().map(decode).collect()
}
