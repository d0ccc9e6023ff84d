//! Converts control commands to and from their protobuf form.

use std::sync::Arc;
use std::time::Duration;

use store::command::Change;
use store::set_admin_state::Action as AdminStateForm;

use super::hashing::{
    committed_service, committed_service_from, service_id, watched, watched_from,
};
use super::node_leases::{addresses, addresses_from, lease_change, lease_change_from};
use super::{MalformedRecord, Named, Stored, nanos, narrow, required};
use crate::Prefix;
use crate::access::blocks::Block;
use crate::access::joining::JoinToken;
use crate::access::revoked::RevokedKey;
use crate::command::Control;
use crate::connections::handover::Handover;
use crate::health::{AdminState, CheckTarget, HealthVerdict, OverrideKey, ScriptStep};
use crate::ids::{ConfigNumber, Epoch, NodeId, ServerId};
use crate::state::{ConfigVersion, MemberEntry};
use conf::Config;

impl Stored for Control {
    type Form = store::Command;

    fn to_form(&self) -> store::Command {
        let change = match self.clone() {
            Self::ApplyConfig {
                version,
                config,
                expected,
            } => Change::ApplyConfig(stored_version(&version, &config, expected)),
            Self::TryConfig {
                version,
                config,
                expected,
                within_ms,
            } => Change::TryConfig(store::TryConfig {
                apply: Some(stored_version(&version, &config, expected)),
                within_ms,
            }),
            Self::EndConfirmedCommit {
                version,
                confirmed_by,
                at_ms,
            } => Change::EndConfirmedCommit(store::EndConfirmedCommit {
                version: version.0,
                confirmed_by,
                at_ms,
            }),
            Self::AtRevision(revision, change) => {
                return store::Command {
                    expected_revision: Some(revision),
                    ..change.to_form()
                };
            }
            Self::BeginEpoch {
                node,
                name,
                term,
                lease,
                above,
            } => Change::BeginEpoch(store::BeginEpoch {
                node: node.0,
                name,
                term,
                lease_ns: nanos(lease),
                above: above.0,
            }),
            Self::EndEpoch { epoch, handover } => Change::EndEpoch(store::EndEpoch {
                epoch: epoch.0,
                handover: Some(handover.to_form()),
            }),
            Self::HandOver {
                epoch,
                since,
                handover,
            } => Change::HandOver(store::HandOver {
                epoch: epoch.0,
                since: since.0,
                handover: Some(handover.to_form()),
            }),
            Self::WatchServers { epoch, servers } => Change::WatchHomes(store::WatchHomes {
                epoch: epoch.0,
                homes: servers.into_iter().map(watched).collect(),
            }),
            Self::CommitHashTable { epoch, services } => Change::Settle(store::Settle {
                epoch: epoch.0,
                services: services.into_iter().map(committed_service).collect(),
            }),
            Self::MarkHashed { epoch, services } => Change::MarkHashed(store::MarkHashed {
                epoch: epoch.0,
                services: services.iter().map(|service| service.0.into()).collect(),
            }),
            Self::Lease { epoch, change } => Change::Lease(lease_change(epoch, change)),
            Self::Move {
                epoch,
                addresses: moved,
                to,
                is_ecmp,
            } => Change::MoveAddresses(store::MoveAddresses {
                epoch: epoch.0,
                addresses: addresses(moved),
                to: to.0,
                is_ecmp,
            }),
            Self::HashingRecorded { epoch, version } => {
                Change::HomesRecorded(store::HomesRecorded {
                    epoch: epoch.0,
                    version,
                })
            }
            Self::Register { node, member } => Change::Register(store::Register {
                node: node.0,
                member: Some(member.to_form()),
            }),
            Self::SetAtmState {
                name,
                enabled,
                by,
                at_ms,
            } => Change::SetAtmState(store::SetAtmState {
                name,
                enabled,
                by,
                at_ms,
            }),
            Self::Verdicts {
                epoch,
                verdicts,
                at_ms,
            } => Change::Verdicts(store::Verdicts {
                epoch: epoch.0,
                at_ms,
                verdicts: verdicts.into_iter().map(verdict_form).collect(),
            }),
            Self::SetRole {
                epoch,
                server,
                service,
                role,
                at_ms,
            } => Change::SetRole(store::SetRole {
                epoch: epoch.0,
                server: server.0.into(),
                service,
                role: role.to_number(),
                at_ms,
            }),
            Self::SetAdminState {
                key,
                action,
                by,
                at_ms,
            } => Change::SetAdminState(store::SetAdminState {
                target: Some(key.to_form()),
                action: Some(match action {
                    AdminState::Enable => AdminStateForm::Enable(true),
                    AdminState::Drain { sticky } => AdminStateForm::Drain(sticky),
                    AdminState::DrainUntil { sticky, until_ms } => {
                        AdminStateForm::DrainUntil(store::DrainUntil { sticky, until_ms })
                    }
                    AdminState::EndDrain => AdminStateForm::EndDrain(true),
                    AdminState::Percent(percent) => AdminStateForm::Percent(percent.into()),
                    AdminState::Disable => AdminStateForm::Disable(true),
                    AdminState::Weight(Some(weight)) => AdminStateForm::Weight(weight.into()),
                    AdminState::Weight(None) => AdminStateForm::WeightOfFile(true),
                }),
                by,
                at_ms,
            }),
            Self::Script {
                epoch,
                run,
                step,
                at_ms,
            } => Change::Script(store::Script {
                epoch: epoch.0,
                run,
                ended: match step {
                    ScriptStep::Begin => None,
                    ScriptStep::End(how) => Some(how),
                },
                at_ms,
            }),
            Self::Block { clients, block } => Change::Block(stored_block((&clients, &block))),
            Self::Unblock { clients, by, at_ms } => Change::Unblock(store::Unblock {
                clients: Some(clients.to_form()),
                by,
                at_ms,
            }),
            Self::EndBlocks { at_ms } => Change::EndBlocks(store::EndBlocks { at_ms }),
            Self::Revoke { serial, key } => Change::Revoke(stored_revoked((&serial, &key))),
            Self::AddToken { id, token } => Change::AddToken(stored_token((&id, &token))),
            Self::RevokeToken { id, by, at_ms } => {
                Change::RevokeToken(store::RevokeToken { id, by, at_ms })
            }
            Self::ChangePart(change) => Change::ChangePart(change.to_form()),
            Self::Merge(merge) => Change::Merge(merge.to_form()),
            Self::Note { at_ms, kind, text } => Change::Note(store::Note {
                at_ms,
                kind: kind.to_number(),
                text,
            }),
        };
        store::Command {
            change: Some(change),
            expected_revision: None,
        }
    }

    fn from_form(mut form: store::Command) -> Result<Self, MalformedRecord> {
        if let Some(revision) = form.expected_revision.take() {
            return Ok(Self::AtRevision(revision, Box::new(Self::from_form(form)?)));
        }
        Ok(match form.change.ok_or(MalformedRecord::Field("change"))? {
            Change::ApplyConfig(apply) => version_from(apply)?,
            Change::TryConfig(confirmed_commit) => {
                version_from(confirmed_commit.apply.unwrap_or_default())?
                    .awaiting_confirmation(confirmed_commit.within_ms)
            }
            Change::EndConfirmedCommit(end) => Self::EndConfirmedCommit {
                version: ConfigNumber(end.version),
                confirmed_by: end.confirmed_by,
                at_ms: end.at_ms,
            },
            Change::BeginEpoch(begin) => Self::BeginEpoch {
                node: NodeId(begin.node),
                name: begin.name,
                term: begin.term,
                lease: Duration::from_nanos(begin.lease_ns),
                above: Epoch(begin.above),
            },
            Change::EndEpoch(end) => Self::EndEpoch {
                epoch: Epoch(end.epoch),
                handover: required::<Handover>(end.handover, "handover")?,
            },
            Change::HandOver(form) => Self::HandOver {
                epoch: Epoch(form.epoch),
                since: Epoch(form.since),
                handover: required::<Handover>(form.handover, "handover")?,
            },
            Change::WatchHomes(watch) => {
                let servers = watch.homes.into_iter().map(watched_from);
                Self::WatchServers {
                    epoch: Epoch(watch.epoch),
                    servers: servers.collect::<Result<_, _>>()?,
                }
            }
            Change::Settle(commit) => {
                let services = commit.services.into_iter().map(committed_service_from);
                Self::CommitHashTable {
                    epoch: Epoch(commit.epoch),
                    services: services.collect::<Result<_, _>>()?,
                }
            }
            Change::MarkHashed(mark) => {
                let services = mark.services.into_iter().map(service_id);
                Self::MarkHashed {
                    epoch: Epoch(mark.epoch),
                    services: services.collect::<Result<_, _>>()?,
                }
            }
            Change::Lease(form) => Self::Lease {
                epoch: Epoch(form.epoch),
                change: lease_change_from(form)?,
            },
            Change::MoveAddresses(form) => Self::Move {
                epoch: Epoch(form.epoch),
                addresses: addresses_from(&form.addresses)?,
                to: Epoch(form.to),
                is_ecmp: form.is_ecmp,
            },
            Change::HomesRecorded(known) => Self::HashingRecorded {
                epoch: Epoch(known.epoch),
                version: known.version,
            },
            Change::Register(register) => Self::Register {
                node: NodeId(register.node),
                member: required::<MemberEntry>(register.member, "member")?,
            },
            Change::SetAtmState(set) => Self::SetAtmState {
                name: set.name,
                enabled: set.enabled,
                by: set.by,
                at_ms: set.at_ms,
            },
            Change::Verdicts(all) => Self::Verdicts {
                epoch: Epoch(all.epoch),
                verdicts: all
                    .verdicts
                    .into_iter()
                    .map(verdict_from)
                    .collect::<Result<_, _>>()?,
                at_ms: all.at_ms,
            },
            Change::SetRole(set) => Self::SetRole {
                epoch: Epoch(set.epoch),
                server: ServerId(narrow(set.server, "server")?),
                service: set.service,
                role: Named::from_number(set.role)?,
                at_ms: set.at_ms,
            },
            Change::SetAdminState(given) => Self::SetAdminState {
                key: required::<OverrideKey>(given.target, "target")?,
                action: match given.action.ok_or(MalformedRecord::Field("action"))? {
                    AdminStateForm::Enable(true) => AdminState::Enable,
                    AdminStateForm::Drain(sticky) => AdminState::Drain { sticky },
                    AdminStateForm::Disable(true) => AdminState::Disable,
                    AdminStateForm::Weight(weight) => {
                        AdminState::Weight(Some(narrow(weight, "weight")?))
                    }
                    AdminStateForm::WeightOfFile(true) => AdminState::Weight(None),
                    AdminStateForm::DrainUntil(store::DrainUntil { sticky, until_ms }) => {
                        AdminState::DrainUntil { sticky, until_ms }
                    }
                    AdminStateForm::EndDrain(true) => AdminState::EndDrain,
                    AdminStateForm::Percent(percent) => {
                        AdminState::Percent(narrow(percent, "percent")?)
                    }
                    AdminStateForm::Enable(false)
                    | AdminStateForm::EndDrain(false)
                    | AdminStateForm::Disable(false)
                    | AdminStateForm::WeightOfFile(false) => {
                        return Err(MalformedRecord::Field("action"));
                    }
                },
                by: given.by,
                at_ms: given.at_ms,
            },
            Change::Script(script) => Self::Script {
                epoch: Epoch(script.epoch),
                run: script.run,
                step: script.ended.map_or(ScriptStep::Begin, ScriptStep::End),
                at_ms: script.at_ms,
            },
            Change::Block(block) => {
                let (clients, block) = block_from(block)?;
                Self::Block { clients, block }
            }
            Change::Unblock(unblock) => Self::Unblock {
                clients: required(unblock.clients, "clients")?,
                by: unblock.by,
                at_ms: unblock.at_ms,
            },
            Change::EndBlocks(end) => Self::EndBlocks { at_ms: end.at_ms },
            Change::Revoke(revoked) => {
                let (serial, key) = revoked_from(revoked)?;
                Self::Revoke { serial, key }
            }
            Change::AddToken(token) => {
                let (id, token) = token_from(token)?;
                Self::AddToken { id, token }
            }
            Change::RevokeToken(store::RevokeToken { id, by, at_ms }) => {
                Self::RevokeToken { id, by, at_ms }
            }
            Change::ChangePart(change) => Self::ChangePart(Box::new(Stored::from_form(change)?)),
            Change::Merge(merge) => Self::Merge(Box::new(Stored::from_form(merge)?)),
            Change::Note(note) => Self::Note {
                at_ms: note.at_ms,
                kind: Named::from_number(note.kind)?,
                text: note.text,
            },
        })
    }
}

fn stored_version(
    version: &ConfigVersion,
    config: &Config,
    expected: Option<ConfigNumber>,
) -> store::ApplyConfig {
    store::ApplyConfig {
        version: Some(version.to_form()),
        config: Some(config.to_form()),
        expected: expected.map(|number| number.0),
    }
}

fn version_from(apply: store::ApplyConfig) -> Result<Control, MalformedRecord> {
    Ok(Control::ApplyConfig {
        version: required(apply.version, "version")?,
        config: Arc::new(required::<Config>(apply.config, "config")?),
        expected: apply.expected.map(ConfigNumber),
    })
}

pub(super) fn stored_block((clients, block): (&Prefix, &Block)) -> store::Block {
    store::Block {
        clients: Some(clients.to_form()),
        until_ms: block.until_ms,
        by: block.by.clone(),
        at_ms: block.at_ms,
    }
}

pub(super) fn block_from(form: store::Block) -> Result<(Prefix, Block), MalformedRecord> {
    let block = Block {
        until_ms: form.until_ms,
        by: form.by,
        at_ms: form.at_ms,
    };
    Ok((required(form.clients, "clients")?, block))
}

pub(super) fn stored_revoked((serial, key): (&String, &RevokedKey)) -> store::RevokedKey {
    store::RevokedKey {
        serial: serial.clone(),
        holder: key.holder.clone(),
        until_ms: key.until_ms,
        by: key.by.clone(),
        at_ms: key.at_ms,
    }
}

pub(super) fn revoked_from(
    form: store::RevokedKey,
) -> Result<(String, RevokedKey), MalformedRecord> {
    let key = RevokedKey {
        holder: form.holder,
        until_ms: form.until_ms,
        by: form.by,
        at_ms: form.at_ms,
    };
    Ok((form.serial, key))
}

pub(super) fn stored_token((id, token): (&String, &JoinToken)) -> store::JoinToken {
    store::JoinToken {
        id: id.clone(),
        role: token.role.to_number(),
        pool: token.pool.clone(),
        until_ms: token.until_ms,
        by: token.by.clone(),
        at_ms: token.at_ms,
    }
}

pub(super) fn token_from(form: store::JoinToken) -> Result<(String, JoinToken), MalformedRecord> {
    let token = JoinToken {
        role: Named::from_number(form.role)?,
        pool: form.pool,
        until_ms: form.until_ms,
        by: form.by,
        at_ms: form.at_ms,
    };
    Ok((form.id, token))
}

impl Stored for Prefix {
    type Form = store::Network;

    fn to_form(&self) -> store::Network {
        store::Network {
            address: super::to_bytes(self.address()),
            length: self.length().into(),
        }
    }

    fn from_form(form: store::Network) -> Result<Self, MalformedRecord> {
        let address = super::address(&form.address)?;
        Ok(Self::new(address, narrow(form.length, "length")?))
    }
}

impl Stored for ConfigVersion {
    type Form = store::Version;

    fn to_form(&self) -> store::Version {
        let hosts = self.hosts.iter().map(|(name, address)| store::HostAddress {
            name: name.clone(),
            address: super::to_bytes(*address),
        });
        store::Version {
            source: self.source.clone(),
            hosts: hosts.collect(),
            by: self.by.clone(),
            at_ms: self.at_ms,
        }
    }

    fn from_form(form: store::Version) -> Result<Self, MalformedRecord> {
        let hosts = form.hosts.into_iter();
        let hosts =
            hosts.map(|host| Ok::<_, MalformedRecord>((host.name, super::address(&host.address)?)));
        Ok(Self {
            source: form.source,
            hosts: hosts.collect::<Result<_, _>>()?,
            by: form.by,
            at_ms: form.at_ms,
        })
    }
}

impl Stored for CheckTarget {
    type Form = store::CheckTarget;

    fn to_form(&self) -> store::CheckTarget {
        store::CheckTarget {
            server: self.server.0.into(),
            service: self.service.clone(),
            vip: self.vip.map(super::to_bytes),
        }
    }

    fn from_form(form: store::CheckTarget) -> Result<Self, MalformedRecord> {
        Ok(Self {
            server: ServerId(narrow(form.server, "server")?),
            service: form.service,
            vip: form.vip.as_deref().map(super::address).transpose()?,
        })
    }
}

impl Stored for OverrideKey {
    type Form = store::Target;

    fn to_form(&self) -> store::Target {
        let Self { server, service } = self.clone();
        store::Target { server, service }
    }

    fn from_form(form: store::Target) -> Result<Self, MalformedRecord> {
        let store::Target { server, service } = form;
        Ok(Self { server, service })
    }
}

fn verdict_form(verdict: HealthVerdict) -> store::Verdict {
    store::Verdict {
        target: Some(verdict.target.to_form()),
        healthy: verdict.healthy,
        is_kept: verdict.is_kept,
        reason: verdict.reason,
    }
}

fn verdict_from(form: store::Verdict) -> Result<HealthVerdict, MalformedRecord> {
    Ok(HealthVerdict {
        target: required(form.target, "target")?,
        healthy: form.healthy,
        is_kept: form.is_kept,
        reason: form.reason,
    })
}
