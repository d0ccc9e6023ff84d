//! Converts the server sets of virtual services to and from their protobuf form.

use super::{MalformedRecord, Stored, forms, from_forms, narrow};
use crate::homes::{HomeServer, Homes};
use crate::ids::{ServerId, VirtualServiceId};

impl Stored for HomeServer {
    type Form = store::HomeServer;

    fn to_form(&self) -> store::HomeServer {
        store::HomeServer {
            server: self.server.0.into(),
            weight: self.weight.into(),
            is_home: self.is_home,
        }
    }

    fn from_form(form: store::HomeServer) -> Result<Self, MalformedRecord> {
        Ok(Self {
            server: ServerId(narrow(form.server, "server")?),
            weight: narrow(form.weight, "weight")?,
            is_home: form.is_home,
        })
    }
}

pub(super) fn homes((service, homes): (&VirtualServiceId, &Homes)) -> store::Homes {
    store::Homes {
        service: service.0.into(),
        current: forms(&homes.current),
        next: forms(&homes.next),
        version: homes.version,
        has_orphans: homes.has_orphans,
        is_hashed: homes.is_hashed,
    }
}

pub(super) fn homes_from(form: store::Homes) -> Result<(VirtualServiceId, Homes), MalformedRecord> {
    let homes = Homes {
        current: from_forms(form.current)?,
        next: from_forms(form.next)?,
        version: form.version,
        has_orphans: form.has_orphans,
        is_hashed: form.is_hashed,
    };
    Ok((service_id(form.service)?, homes))
}

pub(super) fn current_homes(service: VirtualServiceId, set: &[HomeServer]) -> store::CurrentHomes {
    store::CurrentHomes {
        service: service.0.into(),
        servers: forms(set),
    }
}

pub(super) fn current_homes_from(
    form: store::CurrentHomes,
) -> Result<(VirtualServiceId, Vec<HomeServer>), MalformedRecord> {
    Ok((service_id(form.service)?, from_forms(form.servers)?))
}

pub(super) fn settled((service, version): (VirtualServiceId, u32)) -> store::SettledService {
    store::SettledService {
        service: service.0.into(),
        version,
    }
}

pub(super) fn settled_from(
    form: store::SettledService,
) -> Result<(VirtualServiceId, u32), MalformedRecord> {
    Ok((service_id(form.service)?, form.version))
}

pub(super) fn service_id(number: u32) -> Result<VirtualServiceId, MalformedRecord> {
    narrow(number, "service").map(VirtualServiceId)
}
