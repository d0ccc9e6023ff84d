//! Converts routes, rules and tracked checks to and from their stored form.

use std::net::SocketAddr;
use std::time::Duration;

use super::{MalformedRecord, Named, Stored, address, millis, narrow, required, to_bytes};
use conf::{Route, Rule, Track, TrackedCheck, Url};

impl Stored for Route {
    type Form = store::Route;

    fn to_form(&self) -> store::Route {
        let Self {
            kind,
            to,
            via,
            device,
            source,
            table,
            metric,
            scope,
            onlink,
            mtu,
        } = self.clone();
        store::Route {
            kind: kind.to_number(),
            to: Some(to.to_form()),
            via: via.map(to_bytes),
            device,
            source: source.map(to_bytes),
            table,
            metric,
            scope: scope.map(Named::to_number),
            onlink,
            mtu,
        }
    }

    fn from_form(form: store::Route) -> Result<Self, MalformedRecord> {
        Ok(Self {
            kind: Named::from_number(form.kind)?,
            to: required(form.to, "to")?,
            via: form.via.as_deref().map(address).transpose()?,
            device: form.device,
            source: form.source.as_deref().map(address).transpose()?,
            table: form.table,
            metric: form.metric,
            scope: form.scope.map(Named::from_number).transpose()?,
            onlink: form.onlink,
            mtu: form.mtu,
        })
    }
}

impl Stored for Rule {
    type Form = store::Rule;

    fn to_form(&self) -> store::Rule {
        let Self {
            from,
            to,
            input_device,
            output_device,
            fwmark,
            table,
            priority,
        } = self.clone();
        let (fwmark, fwmark_mask) = fwmark.unzip();
        store::Rule {
            from: Some(from.to_form()),
            to: Some(to.to_form()),
            input_device,
            output_device,
            fwmark,
            fwmark_mask,
            table,
            priority,
        }
    }

    fn from_form(form: store::Rule) -> Result<Self, MalformedRecord> {
        Ok(Self {
            from: required(form.from, "from")?,
            to: required(form.to, "to")?,
            input_device: form.input_device,
            output_device: form.output_device,
            fwmark: form.fwmark.zip(form.fwmark_mask),
            table: form.table,
            priority: form.priority,
        })
    }
}

impl Stored for Track {
    type Form = store::Track;

    fn to_form(&self) -> store::Track {
        use store::track::Check;
        let Self {
            check,
            interval,
            timeout,
            rise,
            fall,
            drops_address,
            weight,
        } = self.clone();
        let check = match check {
            TrackedCheck::Process(name) => Check::Process(name),
            TrackedCheck::Link(name) => Check::Link(name),
            TrackedCheck::Program { program, args } => Check::Program(store::TrackedProgram {
                program: Some(program.to_form()),
                args,
            }),
            TrackedCheck::Port { address, port } => Check::Port(store::TrackedPort {
                address: address.map(to_bytes),
                port: port.into(),
            }),
            TrackedCheck::Url { url, expect } => Check::Url(store::TrackedUrl {
                tls: url.tls,
                address: to_bytes(url.address.ip()),
                port: url.address.port().into(),
                path: url.path,
                expect,
            }),
        };
        store::Track {
            check: Some(check),
            interval_ms: millis(interval),
            timeout_ms: millis(timeout),
            rise,
            fall,
            drops_address,
            weight,
        }
    }

    fn from_form(form: store::Track) -> Result<Self, MalformedRecord> {
        use store::track::Check;
        let check = match form.check.ok_or(MalformedRecord::Field("check"))? {
            Check::Process(name) => TrackedCheck::Process(name),
            Check::Link(name) => TrackedCheck::Link(name),
            Check::Program(form) => TrackedCheck::Program {
                program: required(form.program, "program")?,
                args: form.args,
            },
            Check::Port(form) => TrackedCheck::Port {
                address: form.address.as_deref().map(address).transpose()?,
                port: narrow(form.port, "port")?,
            },
            Check::Url(form) => TrackedCheck::Url {
                url: Url {
                    tls: form.tls,
                    address: SocketAddr::new(address(&form.address)?, narrow(form.port, "port")?),
                    path: form.path,
                },
                expect: form.expect,
            },
        };
        Ok(Self {
            check,
            interval: Duration::from_millis(form.interval_ms),
            timeout: Duration::from_millis(form.timeout_ms),
            rise: form.rise,
            fall: form.fall,
            drops_address: form.drops_address,
            weight: form.weight,
        })
    }
}
