//! Converts a configuration to and from the messages in `atm/store/v1/config.proto`.

use std::net::IpAddr;
use std::time::Duration;

use super::{
    MalformedRecord, Named, Stored, address, address4, address6, forms, from_forms, millis, narrow,
    port_ranges, ports, required, to_bytes,
};
use conf::{
    Active, AddAtm, AddCheck, AddServer, Agent, AgentOptions, Announce, AtmPool, Config, HostAddr,
    Nat, Network6, Notify, Offer, Outbound, PrefixLength, Program, Server, ServerPool, Service,
    TieBreaker, UserCheck, VirtualHost,
};

impl Stored for Config {
    type Form = store::Config;

    fn to_form(&self) -> store::Config {
        let Self {
            network_mask,
            nat,
            user_checks,
            notify,
            services,
            servers,
            server_pools,
            atm_pool,
            virtual_hosts,
            parts,
        } = self;
        store::Config {
            network_mask: network_mask.map(|mask| mask.0.into()),
            nat: nat.as_ref().map(Stored::to_form),
            user_checks: forms(user_checks),
            notify: forms(notify),
            services: forms(services),
            servers: forms(servers),
            server_pools: forms(server_pools),
            atm_pool: Some(atm_pool.to_form()),
            virtual_hosts: forms(virtual_hosts),
            parts: forms(parts),
        }
    }

    fn from_form(form: store::Config) -> Result<Self, MalformedRecord> {
        Ok(Self {
            network_mask: form
                .network_mask
                .map(|length| prefix(length, 32))
                .transpose()?
                .map(PrefixLength),
            nat: form.nat.map(Nat::from_form).transpose()?,
            user_checks: from_forms(form.user_checks)?,
            notify: from_forms(form.notify)?,
            services: from_forms(form.services)?,
            servers: from_forms(form.servers)?,
            server_pools: from_forms(form.server_pools)?,
            atm_pool: required(form.atm_pool, "atm_pool")?,
            virtual_hosts: from_forms(form.virtual_hosts)?,
            parts: from_forms(form.parts)?,
        })
    }
}

fn prefix(length: u32, most: u8) -> Result<u8, MalformedRecord> {
    narrow(length, "prefix length").and_then(|length| {
        if length <= most {
            Ok(length)
        } else {
            Err(MalformedRecord::Field("prefix length"))
        }
    })
}

impl Stored for Nat {
    type Form = store::Nat;

    fn to_form(&self) -> store::Nat {
        let Self {
            subnet,
            subnet6,
            gateway,
            gateway6,
            outbound,
        } = self;
        store::Nat {
            subnet: subnet.map(|(network, mask)| store::Network {
                address: to_bytes(network.into()),
                length: mask.0.into(),
            }),
            subnet6: subnet6.map(|network| store::Network {
                address: to_bytes(network.address().into()),
                length: network.length().into(),
            }),
            gateway: gateway.map(|gateway| to_bytes(gateway.into())),
            gateway6: gateway6.map(|gateway| to_bytes(gateway.into())),
            outbound: outbound
                .iter()
                .map(|line| store::Outbound {
                    servers: line.servers.clone(),
                    from: to_bytes(line.from),
                })
                .collect(),
        }
    }

    fn from_form(form: store::Nat) -> Result<Self, MalformedRecord> {
        let subnet = form.subnet.map(|network| {
            Ok::<_, MalformedRecord>((
                address4(&network.address)?,
                PrefixLength(prefix(network.length, 32)?),
            ))
        });
        let subnet6 = form.subnet6.map(|network| {
            Ok::<_, MalformedRecord>(Network6::new(
                address6(&network.address)?,
                prefix(network.length, 128)?,
            ))
        });
        Ok(Self {
            subnet: subnet.transpose()?,
            subnet6: subnet6.transpose()?,
            gateway: form.gateway.as_deref().map(address4).transpose()?,
            gateway6: form.gateway6.as_deref().map(address6).transpose()?,
            outbound: form
                .outbound
                .into_iter()
                .map(|line| {
                    Ok(Outbound {
                        from: address(&line.from)?,
                        servers: line.servers,
                    })
                })
                .collect::<Result<_, MalformedRecord>>()?,
        })
    }
}

impl Stored for UserCheck {
    type Form = store::UserCheck;

    fn to_form(&self) -> store::UserCheck {
        let Self {
            name,
            check,
            up,
            down,
        } = self;
        store::UserCheck {
            name: name.clone(),
            check: Some(check.to_form()),
            up: up.as_ref().map(Stored::to_form),
            down: down.as_ref().map(Stored::to_form),
        }
    }

    fn from_form(form: store::UserCheck) -> Result<Self, MalformedRecord> {
        Ok(Self {
            name: form.name,
            check: required(form.check, "check")?,
            up: form.up.map(Program::from_form).transpose()?,
            down: form.down.map(Program::from_form).transpose()?,
        })
    }
}

impl Stored for Notify {
    type Form = store::Notify;

    fn to_form(&self) -> store::Notify {
        store::Notify {
            program: Some(self.program.to_form()),
            states: self.states.iter().copied().map(Named::to_number).collect(),
            args: self.args.clone(),
            events: self.events.clone(),
            ignores_status: self.ignores_status,
        }
    }

    fn from_form(form: store::Notify) -> Result<Self, MalformedRecord> {
        Ok(Self {
            program: required(form.program, "program")?,
            states: form
                .states
                .into_iter()
                .map(Named::from_number)
                .collect::<Result<_, _>>()?,
            args: form.args,
            events: form.events,
            ignores_status: form.ignores_status,
        })
    }
}

impl Stored for Program {
    type Form = store::Program;

    fn to_form(&self) -> store::Program {
        let Self { path, user } = self.clone();
        store::Program { path, user }
    }

    fn from_form(form: store::Program) -> Result<Self, MalformedRecord> {
        let store::Program { path, user } = form;
        Ok(Self { path, user })
    }
}

impl Stored for Agent {
    type Form = store::Agent;

    fn to_form(&self) -> store::Agent {
        use store::agent::Kind;
        let (kind, program) = match self {
            Self::Http => (Kind::Http, ""),
            Self::Connect => (Kind::Connect, ""),
            Self::None => (Kind::None, ""),
            Self::User(program) => (Kind::Program, program.as_str()),
        };
        store::Agent {
            kind: kind.into(),
            program: program.to_owned(),
        }
    }

    fn from_form(form: store::Agent) -> Result<Self, MalformedRecord> {
        use store::agent::Kind;
        match form.kind() {
            Kind::Http => Ok(Self::Http),
            Kind::Connect => Ok(Self::Connect),
            Kind::None => Ok(Self::None),
            Kind::Program => Ok(Self::User(form.program)),
            Kind::Unspecified => Err(MalformedRecord::Field("agent")),
        }
    }
}

impl Stored for Service {
    type Form = store::ServiceLine;

    fn to_form(&self) -> store::ServiceLine {
        let Self {
            name,
            protocol,
            ports,
            agent,
            check_port,
            check_protocol,
            checks,
            sticky,
            scheduler,
            replication,
            persist,
            mask,
            mask6,
            sticky_group,
            fallbacks,
            uses_all_backups,
            on_down,
            max_per_client,
            allow,
            slow_start,
            idle_timeout,
            waits_for_log,
            passive_checks,
            logs_one_in,
            silent,
            tls,
            per_packet,
            agent_options,
        } = self;
        store::ServiceLine {
            name: name.clone(),
            protocol: protocol.to_number(),
            ports: port_ranges(ports),
            agent: Some(agent.to_form()),
            sticky: *sticky,
            scheduler: scheduler.to_number(),
            replication: replication.to_number(),
            persist_ms: persist.map(millis),
            mask: mask.map(Into::into),
            mask6: mask6.map(Into::into),
            sticky_group: sticky_group.clone(),
            fallback: fallbacks.first().cloned(),
            further_fallbacks: fallbacks.iter().skip(1).cloned().collect(),
            uses_all_backups: *uses_all_backups,
            on_down: on_down.to_number(),
            tls: tls.map(Named::to_number),
            silent: *silent,
            max_per_client: *max_per_client,
            allow: forms(allow),
            slow_start_ms: slow_start.map(millis),
            idle_timeout_ms: idle_timeout.map(millis),
            waits_for_log: *waits_for_log,
            no_passive_checks: !*passive_checks,
            logs_one_in: *logs_one_in,
            check_port: check_port.map(Into::into),
            check_protocol: check_protocol.map(Named::to_number),
            checks: forms(checks),
            per_packet: *per_packet,
            agent_path: agent_options.path.clone(),
            server_name: agent_options.server_name.clone(),
            expect: agent_options.expect.clone(),
            expect_body: agent_options.expect_body.clone(),
            send: agent_options.send.clone(),
            standby: agent_options.standby.clone(),
            agent_login: agent_options.login.clone(),
            check_at_vip: agent_options.at_vip,
            query: agent_options.query.clone(),
            query_type: agent_options.query_type.clone(),
            database: agent_options.database.clone(),
            verify: agent_options.verify.clone(),
        }
    }

    fn from_form(form: store::ServiceLine) -> Result<Self, MalformedRecord> {
        Ok(Self {
            name: form.name,
            protocol: Named::from_number(form.protocol)?,
            ports: ports(form.ports)?,
            agent: required(form.agent, "agent")?,
            sticky: form.sticky,
            scheduler: Named::from_number(form.scheduler)?,
            replication: Named::from_number(form.replication)?,
            persist: form.persist_ms.map(Duration::from_millis),
            mask: form.mask.map(|mask| prefix(mask, 128)).transpose()?,
            mask6: form.mask6.map(|mask| prefix(mask, 128)).transpose()?,
            sticky_group: form.sticky_group,
            fallbacks: form
                .fallback
                .into_iter()
                .chain(form.further_fallbacks)
                .collect(),
            uses_all_backups: form.uses_all_backups,
            on_down: Named::from_number(form.on_down)?,
            silent: form.silent,
            max_per_client: form.max_per_client,
            allow: from_forms(form.allow)?,
            slow_start: form.slow_start_ms.map(Duration::from_millis),
            idle_timeout: form.idle_timeout_ms.map(Duration::from_millis),
            waits_for_log: form.waits_for_log,
            passive_checks: !form.no_passive_checks,
            logs_one_in: form.logs_one_in,
            tls: form.tls.map(Named::from_number).transpose()?,
            check_port: form
                .check_port
                .map(|port| narrow(port, "check_port"))
                .transpose()?,
            check_protocol: form.check_protocol.map(Named::from_number).transpose()?,
            checks: from_forms(form.checks)?,
            per_packet: form.per_packet,
            agent_options: AgentOptions {
                path: form.agent_path,
                server_name: form.server_name,
                expect: form.expect,
                expect_body: form.expect_body,
                send: form.send,
                standby: form.standby,
                login: form.agent_login,
                at_vip: form.check_at_vip,
                query: form.query,
                query_type: form.query_type,
                database: form.database,
                verify: form.verify,
            },
        })
    }
}

impl Stored for AddCheck {
    type Form = store::AddCheck;

    fn to_form(&self) -> store::AddCheck {
        let AgentOptions {
            path,
            server_name,
            expect,
            expect_body,
            send,
            standby: _,
            login,
            at_vip,
            query,
            query_type,
            database,
            verify,
        } = self.options.clone();
        store::AddCheck {
            protocol: self.protocol.to_number(),
            port: self.port.into(),
            agent: Some(self.agent.to_form()),
            tls: self.tls.map(Named::to_number),
            agent_path: path,
            server_name,
            expect,
            expect_body,
            send,
            agent_login: login,
            check_at_vip: at_vip,
            query,
            query_type,
            database,
            verify,
        }
    }

    fn from_form(form: store::AddCheck) -> Result<Self, MalformedRecord> {
        Ok(Self {
            protocol: Named::from_number(form.protocol)?,
            port: narrow(form.port, "port")?,
            agent: required(form.agent, "agent")?,
            tls: form.tls.map(Named::from_number).transpose()?,
            options: AgentOptions {
                path: form.agent_path,
                server_name: form.server_name,
                expect: form.expect,
                expect_body: form.expect_body,
                send: form.send,
                standby: None,
                login: form.agent_login,
                at_vip: form.check_at_vip,
                query: form.query,
                query_type: form.query_type,
                database: form.database,
                verify: form.verify,
            },
        })
    }
}

impl Stored for HostAddr {
    type Form = store::Host;

    fn to_form(&self) -> store::Host {
        use store::host::Host as Form;
        store::Host {
            host: Some(match self {
                Self::Address(address) => Form::Address(to_bytes(*address)),
                Self::Name(name) => Form::Name(name.clone()),
            }),
        }
    }

    fn from_form(form: store::Host) -> Result<Self, MalformedRecord> {
        use store::host::Host as Form;
        match form.host {
            Some(Form::Address(bytes)) => Ok(Self::Address(address(&bytes)?)),
            Some(Form::Name(name)) => Ok(Self::Name(name)),
            None => Err(MalformedRecord::Field("host")),
        }
    }
}

impl Stored for Server {
    type Form = store::ServerLine;

    fn to_form(&self) -> store::ServerLine {
        let Self {
            name,
            host,
            method,
            source,
            port,
            noping,
        } = self;
        store::ServerLine {
            name: name.clone(),
            host: Some(host.to_form()),
            method: method.to_number(),
            source: source.map(to_bytes),
            port: port.map(Into::into),
            noping: *noping,
        }
    }

    fn from_form(form: store::ServerLine) -> Result<Self, MalformedRecord> {
        Ok(Self {
            name: form.name,
            host: required(form.host, "host")?,
            method: Named::from_number(form.method)?,
            source: form.source.as_deref().map(address).transpose()?,
            port: form.port.map(|port| narrow(port, "port")).transpose()?,
            noping: form.noping,
        })
    }
}

impl Stored for AddServer {
    type Form = store::AddServer;

    fn to_form(&self) -> store::AddServer {
        let offers = self.offers.iter().map(|offer| store::Offer {
            service: offer.service.clone(),
            weight: offer.weight.into(),
            max_connections: offer.max_connections,
        });
        store::AddServer {
            server: self.server.clone(),
            offers: offers.collect(),
            is_backup: self.is_backup,
        }
    }

    fn from_form(form: store::AddServer) -> Result<Self, MalformedRecord> {
        let offers = form.offers.into_iter().map(|offer| {
            Ok(Offer {
                service: offer.service,
                weight: narrow(offer.weight, "weight")?,
                max_connections: offer.max_connections,
            })
        });
        Ok(Self {
            server: form.server,
            offers: offers.collect::<Result<_, MalformedRecord>>()?,
            is_backup: form.is_backup,
        })
    }
}

impl Stored for ServerPool {
    type Form = store::ServerPool;

    fn to_form(&self) -> store::ServerPool {
        let Self {
            name,
            servers,
            check_server_frequency,
            check_server_timeout,
            check_port_frequency,
            check_port_timeout,
            rise,
            fall,
        } = self;
        store::ServerPool {
            name: name.clone(),
            servers: forms(servers),
            check_server_frequency_ms: millis(*check_server_frequency),
            check_server_timeout_ms: millis(*check_server_timeout),
            check_port_frequency_ms: millis(*check_port_frequency),
            check_port_timeout_ms: millis(*check_port_timeout),
            rise: *rise,
            fall: *fall,
        }
    }

    fn from_form(form: store::ServerPool) -> Result<Self, MalformedRecord> {
        Ok(Self {
            name: form.name,
            servers: from_forms(form.servers)?,
            check_server_frequency: Duration::from_millis(form.check_server_frequency_ms),
            check_server_timeout: Duration::from_millis(form.check_server_timeout_ms),
            check_port_frequency: Duration::from_millis(form.check_port_frequency_ms),
            check_port_timeout: Duration::from_millis(form.check_port_timeout_ms),
            rise: form.rise,
            fall: form.fall,
        })
    }
}

impl Stored for AddAtm {
    type Form = store::AddAtm;

    fn to_form(&self) -> store::AddAtm {
        store::AddAtm {
            host: Some(self.host.to_form()),
            witness: self.witness,
            name: self.given_name.clone(),
        }
    }

    fn from_form(form: store::AddAtm) -> Result<Self, MalformedRecord> {
        Ok(Self {
            host: required(form.host, "host")?,
            witness: form.witness,
            given_name: form.name,
        })
    }
}

impl Stored for AtmPool {
    type Form = store::AtmPool;

    fn to_form(&self) -> store::AtmPool {
        use store::atm_pool::TieBreaker as Form;
        let Self {
            name,
            atms,
            tie_breaker,
            preempt,
            tracks,
            send_arp_delay,
            heartbeat_delay,
            max_lost_heartbeats,
            num_connections,
            num_servers,
            num_services,
            connection_timeout,
        } = self;
        store::AtmPool {
            name: name.clone(),
            atms: forms(atms),
            tie_breaker: match tie_breaker {
                TieBreaker::None => None,
                TieBreaker::Gateway => Some(Form::TieBreakerGateway(true)),
                TieBreaker::Address(address) => Some(Form::TieBreakerAddress(to_bytes(*address))),
            },
            preempt_ms: preempt.map(millis),
            tracks: forms(tracks),
            send_arp_delay_ms: millis(*send_arp_delay),
            heartbeat_delay_ms: millis(*heartbeat_delay),
            max_lost_heartbeats: *max_lost_heartbeats,
            num_connections: *num_connections,
            num_servers: *num_servers,
            num_services: *num_services,
            connection_timeout_ms: millis(*connection_timeout),
        }
    }

    fn from_form(form: store::AtmPool) -> Result<Self, MalformedRecord> {
        use store::atm_pool::TieBreaker as Form;
        Ok(Self {
            name: form.name,
            atms: from_forms(form.atms)?,
            tie_breaker: match form.tie_breaker {
                None => TieBreaker::None,
                Some(Form::TieBreakerGateway(_)) => TieBreaker::Gateway,
                Some(Form::TieBreakerAddress(bytes)) => TieBreaker::Address(address(&bytes)?),
            },
            preempt: form.preempt_ms.map(Duration::from_millis),
            tracks: from_forms(form.tracks)?,
            send_arp_delay: Duration::from_millis(form.send_arp_delay_ms),
            heartbeat_delay: Duration::from_millis(form.heartbeat_delay_ms),
            max_lost_heartbeats: form.max_lost_heartbeats,
            num_connections: form.num_connections,
            num_servers: form.num_servers,
            num_services: form.num_services,
            connection_timeout: Duration::from_millis(form.connection_timeout_ms),
        })
    }
}

/// Decodes the two stored flags of `announce=`.
pub(super) const fn announce(by_bgp: bool, is_anycast: bool) -> Announce {
    match (by_bgp, is_anycast) {
        (false, _) => Announce::Arp,
        (true, false) => Announce::Bgp,
        (true, true) => Announce::Anycast,
    }
}

pub(super) fn verify_to_form(verify: conf::Verify) -> i32 {
    i32::from(match verify {
        conf::Verify::All => store::Verify::Unspecified,
        conf::Verify::Possible => store::Verify::Possible,
        conf::Verify::None => store::Verify::None,
    })
}

pub(super) fn verify_from_form(form: i32) -> Result<conf::Verify, MalformedRecord> {
    let mut all = conf::Verify::NAMES.into_iter().map(|(_, verify)| verify);
    all.find(|it| verify_to_form(*it) == form)
        .ok_or(MalformedRecord::Field("verify"))
}

impl Stored for VirtualHost {
    type Form = store::VirtualHost;

    fn to_form(&self) -> store::VirtualHost {
        let Self {
            host,
            silent,
            is_floating,
            announce,
            announce_overrides,
            active,
            prefer,
            verify,
            ports,
            notify,
            claim,
            tracks,
            addresses,
            devices,
            prefix_lengths,
            routes,
            rules,
            atm_pool,
            server_pools,
            services: _,
        } = self;
        let devices = devices.iter().map(|(address, interface)| store::Device {
            address: to_bytes(*address),
            interface: interface.clone(),
        });
        let prefix_lengths = prefix_lengths
            .iter()
            .map(|(address, length)| store::Network {
                address: to_bytes(*address),
                length: (*length).into(),
            });
        let overrides = announce_overrides.iter();
        let overrides = overrides.map(|(address, announce)| store::AnnounceOverride {
            address: to_bytes(*address),
            by_bgp: announce.uses_bgp(),
            is_anycast: *announce == Announce::Anycast,
        });
        store::VirtualHost {
            announces_by_bgp: announce.uses_bgp(),
            is_anycast: *announce == Announce::Anycast,
            announce_overrides: overrides.collect(),
            is_active_on_all: *active == Active::All,
            prefer: prefer.clone(),
            verify: verify_to_form(*verify),
            ports: port_ranges(ports),
            claim: claim.as_ref().map(|it| it.program.to_form()),
            claim_args: claim.iter().flat_map(|it| it.args.clone()).collect(),
            notify: forms(notify),
            tracks: forms(tracks),
            is_floating: *is_floating,
            prefix_lengths: prefix_lengths.collect(),
            routes: forms(routes),
            rules: forms(rules),
            devices: devices.collect(),
            host: Some(host.to_form()),
            addresses: addresses.iter().copied().map(to_bytes).collect(),
            atm_pool: atm_pool.clone(),
            server_pools: server_pools.clone(),
            silent: *silent,
        }
    }

    fn from_form(form: store::VirtualHost) -> Result<Self, MalformedRecord> {
        let addresses = form.addresses.iter().map(|bytes| address(bytes));
        Ok(Self {
            host: required(form.host, "host")?,
            announce: announce(form.announces_by_bgp, form.is_anycast),
            announce_overrides: (form.announce_overrides.iter())
                .map(|it| Ok((address(&it.address)?, announce(it.by_bgp, it.is_anycast))))
                .collect::<Result<_, MalformedRecord>>()?,
            silent: form.silent,
            active: if form.is_active_on_all {
                Active::All
            } else {
                Active::One
            },
            prefer: form.prefer,
            verify: verify_from_form(form.verify)?,
            ports: ports(form.ports)?,
            claim: form
                .claim
                .map(Program::from_form)
                .transpose()?
                .map(|program| conf::Claim {
                    program,
                    args: form.claim_args,
                }),
            notify: from_forms(form.notify)?,
            tracks: from_forms(form.tracks)?,
            is_floating: form.is_floating,
            prefix_lengths: form
                .prefix_lengths
                .iter()
                .map(|vip| Ok((address(&vip.address)?, prefix(vip.length, 128)?)))
                .collect::<Result<_, MalformedRecord>>()?,
            routes: from_forms(form.routes)?,
            rules: from_forms(form.rules)?,
            devices: form
                .devices
                .into_iter()
                .map(|device| Ok((address(&device.address)?, device.interface)))
                .collect::<Result<_, MalformedRecord>>()?,
            addresses: addresses.collect::<Result<Vec<IpAddr>, _>>()?,
            atm_pool: form.atm_pool,
            server_pools: form.server_pools,
            services: [].into(),
        })
    }
}
