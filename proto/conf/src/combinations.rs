//! The table of the `Service` options that do not combine with other settings. Any pair that is not
//! listed here works.

use crate::{Replication, Service};

/// A circumstance in which an option does not work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum With {
    PerPacket,
    NotSticky,
    Udp,
    /// The check is `none`.
    NoAgent,
    /// The check is `none`, or `connect` without a text.
    SilentAgent,
    /// The check uses TLS neither by `tls=` nor by its port, or is a custom program.
    NoTls,
    /// The check goes to the server's own address, whatever `check=` says.
    NotAtVip,
    /// The check is `none`, `dns` or `grpc`.
    AgentWithoutLogin,
    /// The check is `connect`, and its text has no `{password}`.
    ConnectWithoutPassword,
    NotHttp,
    NotConnect,
    /// The check is not `http`, `connect` or `dns`.
    NoComparison,
    NotDns,
    NeitherDnsNorGrpc,
    NotDatabase,
    /// A virtual host or a part with `active=all` offers the service. `config check` refuses these
    /// combinations, and warns of the others.
    ActiveAll,
}

/// The combinations that do not work: the option, the circumstance, and the remedy.
#[rustfmt::skip]
pub(crate) const CONFLICTS: &[(&str, With, &str)] = &[
    ("sticky", With::PerPacket, NO_TRACKING),
    ("replication=", With::PerPacket, NO_TRACKING),
    ("max-per-client=", With::PerPacket, NO_TRACKING),
    ("timeout=", With::PerPacket, NO_TRACKING),
    ("log=", With::PerPacket, NO_TRACKING),
    ("persist=", With::NotSticky, "add `sticky`, or remove the option"),
    ("mask=", With::NotSticky, "add `sticky`, or remove the option"),
    ("sticky-group=", With::NotSticky, "add `sticky`, or remove the option"),
    ("observe=", With::Udp, "only TCP has handshakes; remove the option"),
    ("on-down=reset", With::Udp, "only TCP has resets; remove the option"),
    ("tls=", With::SilentAgent,
        "this check sends nothing that could be encrypted; remove the option"),
    ("server-name=", With::SilentAgent, "this check sends no server name; remove the option"),
    ("agent-login=", With::AgentWithoutLogin, "this check does not log in; remove the option"),
    ("agent-login=", With::ConnectWithoutPassword,
        "write `{password}` in the text of `send=`, or remove the option"),
    ("agent-path=", With::NotHttp, "only `http` requests a path; remove the option"),
    ("expect=", With::NoComparison,
        "only `http`, `connect` and `dns` compare the reply with it; remove the option"),
    ("expect-body=", With::NotHttp, "only `http` receives a body; `connect` takes `expect=`"),
    ("send=", With::NotConnect,
        "only `connect` sends a text; use that check, or remove the option"),
    ("query=", With::NeitherDnsNorGrpc, "only `dns` and `grpc` ask for a name; remove the option"),
    ("query-type=", With::NotDns, "only `dns` asks for records; remove the option"),
    ("database=", With::NotDatabase,
        "only `postgresql` and `mysql` open a database; remove the option"),
    ("verify=", With::NoTls, "use a built-in check with `tls=`, or remove the option"),
    ("check=vip", With::NotAtVip,
        "this check can only go to the server's own address; remove the option"),
    ("check-port=", With::NoAgent, "nothing is checked; remove the option"),
    ("check=", With::NoAgent, "nothing is checked; remove the option"),
    ("standby=", With::ActiveAll,
        "one ATM must switch all clients at once; use another virtual host"),
    ("sticky", With::ActiveAll, "use `scheduler=sh` instead, or another virtual host"),
    ("replication=", With::ActiveAll, "the ATMs must agree on each connection; remove the option"),
];

const NO_TRACKING: &str = "`per-packet` tracks no connections; remove one of the two";

/// Returns the first option of a service that is not possible with `active=all`, and the remedy.
pub(crate) fn against_active_all(service: &Service) -> Option<(&'static str, &'static str)> {
    let has = |option| match option {
        "standby=" => service.is_single_writer(),
        "sticky" => service.sticky,
        "replication=" => service.replication != Replication::Quorum,
        _ => false,
    };
    let mut conflicts = CONFLICTS.iter();
    let found = conflicts.find(|(option, with, _)| *with == With::ActiveAll && has(option));
    found.map(|(option, _, help)| (*option, *help))
}
