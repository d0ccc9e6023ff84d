//! Converts the head of a snapshot to and from its protobuf form. The head is the whole state
//! except for connections and sticky clients, which follow it as fixed-width records.

use std::collections::BTreeMap;
use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use conf::Config;
use prost::Message;
use store::r#override::{Deadline as DeadlineForm, Mode as ModeForm};

use super::command::{
    block_from, revoked_from, stored_block, stored_revoked, stored_token, token_from,
};
use super::hashing::{current_set, current_set_from, hashing, hashing_from, retired, retired_from};
use super::parts::{parts, parts_from};
use super::{
    MalformedRecord, Named, Stored, address, forms, from_forms, nanos, narrow, port_ranges, ports,
    required, to_bytes,
};
use crate::access::Access;
use crate::config::catalog::Catalog;
use crate::config::entries::ConfirmedCommit;
use crate::config::offers::Offers;
use crate::config::parts::Parts;
use crate::ha::node_leases::LeaseTable;
use crate::ha::roster::Roster;
use crate::hashing::HashingTable;
use crate::health::{
    Begun, CheckTarget, ClusterEvent, Deadline, Events, Health, Mode, Outage, Override,
    OverrideKey, RoleEntry, ScriptRun,
};
use crate::ids::{ConfigNumber, Epoch, NodeId, ServerId, VirtualServiceId};
use crate::lease::LeaderEpoch;
use crate::level::Level;
use crate::state::merge::Merge;
use crate::state::{
    ConfigVersion, Current, IfaceEntry, MemberEntry, ServerEntry, ServiceEntry, State,
};

impl State {
    /// Returns the head as messages whose encodings add up to that of the whole. Each version is a
    /// message of its own, so that the history is never copied at once.
    pub(crate) fn head_parts(&self) -> impl Iterator<Item = store::State> {
        // The fields must be in the order of their numbers.
        let level = store::State {
            format_level: self.roster.level.0.into(),
            ..Default::default()
        };
        let versions = self.catalog.versions.iter();
        let versions = versions.map(|(number, version)| store::State {
            versions: vec![store::NumberedVersion {
                number: number.0,
                version: Some(version.to_form()),
            }],
            ..Default::default()
        });
        once(level).chain(versions).chain(once(self.head_rest()))
    }

    /// Decodes a head, by the rule of [`Stored::from_bytes`].
    pub(crate) fn from_head(bytes: &[u8]) -> Result<Self, MalformedRecord> {
        let state = Self::from_form(store::State::decode(bytes)?)?;
        let rest = (state.head_parts()).try_fold(bytes, |rest, part| {
            rest.strip_prefix(&*part.encode_to_vec())
        });
        match rest {
            Some([]) => Ok(state),
            Some(_) | None => Err(MalformedRecord::Other),
        }
    }

    /// Returns all of the head that follows the versions.
    fn head_rest(&self) -> store::State {
        let Health {
            down,
            outages,
            pending,
            pending_sticky,
            returned,
            overrides,
            events,
            runs,
            next_run,
            roles,
        } = &self.health;
        let members = self.roster.members.iter();
        store::State {
            format_level: 0,
            versions: Vec::new(),
            config: self.current().map(|current| current.file.to_form()),
            leader_epoch: self.leader_epoch().map(Stored::to_form),
            members: members
                .map(|(node, member)| store::NumberedMember {
                    node: node.0,
                    member: Some(member.to_form()),
                })
                .collect(),
            node_leases: Some(self.leases.to_form()).filter(|form| *form != Default::default()),
            last_node: self.roster.last_node.0,
            confirmed_commit: self.confirmed_commit().map(Stored::to_form),
            disabled_atms: self
                .roster
                .disabled_atms
                .iter()
                .map(|(name, by)| store::DisabledAtm {
                    name: name.clone(),
                    by: by.clone(),
                })
                .collect(),
            servers: self.catalog.servers.iter().map(server).collect(),
            services: self.catalog.services.iter().map(service).collect(),
            homes: hashing(&self.hashing.services),
            amendments: self.catalog.amendments,
            splits_masks: self.catalog.splits_masks,
            homes_version: self.hashing.last_version,
            retired: self.hashing.retired.iter().map(retired).collect(),
            down: down.iter().map(Stored::to_form).collect(),
            pending: pending.iter().map(Stored::to_form).collect(),
            pending_sticky: pending_sticky.iter().map(Stored::to_form).collect(),
            returned: returned.iter().map(stored_return).collect(),
            outages: outages.iter().map(outage).collect(),
            overrides: overrides.iter().map(override_to_form).collect(),
            last_event: events.last(),
            events: events.since(0).map(Stored::to_form).collect(),
            next_run: *next_run,
            runs: runs.iter().map(run).collect(),
            roles: roles.iter().map(role).collect(),
            blocks: self.access.blocks.iter().map(stored_block).collect(),
            revoked: self.access.revoked.iter().map(stored_revoked).collect(),
            tokens: self.access.tokens.iter().map(stored_token).collect(),
            parts: parts(&self.catalog.parts.by_name),
            last_part_version: self.catalog.parts.last_version,
        }
    }

    fn from_form(form: store::State) -> Result<Self, MalformedRecord> {
        let versions = form.versions.into_iter().map(|numbered| {
            let version = required::<ConfigVersion>(numbered.version, "version")?;
            Ok((ConfigNumber(numbered.number), Arc::new(version)))
        });
        let versions: BTreeMap<_, _> = versions.collect::<Result<_, MalformedRecord>>()?;
        let parts = Parts {
            by_name: parts_from(form.parts)?,
            last_version: form.last_part_version,
        };
        let current = match (versions.last_key_value(), form.config) {
            (None, None) => None,
            (Some((number, version)), Some(config)) => {
                let file = Arc::new(Config::from_form(config)?);
                Some(Current {
                    number: *number,
                    config: parts.effective(&file, None),
                    file,
                    hosts: Arc::new(version.hosts.clone()),
                })
            }
            (Some(_), None) | (None, Some(_)) => return Err(MalformedRecord::Field("config")),
        };
        let members = form.members.into_iter().map(|numbered| {
            let member = required::<MemberEntry>(numbered.member, "member")?;
            Ok((NodeId(numbered.node), member))
        });
        let confirmed_commit = form.confirmed_commit.map(ConfirmedCommit::from_form);
        let mut catalog = Catalog {
            current,
            versions,
            amendments: form.amendments,
            splits_masks: form.splits_masks,
            confirmed_commit: confirmed_commit.transpose()?,
            servers: all(form.servers, server_from)?,
            services: Arc::new(all(form.services, service_from)?),
            parts,
            ..Catalog::default()
        };
        if let Some(Current { config, .. }) = &catalog.current {
            catalog.offers = Arc::new(Offers::new(config, &catalog.servers, &catalog.services));
        }
        catalog.sticky_rules = catalog.compile_sticky_rules();
        let disabled_atms = form.disabled_atms.into_iter();
        Ok(Self {
            is_fork: false,
            catalog,
            roster: Roster {
                level: Level(narrow(form.format_level, "format_level")?),
                last_node: NodeId(form.last_node),
                members: members.collect::<Result<_, MalformedRecord>>()?,
                disabled_atms: disabled_atms.map(|it| (it.name, it.by)).collect(),
            },
            leases: LeaseTable {
                leader_epoch: form.leader_epoch.map(LeaderEpoch::from_form).transpose()?,
                ..LeaseTable::from_form(form.node_leases.unwrap_or_default())?
            },
            hashing: HashingTable {
                services: hashing_from(form.homes)?,
                retired: all(form.retired, retired_from)?,
                last_version: form.homes_version,
            },
            health: Health {
                down: from_forms(form.down)?.into_iter().collect(),
                pending: from_forms(form.pending)?.into_iter().collect(),
                pending_sticky: from_forms(form.pending_sticky)?.into_iter().collect(),
                returned: all(form.returned, return_from)?,
                outages: all(form.outages, outage_from)?,
                overrides: all(form.overrides, override_from_form)?,
                events: Events::restored(form.last_event, from_forms(form.events)?),
                runs: all(form.runs, run_from)?,
                next_run: form.next_run,
                roles: all(form.roles, role_from)?,
            },
            access: Access {
                blocks: all(form.blocks, block_from)?,
                revoked: all(form.revoked, revoked_from)?,
                tokens: all(form.tokens, token_from)?,
            },
            ..Self::default()
        })
    }
}

impl Stored for Merge {
    type Form = store::Merge;

    fn to_form(&self) -> store::Merge {
        let sets = self.hashing.iter();
        store::Merge {
            epoch: self.epoch.0,
            version: self.version.0,
            servers: self.servers.iter().map(server).collect(),
            services: self.services.iter().map(service).collect(),
            homes: sets.map(|(id, set)| current_set(*id, set)).collect(),
            homes_version: self.hashing_version,
            judged: forms(&self.judged),
            outages: self.outages.iter().map(outage).collect(),
            roles: self.roles.iter().map(role).collect(),
            runs: self.runs.iter().map(run).collect(),
            next_run: self.next_run,
            administered: self.administered.iter().cloned().collect(),
            enabled_atms: self.enabled_atms.iter().cloned().collect(),
            overrides: self.overrides.iter().map(override_to_form).collect(),
            unblocked: forms(&self.unblocked),
            blocks: self.blocks.iter().map(stored_block).collect(),
            events: forms(&self.events),
            last_event: self.last_event,
        }
    }

    fn from_form(form: store::Merge) -> Result<Self, MalformedRecord> {
        Ok(Self {
            epoch: Epoch(form.epoch),
            version: ConfigNumber(form.version),
            servers: all(form.servers, server_from)?,
            services: all(form.services, service_from)?,
            hashing: all(form.homes, current_set_from)?,
            hashing_version: form.homes_version,
            judged: from_forms(form.judged)?,
            outages: all(form.outages, outage_from)?,
            roles: all(form.roles, role_from)?,
            runs: all(form.runs, run_from)?,
            next_run: form.next_run,
            administered: form.administered.into_iter().collect(),
            enabled_atms: form.enabled_atms.into_iter().collect(),
            overrides: all(form.overrides, override_from_form)?,
            unblocked: from_forms(form.unblocked)?,
            blocks: all(form.blocks, block_from)?,
            events: from_forms(form.events)?,
            last_event: form.last_event,
        })
    }
}

fn stored_return((target, at_ms): (&CheckTarget, &u64)) -> store::Return {
    store::Return {
        target: Some(target.to_form()),
        at_ms: *at_ms,
    }
}

fn return_from(form: store::Return) -> Result<(CheckTarget, u64), MalformedRecord> {
    Ok((required(form.target, "target")?, form.at_ms))
}

fn outage((target, outage): (&CheckTarget, &Outage)) -> store::Outage {
    store::Outage {
        target: Some(target.to_form()),
        since_ms: outage.since_ms,
        is_kept: outage.is_kept,
        reason: outage.reason.clone(),
    }
}

fn outage_from(form: store::Outage) -> Result<(CheckTarget, Outage), MalformedRecord> {
    let outage = Outage {
        since_ms: form.since_ms,
        is_kept: form.is_kept,
        reason: form.reason,
    };
    Ok((required(form.target, "target")?, outage))
}

/// Converts a stored list into a map.
fn all<F, K: Ord, V>(
    forms: Vec<F>,
    from: impl Fn(F) -> Result<(K, V), MalformedRecord>,
) -> Result<BTreeMap<K, V>, MalformedRecord> {
    forms.into_iter().map(from).collect()
}

impl Stored for ConfirmedCommit {
    type Form = store::ConfirmedCommit;

    fn to_form(&self) -> store::ConfirmedCommit {
        store::ConfirmedCommit {
            until_ms: self.until_ms,
            reverts_to: self.reverts_to.0,
            version: Some(self.before.0.to_form()),
            config: Some(self.before.1.to_form()),
        }
    }

    fn from_form(form: store::ConfirmedCommit) -> Result<Self, MalformedRecord> {
        let config = Arc::new(required(form.config, "config")?);
        Ok(Self {
            until_ms: form.until_ms,
            reverts_to: ConfigNumber(form.reverts_to),
            before: (required(form.version, "version")?, config),
        })
    }
}

impl Stored for MemberEntry {
    type Form = store::Member;

    fn to_form(&self) -> store::Member {
        store::Member {
            starts: self.starts,
            start: self.start.clone(),
            software: self.software.clone(),
            format_level: self.reads.0.into(),
            name: self.name.clone(),
            ifaces: forms(&self.ifaces),
        }
    }

    fn from_form(form: store::Member) -> Result<Self, MalformedRecord> {
        Ok(Self {
            starts: form.starts,
            start: form.start,
            software: form.software,
            reads: Level(narrow(form.format_level, "format_level")?),
            name: form.name,
            ifaces: from_forms(form.ifaces)?,
        })
    }
}

impl Stored for IfaceEntry {
    type Form = store::Iface;

    fn to_form(&self) -> store::Iface {
        store::Iface {
            interface: self.interface.clone(),
            addresses: self.addresses.iter().copied().map(to_bytes).collect(),
        }
    }

    fn from_form(form: store::Iface) -> Result<Self, MalformedRecord> {
        let addresses = form.addresses.iter().map(|bytes| address(bytes));
        Ok(Self {
            interface: form.interface,
            addresses: addresses.collect::<Result<_, _>>()?,
        })
    }
}

impl Stored for LeaderEpoch {
    type Form = store::LeaderEpoch;

    fn to_form(&self) -> store::LeaderEpoch {
        store::LeaderEpoch {
            epoch: self.epoch.0,
            node: self.node.0,
            name: self.name.clone(),
            term: self.term,
            lease_ns: nanos(self.lease),
            ended: self.ended,
            longest_older_lease_ns: nanos(self.longest_older_lease),
        }
    }

    fn from_form(form: store::LeaderEpoch) -> Result<Self, MalformedRecord> {
        Ok(Self {
            epoch: Epoch(form.epoch),
            node: NodeId(form.node),
            name: form.name,
            term: form.term,
            lease: Duration::from_nanos(form.lease_ns),
            ended: form.ended,
            longest_older_lease: Duration::from_nanos(form.longest_older_lease_ns),
        })
    }
}

fn server((id, entry): (&ServerId, &ServerEntry)) -> store::Server {
    store::Server {
        id: id.0.into(),
        name: entry.name.clone(),
        address: to_bytes(entry.address),
        method: entry.method.to_number(),
        source: entry.source.map(to_bytes),
        port: entry.port.map(Into::into),
        configured: entry.configured,
    }
}

fn server_from(form: store::Server) -> Result<(ServerId, ServerEntry), MalformedRecord> {
    let entry = ServerEntry {
        name: form.name,
        address: address(&form.address)?,
        method: Named::from_number(form.method)?,
        source: form.source.as_deref().map(address).transpose()?,
        port: form.port.map(|port| narrow(port, "port")).transpose()?,
        configured: form.configured,
    };
    Ok((ServerId(narrow(form.id, "id")?), entry))
}

fn service((id, entry): (&VirtualServiceId, &ServiceEntry)) -> store::Service {
    store::Service {
        id: id.0.into(),
        vip: to_bytes(entry.vip),
        protocol: entry.protocol.to_number(),
        ports: port_ranges(&entry.ports),
        former_ports: port_ranges(&entry.former_ports),
        former_allow: forms(&entry.former_allow),
        server_port: entry.server_port.map(u32::from),
        name: entry.name.clone(),
        virtual_host: entry.virtual_host.clone(),
        configured: entry.configured,
    }
}

fn service_from(form: store::Service) -> Result<(VirtualServiceId, ServiceEntry), MalformedRecord> {
    let entry = ServiceEntry {
        vip: address(&form.vip)?,
        protocol: Named::from_number(form.protocol)?,
        ports: ports(form.ports)?,
        former_ports: ports(form.former_ports)?,
        former_allow: from_forms(form.former_allow)?,
        server_port: form
            .server_port
            .map(|port| narrow(port, "server_port"))
            .transpose()?,
        name: form.name,
        virtual_host: form.virtual_host,
        configured: form.configured,
    };
    Ok((VirtualServiceId(narrow(form.id, "id")?), entry))
}

fn role(((server, service), entry): (&(ServerId, String), &RoleEntry)) -> store::ServerRole {
    store::ServerRole {
        server: server.0.into(),
        service: service.clone(),
        standing: entry.standing.to_number(),
        since_event: entry.since_event,
        confirmed: entry.confirmed,
    }
}

fn role_from(form: store::ServerRole) -> Result<((ServerId, String), RoleEntry), MalformedRecord> {
    let entry = RoleEntry {
        standing: Named::from_number(form.standing)?,
        since_event: form.since_event,
        confirmed: form.confirmed,
    };
    let server = ServerId(narrow(form.server, "server")?);
    Ok(((server, form.service), entry))
}

fn override_to_form((key, entry): (&OverrideKey, &Override)) -> store::Override {
    store::Override {
        target: Some(key.to_form()),
        mode: entry.mode.map(|mode| match mode {
            Mode::Enabled => ModeForm::Enabled(true),
            Mode::Draining { sticky } => ModeForm::Draining(sticky),
            Mode::Disabled => ModeForm::Disabled(true),
        }),
        deadline: entry.deadline.map(|deadline| match deadline {
            Deadline::At(until_ms) => DeadlineForm::UntilMs(until_ms),
            Deadline::Passed => DeadlineForm::HasPassed(true),
        }),
        weight: entry.weight.map(Into::into),
        is_percent: entry.is_percent,
        by: entry.by.clone(),
        at_ms: entry.at_ms,
    }
}

fn override_from_form(form: store::Override) -> Result<(OverrideKey, Override), MalformedRecord> {
    let mode = form.mode.map(|mode| match mode {
        ModeForm::Enabled(true) => Ok(Mode::Enabled),
        ModeForm::Draining(sticky) => Ok(Mode::Draining { sticky }),
        ModeForm::Disabled(true) => Ok(Mode::Disabled),
        ModeForm::Enabled(false) | ModeForm::Disabled(false) => Err(MalformedRecord::Field("mode")),
    });
    let deadline = form.deadline.map(|deadline| match deadline {
        DeadlineForm::UntilMs(until_ms) => Ok(Deadline::At(until_ms)),
        DeadlineForm::HasPassed(true) => Ok(Deadline::Passed),
        DeadlineForm::HasPassed(false) => Err(MalformedRecord::Field("deadline")),
    });
    let entry = Override {
        mode: mode.transpose()?,
        deadline: deadline.transpose()?,
        is_percent: form.is_percent,
        weight: form
            .weight
            .map(|weight| narrow(weight, "weight"))
            .transpose()?,
        by: form.by,
        at_ms: form.at_ms,
    };
    Ok((required(form.target, "target")?, entry))
}

impl Stored for ClusterEvent {
    type Form = store::Event;

    fn to_form(&self) -> store::Event {
        store::Event {
            number: self.number,
            at_ms: self.at_ms,
            kind: self.kind.to_number(),
            server: self.server.clone(),
            service: self.service.clone(),
            text: self.text.clone(),
        }
    }

    fn from_form(form: store::Event) -> Result<Self, MalformedRecord> {
        Ok(Self {
            number: form.number,
            at_ms: form.at_ms,
            kind: Named::from_number(form.kind)?,
            server: form.server,
            service: form.service,
            text: form.text,
        })
    }
}

fn run((number, run): (&u64, &ScriptRun)) -> store::ScriptRun {
    store::ScriptRun {
        number: *number,
        program: Some(run.program.to_form()),
        up: run.up,
        server: run.server.clone(),
        service: run.service.clone(),
        address: to_bytes(run.address),
        port: run.port.into(),
        protocol: run.protocol.to_number(),
        begun: run.begun.map(|begun| store::Begun {
            epoch: begun.epoch.0,
            node: begun.node.0,
        }),
    }
}

fn run_from(form: store::ScriptRun) -> Result<(u64, ScriptRun), MalformedRecord> {
    let run = ScriptRun {
        program: required(form.program, "program")?,
        up: form.up,
        server: form.server,
        service: form.service,
        address: address(&form.address)?,
        port: narrow(form.port, "port")?,
        protocol: Named::from_number(form.protocol)?,
        begun: form.begun.map(|begun| Begun {
            epoch: Epoch(begun.epoch),
            node: NodeId(begun.node),
        }),
    };
    Ok((form.number, run))
}
