//! The access control table, which maps each gRPC method to the role that it requires.

use trust::Role;

/// The only method that needs no role. It is available only on TLS connections without a client
/// certificate.
pub(super) const JOIN: &str = "/atm.join.v1.JoinService/Join";

/// The minimum role for every method of every service.
const CALLS: [(&str, Role, &[&str]); 10] = [
    (
        "atm.admin.v1.AdminService",
        Role::Viewer,
        &[
            "ExplainServer",
            "FollowConnections",
            "GetConfig",
            "GetCounters",
            "GetDigest",
            "GetPart",
            "GetStatus",
            "GetTraffic",
            "ListConnections",
            "ListEvents",
            "ListStickyClients",
            "ListTopClients",
            "OpenConsole",
            "PreviewConfig",
            "Trace",
        ],
    ),
    (
        "atm.admin.v1.AdminService",
        Role::Operator,
        &[
            "BlockClients",
            "ChangeOwnServer",
            "ForgetClients",
            "LiftBan",
            "SetAtmState",
            "SetServerState",
            "Switchover",
        ],
    ),
    (
        "atm.admin.v1.AdminService",
        Role::Admin,
        &[
            "AddServer",
            "AdmitHost",
            "ApplyConfig",
            "ChangePart",
            "ConfirmConfig",
            "CreateToken",
            "ForgetAtm",
            "GetReport",
            "ListTokens",
            "ReloadConfig",
            "RemoveServer",
            "RevokeKey",
            "RevokeToken",
            "RotateAuthority",
            "StartDrill",
        ],
    ),
    (
        "grpc.reflection.v1.ServerReflection",
        Role::Viewer,
        &["ServerReflectionInfo"],
    ),
    (
        "grpc.reflection.v1alpha.ServerReflection",
        Role::Viewer,
        &["ServerReflectionInfo"],
    ),
    (
        "atm.peer.v1.PeerService",
        Role::Peer,
        &[
            "Announce",
            "Append",
            "FindDatagrams",
            "FindPrograms",
            "Hello",
            "Propose",
            "ReadNotes",
            "Renew",
            "ReportHealth",
            "Snapshot",
            "Suspect",
            "TransferLeader",
            "Vote",
            "Watch",
            "WriteNotes",
        ],
    ),
    ("grpc.health.v1.Health", Role::Viewer, &["Check", "Watch"]),
    ("atm.server.v1.PlanService", Role::Server, &["Follow"]),
    ("atm.join.v1.JoinService", Role::Server, &["RenewServerKey"]),
    (
        "atm.join.v1.JoinService",
        Role::Peer,
        &["FollowRotation", "RenewAtmKey"],
    ),
];

/// The Admin service methods that may be called with a part's certificate. Their handlers restrict
/// the caller to that part.
const PART_CALLS: [&str; 3] = ["ChangePart", "GetPart", "OpenConsole"];

/// The same for a server's certificate.
const SERVER_CALLS: [&str; 1] = ["ChangeOwnServer"];

/// Returns true if the handler of `/SERVICE/METHOD` restricts a caller with this role to its own.
pub(super) fn is_open_to(role: Role, path: &str) -> bool {
    let open = match role {
        Role::Part => &PART_CALLS[..],
        Role::Server => &SERVER_CALLS,
        Role::Peer | Role::Viewer | Role::Operator | Role::Admin => &[],
    };
    let method = path.strip_prefix("/atm.admin.v1.AdminService/");
    method.is_some_and(|method| open.contains(&method))
}

/// Returns the minimum role for `/SERVICE/METHOD`, or `None` if the method does not exist.
pub(super) fn needed(path: &str) -> Option<Role> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let mut calls = CALLS.iter();
    calls
        .find(|(known, _, methods)| *known == service && methods.contains(&method))
        .map(|(_, role, _)| *role)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const CONTRACTS: [&str; 4] = [
        include_str!("../../../../../proto/atm/join/v1/join.proto"),
        include_str!("../../../../../proto/atm/admin/v1/admin.proto"),
        include_str!("../../../../../proto/atm/peer/v1/peer.proto"),
        include_str!("../../../../../proto/atm/server/v1/server.proto"),
    ];

    #[test]
    fn every_call_of_every_contract_has_its_role() {
        let mut paths = BTreeSet::new();
        for contract in CONTRACTS {
            let (mut package, mut service) = ("", "");
            for line in contract.lines() {
                let mut words = line.split([' ', ';', '(']).filter(|word| !word.is_empty());
                match (words.next(), words.next()) {
                    (Some("package"), Some(name)) => package = name,
                    (Some("service"), Some(name)) => service = name,
                    (Some("rpc"), Some(name)) => {
                        paths.insert(format!("/{package}.{service}/{name}"));
                    }
                    _ => {}
                }
            }
        }
        let reflection =
            |it| format!("/grpc.reflection.{it}.ServerReflection/ServerReflectionInfo");
        paths.extend(["v1", "v1alpha"].map(reflection));
        paths.extend(["Check", "Watch"].map(|name| format!("/grpc.health.v1.Health/{name}")));
        let calls = CALLS.iter().flat_map(|(service, _, methods)| {
            methods.iter().map(move |name| format!("/{service}/{name}"))
        });
        assert!(paths.remove(JOIN));
        assert_eq!(calls.collect::<BTreeSet<_>>(), paths);
    }

    #[test]
    fn the_documentation_has_the_table() {
        let documented = include_str!("../../../../../docs/API.md");
        let of_parts = ("atm.admin.v1.AdminService", Role::Part, &PART_CALLS[..]);
        let of_servers = (of_parts.0, Role::Server, &SERVER_CALLS[..]);
        for (service, role, methods) in CALLS.into_iter().chain([of_parts, of_servers]) {
            if service != "atm.admin.v1.AdminService" {
                continue;
            }
            let methods = methods.iter().map(|method| format!("`{method}`"));
            let row = format!("| {role} | {} |", methods.collect::<Vec<_>>().join(", "));
            assert!(documented.contains(&row), "docs/API.md lacks\n{row}");
        }
    }
}
