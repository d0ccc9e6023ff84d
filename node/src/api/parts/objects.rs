//! Converts the objects of a part to and from the messages of the Admin service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use conf::{ForwardingMethod, Prefix, Protocol, Scheduler};
use model::config::parts::{PartChange, PartCheck, PartHost, PartPool, PartServer, PartService};
use proto::admin::v1;
use tonic::Status;

use super::super::errors;

/// Error messages quote at most this many characters of the input, so that they fit into a header.
const QUOTED_MAX: usize = 128;

/// Converts a request. Fails with `InvalidArgument` if one of its objects is malformed.
pub(super) fn change_from(
    request: v1::ChangePartRequest,
    by: String,
    at_ms: u64,
) -> Result<PartChange, Status> {
    let invalid = |field| move |why: String| errors::invalid_field(field, &why);
    let hosts = by_name(request.put_virtual_hosts, |it| &it.name, host_from);
    let pools = |pools| by_name(pools, |it: &v1::PartPool| &it.name, pool_from);
    let servers = request.delete_servers.into_iter();
    let change = PartChange {
        part: request.part,
        expected: request.expected_version,
        replaces: request.replace,
        delete_hosts: request.delete_virtual_hosts,
        delete_pools: request.delete_pools,
        delete_servers: servers.map(|it| (it.pool, it.server)).collect(),
        put_hosts: hosts.map_err(invalid("put_virtual_hosts"))?,
        put_pools: pools(request.put_pools).map_err(invalid("put_pools"))?,
        put_servers: pools(request.put_servers).map_err(invalid("put_servers"))?,
        dnat_on_servers: request.dnat_on_servers,
        by,
        at_ms,
    };
    change.check_form().map_err(Status::invalid_argument)?;
    Ok(change)
}

/// Converts a list of objects into a map. Fails if a name is repeated.
fn by_name<M, T>(
    messages: Vec<M>,
    name_of: impl Fn(&M) -> &String,
    convert: impl Fn(M) -> Result<T, String>,
) -> Result<BTreeMap<String, T>, String> {
    let mut objects = BTreeMap::new();
    for message in messages {
        let name = name_of(&message).clone();
        if objects.contains_key(&name) {
            return Err(format!("{} is given twice", quoted(&name)));
        }
        let object = convert(message).map_err(|why| format!("{}: {why}", quoted(&name)))?;
        objects.insert(name, object);
    }
    Ok(objects)
}

fn host_from(host: v1::PartVirtualHost) -> Result<Arc<PartHost>, String> {
    let services = host.services.into_iter().map(|service| {
        let name = quoted(&service.name);
        service_from(service).map_err(|why| format!("service {name}: {why}"))
    });
    Ok(Arc::new(PartHost {
        addresses: parse_all::<IpAddr, _>(&host.addresses, "an IP address")?,
        owner: host.owner,
        services: services.collect::<Result<_, _>>()?,
    }))
}

fn service_from(service: v1::PartService) -> Result<PartService, String> {
    let allow: BTreeSet<Prefix> = parse_all::<Prefix, _>(&service.allow, "a network")?;
    let seconds = Some(service.sticky_seconds).filter(|seconds| *seconds > 0);
    Ok(PartService {
        name: service.name,
        protocol: one_of("protocol", &service.protocol, &Protocol::NAMES)?,
        port: narrow("port", service.port)?,
        pool: service.pool,
        server_port: optional_port(service.server_port)?,
        scheduler: match service.scheduler.as_str() {
            "" => Scheduler::default(),
            name => one_of("scheduler", name, &Scheduler::NAMES)?,
        },
        persist: seconds.map(|seconds| Duration::from_secs(seconds.into())),
        allow: allow.into_iter().collect(),
        check: service.check.map(check_from).transpose()?,
        preferred: Vec::from_iter(BTreeSet::from_iter(service.preferred_servers)),
        resets_on_down: service.reset_on_down,
    })
}

fn check_from(check: v1::PartCheck) -> Result<PartCheck, String> {
    let is_http = one_of("check", &check.kind, &[("connect", false), ("http", true)])?;
    let http_path = match (is_http, check.path.is_empty()) {
        (true, true) => Some("/".to_owned()),
        (true, false) => Some(check.path),
        (false, true) => None,
        (false, false) => return Err("only an http check has a path".to_owned()),
    };
    Ok(PartCheck {
        port: optional_port(check.port)?,
        http_path,
        is_selective: check.selective,
    })
}

fn pool_from(pool: v1::PartPool) -> Result<Arc<PartPool>, String> {
    by_name(pool.servers, |it| &it.name, server_from).map(Arc::new)
}

fn server_from(server: v1::PartServer) -> Result<PartServer, String> {
    Ok(PartServer {
        addresses: parse_all::<IpAddr, _>(&server.addresses, "an IP address")?,
        method: one_of("method", &server.method, &ForwardingMethod::NAMES)?,
        weight: narrow("weight", server.weight.unwrap_or(1))?,
        is_drained: server.drained,
    })
}

fn parse_all<T: FromStr, C: FromIterator<T>>(texts: &[String], what: &str) -> Result<C, String> {
    let parse = |text: &String| {
        text.parse::<T>()
            .map_err(|_| format!("{} is not {what}", quoted(text)))
    };
    texts.iter().map(parse).collect()
}

fn one_of<T: Copy>(what: &str, given: &str, names: &[(&str, T)]) -> Result<T, String> {
    let found = names.iter().find(|(name, _)| *name == given);
    found.map(|(_, value)| *value).ok_or_else(|| {
        let names: Vec<&str> = names.iter().map(|(name, _)| *name).collect();
        format!("{} is no {what}: use {}", quoted(given), names.join(", "))
    })
}

fn narrow(what: &str, number: u32) -> Result<u16, String> {
    u16::try_from(number).map_err(|_| format!("a {what} is at most 65535, not {number}"))
}

fn optional_port(port: u32) -> Result<Option<u16>, String> {
    Ok(Some(narrow("port", port)?).filter(|port| *port > 0))
}

fn quoted(text: &str) -> String {
    let escaped: String = text.escape_default().take(QUOTED_MAX).collect();
    format!("\"{escaped}\"")
}

pub(super) fn host_to((name, host): (&String, &Arc<PartHost>)) -> v1::PartVirtualHost {
    v1::PartVirtualHost {
        name: name.clone(),
        addresses: texts(&host.addresses),
        owner: host.owner.clone(),
        services: host.services.iter().map(service_to).collect(),
    }
}

fn service_to(service: &PartService) -> v1::PartService {
    let scheduler = Some(service.scheduler).filter(|it| *it != Scheduler::default());
    let seconds = service.persist.unwrap_or_default().as_secs();
    v1::PartService {
        name: service.name.clone(),
        protocol: service.protocol.as_str().to_owned(),
        port: service.port.into(),
        pool: service.pool.clone(),
        server_port: service.server_port.unwrap_or(0).into(),
        scheduler: scheduler.map_or("", Scheduler::as_str).to_owned(),
        sticky_seconds: u32::try_from(seconds).unwrap_or(u32::MAX),
        allow: texts(&service.allow),
        check: service.check.as_ref().map(|check| v1::PartCheck {
            kind: check
                .http_path
                .as_ref()
                .map_or("connect", |_| "http")
                .to_owned(),
            port: check.port.unwrap_or(0).into(),
            path: check.http_path.clone().unwrap_or_default(),
            selective: check.is_selective,
        }),
        preferred_servers: service.preferred.clone(),
        reset_on_down: service.resets_on_down,
    }
}

pub(super) fn pool_to((name, pool): (&String, &Arc<PartPool>)) -> v1::PartPool {
    let servers = pool.iter().map(|(name, server)| v1::PartServer {
        name: name.clone(),
        addresses: texts(&server.addresses),
        method: server.method.as_str().to_owned(),
        weight: Some(server.weight.into()),
        drained: server.is_drained,
    });
    v1::PartPool {
        name: name.clone(),
        servers: servers.collect(),
    }
}

fn texts(all: &[impl ToString]) -> Vec<String> {
    all.iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn request() -> Value {
        json!({
            "put_virtual_hosts": [{
                "name": "web", "addresses": ["10.0.0.1", "fd00::1"], "owner": "a b/c",
                "services": [{
                    "name": "http", "protocol": "tcp", "port": 80, "pool": "p", "server_port": 8080,
                    "scheduler": "wlc", "sticky_seconds": 9, "allow": ["10.0.0.0/8", "fd00::7"],
                    "check": { "kind": "http", "port": 81, "path": "/ok", "selective": true },
                    "preferred_servers": ["s", "t"], "reset_on_down": true,
                }],
            }],
            "put_pools": [{
                "name": "p",
                "servers": [{
                    "name": "s", "addresses": ["10.0.1.1"], "method": "nat", "weight": 0,
                    "drained": true,
                }],
            }],
        })
    }

    fn convert(request: Value) -> Result<PartChange, Status> {
        change_from(serde_json::from_value(request).unwrap(), String::new(), 0)
    }

    #[test]
    fn objects_are_returned_as_they_were_given() {
        let change = convert(request()).unwrap();
        let hosts: Vec<_> = change.put_hosts.iter().map(host_to).collect();
        let pools: Vec<_> = change.put_pools.iter().map(pool_to).collect();
        let returned = json!({ "put_virtual_hosts": hosts, "put_pools": pools });
        assert_eq!(returned, request());
    }

    #[test]
    fn a_malformed_object_is_refused_with_a_short_message() {
        let service = "/put_virtual_hosts/0/services/0";
        let long = "\u{10ffff}".repeat(10_000);
        for (object, field, value) in [
            ("/put_virtual_hosts/0", "name", json!("other/web")),
            ("/put_virtual_hosts/0", "name", json!(long)),
            ("/put_virtual_hosts/0", "owner", json!("a\nb")),
            (
                "/put_virtual_hosts/0",
                "addresses",
                json!(["10.0.0.1", "10.0.0.2"]),
            ),
            (service, "port", json!(0)),
            (service, "port", json!(65_616)),
            (service, "protocol", json!("sctp")),
            (service, "allow", json!([""])),
            (service, "preferred_servers", json!(["a/b"])),
            (service, "check", json!({ "kind": "/bin/sh" })),
            (
                service,
                "check",
                json!({ "kind": "http", "path": "/ HTTP/1.1\r\nHost: x" }),
            ),
            (
                service,
                "check",
                json!({ "kind": "http", "path": "http://other/" }),
            ),
            ("/put_pools/0/servers/0", "addresses", json!(["db.example"])),
            ("/put_pools/0/servers/0", "addresses", json!(["127.0.0.1"])),
            (
                "/put_pools/0/servers/0",
                "addresses",
                json!(["::ffff:10.0.1.1"]),
            ),
            ("/put_pools/0/servers/0", "name", json!("-rf")),
        ] {
            let mut request = request();
            request.pointer_mut(object).unwrap()[field] = value.clone();
            let status = convert(request).unwrap_err();
            assert_eq!(status.code(), tonic::Code::InvalidArgument, "{value}");
            assert!(status.message().len() < 1000, "{field}");
        }
    }
}
