//! Names the servers, and writes their `Server` lines.

use std::collections::{BTreeMap, BTreeSet};

use conf::HostAddr;

use crate::comments::todo_comment;
use crate::endpoint;
use crate::statement::Statement;

/// The length of a server's name that leaves room for its port and a serial number.
const STEM_BYTES_MAX: usize = conf::NAME_BYTES_MAX - "-65535-99999".len();

/// The servers of all services.
#[derive(Default)]
pub(crate) struct Servers {
    all: BTreeMap<ServerKey, ImportedServer>,
    names: Names,
}

/// The parts of a `Server` line that tell servers apart.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServerKey {
    pub(crate) host: HostAddr,
    pub(crate) method: &'static str,
    /// The port of a `nat` server, if it differs from the service's.
    pub(crate) port: Option<u16>,
}

pub(crate) struct ImportedServer {
    pub(crate) name: String,
    pub(crate) ping: bool,
    /// True for an ATM whose address the files do not give.
    is_unknown: bool,
}

impl Servers {
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Returns the hosts of the `nat` servers.
    pub(crate) fn behind_nat(&self) -> impl Iterator<Item = &HostAddr> {
        let keys = self.all.keys().filter(|key| key.method == "nat");
        keys.map(|key| &key.host)
    }

    pub(crate) fn add(&mut self, key: &ServerKey) -> &mut ImportedServer {
        self.all.entry(key.clone()).or_insert_with(|| {
            let mut stem = format!("rs-{}", key.host).replace(':', "_");
            stem.truncate(STEM_BYTES_MAX);
            stem.extend(key.port.map(|port| format!("-{port}")));
            ImportedServer {
                name: self.names.make_unique(stem),
                ping: false,
                is_unknown: false,
            }
        })
    }

    /// Adds a server on the host of each ATM, and returns their names.
    pub(crate) fn add_atms(&mut self, atms: &[Option<String>]) -> Vec<String> {
        let names = atms.iter().enumerate().map(|(index, atm)| {
            let known = atm.as_deref().and_then(endpoint::parse_host);
            let is_unknown = known.is_none();
            let server = self.add(&ServerKey {
                host: known.unwrap_or_else(|| HostAddr::Name(format!("atm-{}", index + 1))),
                method: "tunnel",
                port: None,
            });
            server.is_unknown = is_unknown;
            server.name.clone()
        });
        names.collect()
    }

    /// Returns the lines of the `Servers` block. `is_virtual` accepts the virtual addresses.
    pub(crate) fn write(&self, is_virtual: impl Fn(&HostAddr) -> bool) -> String {
        let mut lines = String::new();
        for (key, server) in &self.all {
            let mut host = key.host.to_string();
            if matches!(key.host, HostAddr::Address(it) if it.is_loopback())
                || is_virtual(&key.host)
            {
                lines += &todo_comment(
                    "Write the host's own address, at which the other hosts reach it.",
                );
                host = "<address>".to_owned();
            } else if server.is_unknown {
                lines += "  # One of the routers, as in its AddAtm line.\n";
                host = "<address>".to_owned();
            }
            let port = key.port.map(|port| format!(" port={port}"));
            let (port, ping) = (
                port.unwrap_or_default(),
                if server.ping { "" } else { " noping" },
            );
            lines += &format!(
                "  Server {} {host} {}{port}{ping}\n",
                server.name, key.method
            );
        }
        lines
    }
}

/// Hands out names that differ from each other.
#[derive(Default)]
pub(crate) struct Names {
    counts: BTreeMap<String, usize>,
    given: BTreeSet<String>,
}

impl Names {
    /// Returns `stem`, with a serial number if it is taken.
    pub(crate) fn make_unique(&mut self, stem: String) -> String {
        let mut name = stem.clone();
        let count = self.counts.entry(stem.clone()).or_insert(1);
        while !self.given.insert(name.clone()) {
            *count += 1;
            name = format!("{stem}-{count}");
        }
        name
    }
}

/// Returns the forwarding method of the innermost of `scopes` that has one of the `keywords`.
pub(crate) fn find_method(scopes: &[&Statement], keywords: &str) -> Option<&'static str> {
    let read = |scope: &Statement| {
        let line = scope.find(keywords)?;
        let method = match line.take(1) {
            "DR" => "direct",
            "TUN" => "tunnel",
            "NAT" => "nat",
            "FNAT" => {
                line.todo(
                    "Changed: these servers now see the clients' addresses, and reply through the \
                     gateway. For full NAT, give each Server `source=`, and remove the NAT block.",
                );
                "nat"
            }
            _ => {
                line.todo(
                    "Left out: the method is not NAT, DR or TUN in capitals, nor gate, ipip or \
                     masq in ldirectord. keepalived then uses NAT. Check the Server lines.",
                );
                return None;
            }
        };
        match (line.word(2), line.word(3)) {
            ("type", "ipip") => _ = line.take(3 + usize::from(line.word(4) == "nocsum")),
            ("type", "gue" | "gre") => {
                line.take_all();
                line.todo(crate::reasons::TUNNEL);
            }
            _ => {}
        }
        Some(method)
    };
    scopes.iter().fold(None, |inner, it| inner.or(read(it)))
}
