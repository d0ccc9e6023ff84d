//! Tests every RPC with every kind of certificate, certificate rotation, and connection floods.

use std::time::{Duration, SystemTime};

use chaos_tests::cluster::{SETTLE_MAX, Status, wait_until};
use chaos_tests::flood::Flood;
use chaos_tests::lab::{ATMD, Condition, PEER_PORT, heavy_load_lock, ready};
use chaos_tests::nemesis::Fault;
use futures_util::stream;
use hyper_util::rt::TokioIo;
use model::server::AWAY_MAX;
use proto::admin::v1 as admin;
use proto::admin::v1::admin_service_client::AdminServiceClient;
use proto::peer::v1 as peer;
use proto::peer::v1::peer_service_client::PeerServiceClient;
use serde_json::Value;
use tokio::net::TcpStream;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};
use tonic_prost::ProstCodec;
use trust::{Authority, Identity, Keys, Role};

use crate::bare_lab::block_on;
use crate::common::{assert_success, assert_unbroken, ensure, require_lab, retry};
use crate::fixture::{Spec, TestCluster, start};

/// A configuration with slow heartbeats and without health checks, so that only the test's calls
/// change the state.
const CONF: &str = "
Services
  Service lines tcp:7000 none
EndServices
Servers
  Server serv1 10.1.0.11 tunnel
EndServers
ServerPool pool
  AddServer serv1 lines/1
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
  AddAtm 10.1.0.3
  HeartBeatDelay 200ms
  MaxLostHeartbeats 5
EndAtmPool
VirtualHost vip
  Address 10.1.0.100
  AddAtmPool ATMs
  AddServerPool pool
EndVirtualHost
";

pub(super) const YEAR: Duration = Duration::from_hours(365 * 24);

#[test]
fn every_call_is_made_with_every_kind_of_key() {
    let Some((cluster, authority)) = start_patient() else {
        return;
    };
    let (active, _) = cluster.active();
    let backup = &cluster.others(&active)[0];
    // Clients with foreign certificates also trust our CA, so any rejection must come from the
    // ATMs.
    let other = Authority::create().unwrap().also_trust(&authority);
    let mut void = vec![
        (Some(self_signed(&authority)), AccessOutcome::NoConnection),
        (None, AccessOutcome::Denied),
    ];
    for role in Role::ALL {
        let revoked = key(&authority, role, "revoked", YEAR);
        let response = cluster.atmctl(&active, &["pki", "revoke", &revoked.own.serial]);
        assert_success(response);
        void.push((Some(revoked), AccessOutcome::Invalid));
        void.push((
            Some(key(&other, role, "eve", YEAR)),
            AccessOutcome::NoConnection,
        ));
        if role != Role::Peer {
            void.push((
                Some(key(&authority, role, "late", Duration::ZERO)),
                AccessOutcome::Invalid,
            ));
        }
    }
    cluster.wait_until_whole();
    let digest = || {
        let digest: Value = cluster.atmctl_json(&active, &["digest"]);
        digest["sha256"].as_str().unwrap().to_owned()
    };
    let (before, calls) = (digest(), calls());
    for (keys, expected) in &void {
        let tried = || {
            with_channel(&cluster, backup, keys.as_ref(), async |channel| {
                for (path, _) in &calls {
                    let response = call(&channel, path, false).await;
                    // A revocation also closes connections that were just opened with that
                    // certificate.
                    if response != *expected && response == AccessOutcome::NoConnection {
                        return Err(format!("{path} with {keys:?}"));
                    }
                    assert_eq!(response, *expected, "{path} with {keys:?}");
                }
                Ok(())
            })
        };
        retry("a refusal of every call", tried);
    }
    // Rejected connections occupy the few slots for unauthenticated clients until they time out.
    let valid = key(&authority, Role::Viewer, "vic", YEAR);
    retry("a place for a valid certificate", || {
        let ask = async |channel| call(&channel, &calls[0].0, false).await;
        let response = with_channel(&cluster, backup, Some(&valid), ask);
        let is_connected = response != AccessOutcome::NoConnection;
        ensure(is_connected, format!("{response:?}"))
    });
    for role in [
        Role::Viewer,
        Role::Server,
        Role::Part,
        Role::Operator,
        Role::Admin,
        Role::Peer,
    ] {
        let keys = key(&authority, role, "10.1.0.3", YEAR);
        for (path, allowed) in &calls {
            let responses = with_channel(&cluster, backup, Some(&keys), async |channel| {
                [
                    call(&channel, path, false).await,
                    call(&channel, path, true).await,
                ]
            });
            // Only ATMs may relay admin calls.
            let relays = if allowed.contains(&Role::Admin) {
                &[Role::Peer]
            } else {
                *allowed
            };
            let expected = [allowed, relays].map(|roles| match roles.contains(&role) {
                true => AccessOutcome::Admitted,
                false => AccessOutcome::Denied,
            });
            assert_eq!(responses, expected, "{path} as {role}");
            if role == Role::Viewer {
                assert_eq!(digest(), before, "{path}");
            }
        }
    }
}

#[test]
fn an_atm_cannot_impersonate_another() {
    let Some((cluster, authority)) = start() else {
        return;
    };
    let keys = key(&authority, Role::Peer, "10.1.0.3", YEAR);
    let hello = |name: &str| peer::HelloRequest {
        name: name.to_owned(),
        ..Default::default()
    };
    let [first, second] = ["atm1", "atm2"].map(|atm| {
        with_channel(&cluster, atm, Some(&keys), async |channel| {
            let response = PeerServiceClient::new(channel)
                .hello(hello("10.1.0.3"))
                .await;
            response.unwrap().into_inner()
        })
    });
    let from = second.node;
    let vote = Some(peer::RaftVote {
        term: 1000,
        node: from,
        committed: true,
    });
    macro_rules! request {
        ($name:ident, $field:ident: $value:expr) => {
            peer::$name {
                group: first.group.clone(),
                target: first.node,
                $field: $value,
                ..Default::default()
            }
        };
    }
    let refusals = with_channel(&cluster, "atm1", Some(&keys), async |channel| {
        let mut atm = PeerServiceClient::new(channel);
        let appends = stream::iter([request!(AppendRequest, vote: vote)]);
        let chunks = stream::iter([request!(SnapshotRequest, vote: vote)]);
        let transfer = request!(TransferLeaderRequest, from: vote);
        let report = request!(ReportHealthRequest, from: from);
        [
            atm.hello(hello("10.1.0.2")).await.err(),
            atm.vote(request!(VoteRequest, vote: vote)).await.err(),
            atm.append(appends).await.err(),
            atm.snapshot(chunks).await.err(),
            atm.transfer_leader(transfer).await.err(),
            atm.suspect(request!(SuspectRequest, from: from))
                .await
                .err(),
            atm.report_health(report).await.err(),
        ]
    });
    let retired = key(&authority, Role::Peer, "10.1.0.9", YEAR);
    let relay = async |channel| call(&channel, "/atm.admin.v1.AdminService/RevokeKey", true).await;
    assert_eq!(
        with_channel(&cluster, "atm1", Some(&retired), relay),
        AccessOutcome::Denied
    );
    for refusal in &refusals {
        let output = refusal.as_ref().map_or("", tonic::Status::message);
        assert!(
            output.contains("does not match its certificate"),
            "{refusals:?}"
        );
    }
}

#[test]
fn the_atm_that_carries_out_a_relayed_call_checks_the_caller() {
    let Some((cluster, authority)) = start_patient() else {
        return;
    };
    let (active, _) = cluster.active();
    let revoked = cluster.atmctl(&active, &["pki", "revoke", "bad"]);
    assert_success(revoked);
    let relay = cluster.name_of(&cluster.others(&active)[0]);
    let relay = key(&authority, Role::Peer, &relay, YEAR);
    for (caller, expected) in [
        // This caller is admitted, and then the empty request is rejected.
        ("admin ada 10.1.0.200 1 0 9999999999", Code::InvalidArgument),
        (
            "admin eve 10.1.0.200 bad 0 9999999999",
            Code::Unauthenticated,
        ),
        ("admin late 10.1.0.200 1 0 1", Code::Unauthenticated),
        (
            "viewer vic 10.1.0.200 1 0 9999999999",
            Code::PermissionDenied,
        ),
        ("", Code::PermissionDenied),
    ] {
        let mut request = Request::new(admin::RevokeKeyRequest::default());
        let headers = request.metadata_mut();
        headers.insert("atm-relayed", "somebody".parse().unwrap());
        headers.insert("atm-relayed-key", caller.parse().unwrap());
        let call = async |channel| AdminServiceClient::new(channel).revoke_key(request).await;
        let status = with_channel(&cluster, &active, Some(&relay), call).unwrap_err();
        assert_eq!(status.code(), expected, "{caller}: {status}");
    }
}

#[test]
fn without_tls_knowing_the_cluster_id_grants_no_access() {
    let cluster = start!(Spec::file(CONF));
    let (active, _) = cluster.active();
    let victim = &cluster.others(&active)[0];
    let hello = |from, to, request: peer::HelloRequest| {
        with_channel_from(&cluster, (from, to), None, async |channel| {
            let response = PeerServiceClient::new(channel).hello(request).await;
            response.unwrap().into_inner()
        })
    };
    let known = hello(&active, victim, peer::HelloRequest::default());
    let own = cluster.host("client").address().octets();
    let forged = peer::HelloRequest {
        name: known.name,
        incarnation: known.incarnation,
        group: known.group,
        node: known.node,
        format_level: known.format_level,
        start_count: 99,
        join: true,
        interfaces: vec![peer::Interface {
            interface: "eth0".to_owned(),
            addresses: vec![own.to_vec().into()],
        }],
        ..Default::default()
    };
    hello("client", &active, forged);
    let apply =
        async |channel| call(&channel, "/atm.admin.v1.AdminService/ApplyConfig", true).await;
    assert_eq!(
        with_channel(&cluster, &active, None, apply),
        AccessOutcome::Denied
    );
}

#[test]
fn a_cluster_outlives_the_key_of_its_server() {
    let Some((cluster, old)) = start() else {
        return;
    };
    let lines = cluster.lines(10);
    let give = |hosts: &[String], authority: &Authority, valid| {
        let count = |host| cluster.log(host).matches("has new certificates").count();
        let before: Vec<usize> = hosts.iter().map(|host| count(host)).collect();
        for host in hosts {
            cluster.lab().give_key(host, authority, valid).unwrap();
        }
        for (host, before) in hosts.iter().zip(before) {
            let read = || (count(host) > before).then_some(()).ok_or(host.clone());
            retry("new certificates", read);
        }
    };
    let (atms, servers) = (cluster.atms(), ["serv1".to_owned()]);
    let is_served = || cluster.lines(1).finish(SETTLE_MAX).is_unbroken();

    give(&servers, &old, Duration::from_secs(3600));
    cluster.wait_for_notice(&atms, "the certificate of server serv1 expires");
    give(&servers, &old, Duration::ZERO);
    cluster.wait_for_notice(&atms, "expired at");
    let missed_at = SystemTime::now() + AWAY_MAX + Duration::from_secs(2);
    while SystemTime::now() < missed_at {
        assert!(is_served());
        assert!(cluster.active().1.servers[0].down.is_none());
        cluster.wait_for_flow(&lines);
    }

    give(&servers, &old, YEAR);
    let follows = |status: &Status| status.servers[0].report.is_some();
    cluster.wait_for_status("the server's report", &atms, follows);

    let misnamed = cluster.lab().key_of(&old, Role::Server, "serv9").unwrap();
    let dir = cluster.host("serv1").dir();
    std::fs::rename(misnamed, dir.join("cluster.key")).unwrap();
    cluster.wait_for_notice(&atms, "shows the certificate of serv9");
    cluster.assert_survived(lines);
}

#[test]
#[ignore = "slow: make test-full"]
fn floods_stop_neither_clients_nor_a_failover() {
    require_lab!();
    let _lock = heavy_load_lock();
    let Some((cluster, authority)) = start() else {
        return;
    };
    let lines = cluster.lines(10);
    let peak = |field| {
        let atms = cluster.atms().into_iter();
        atms.map(|atm| cluster.memory(&atm, field).unwrap())
            .max()
            .unwrap()
    };
    let before = ["VmHWM", "VmPeak"].map(peak);
    let keys = key(&authority, Role::Admin, "mallory", YEAR);
    let flood = Flood::start(cluster.lab(), Some(keys)).unwrap();
    wait_until("10,000 connections", 4 * SETTLE_MAX, || {
        let made = flood.connections();
        ensure(made >= 10_000, made.to_string())
    })
    .unwrap();
    cluster.wait_for_flow(&lines);
    let injected = cluster.fail_over(Fault::STOP);
    cluster.heal(&injected);
    cluster.wait_for_flow(&lines);
    drop(flood);

    // Memory use must stay bounded, although each flooding connection declares 300 MB of messages.
    let after = ["VmHWM", "VmPeak"].map(peak);
    println!("resident and reserved bytes: {before:?} before, {after:?} after");
    assert!(after[0] - before[0] < 128 << 20 && after[1] - before[1] < 1 << 30);
    for atm in cluster.atms() {
        assert_ne!(
            cluster.lab().condition(&atm, ATMD).unwrap(),
            Condition::Dead
        );
        assert!(cluster.counter(&atm, "connections-refused") > 0);
        assert!(cluster.counter(&atm, "calls-refused") > 0);
    }
    assert_unbroken(lines);
}

fn start() -> Option<(TestCluster, Authority)> {
    start_with(CONF)
}

/// Starts a cluster in which a pause of the machine causes no failover.
fn start_patient() -> Option<(TestCluster, Authority)> {
    start_with(&CONF.replace("MaxLostHeartbeats 5", "MaxLostHeartbeats 25"))
}

pub(super) fn start_with(text: &str) -> Option<(TestCluster, Authority)> {
    let authority = ready().then(Authority::create)?.unwrap();
    let cluster = Spec::file(text).start_after(|lab| lab.give_keys(&authority));
    Some((cluster, authority))
}

pub(super) fn key(authority: &Authority, role: Role, name: &str, valid: Duration) -> Keys {
    let who = Identity::new(role, name).unwrap();
    Keys::from_pem(&authority.issue(&who, valid).unwrap()).unwrap()
}

/// Returns a self-signed admin certificate that trusts the ATMs of `authority`.
fn self_signed(authority: &Authority) -> Keys {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.subject_alt_names = vec![rcgen::SanType::URI("atm://admin/eve".try_into().unwrap())];
    let genuine = authority.issue(&Identity::new(Role::Viewer, "eve").unwrap(), YEAR);
    let own = params.self_signed(&key).unwrap().pem().repeat(2) + &key.serialize_pem();
    Keys::from_pem(&(own + &genuine.unwrap())).unwrap()
}

/// Returns every RPC and the roles that may call it. A viewer's rights are derived from the .proto
/// files, independently of the daemon's table.
fn calls() -> Vec<(String, &'static [Role])> {
    const PEOPLE: &[Role] = &[Role::Viewer, Role::Operator, Role::Admin];
    let reflection = |it| format!("/grpc.reflection.{it}.ServerReflection/ServerReflectionInfo");
    let mut calls = Vec::from(["v1", "v1alpha"].map(|it| (reflection(it), PEOPLE)));
    calls.push(("/grpc.health.v1.Health/Check".to_owned(), PEOPLE));
    let admin = include_str!("../../../../../proto/atm/admin/v1/admin.proto");
    let peer = include_str!("../../../../../proto/atm/peer/v1/peer.proto");
    let server = include_str!("../../../../../proto/atm/server/v1/server.proto");
    for (package, service, contract) in [
        ("admin", "Admin", admin),
        ("peer", "Peer", peer),
        ("server", "Plan", server),
    ] {
        for call in contract.split("\n  rpc ").skip(1) {
            let (name, rest) = call.split_once('(').unwrap();
            let roles = match (package, name) {
                ("peer", _) => &[Role::Peer],
                ("server", _) => &[Role::Server],
                (_, "ApplyConfig" | "ConfirmConfig" | "ForgetAtm" | "GetReport" | "RevokeKey") => {
                    &PEOPLE[2..]
                }
                (_, "ReloadConfig" | "RotateAuthority" | "StartDrill") => &PEOPLE[2..],
                (_, "AdmitHost" | "CreateToken" | "ListTokens" | "RevokeToken") => &PEOPLE[2..],
                (_, "AddServer" | "RemoveServer") => &PEOPLE[2..],
                (_, "GetPart" | "OpenConsole") => {
                    &[Role::Part, Role::Viewer, Role::Operator, Role::Admin]
                }
                (_, "ChangeOwnServer") => &[Role::Server, Role::Operator, Role::Admin],
                (_, "ChangePart") => &[Role::Part, Role::Admin],
                _ if rest.contains("= NO_SIDE_EFFECTS") => PEOPLE,
                _ => &PEOPLE[1..],
            };
            calls.push((format!("/atm.{package}.v1.{service}Service/{name}"), roles));
        }
    }
    assert!(calls.len() >= 28);
    calls
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AccessOutcome {
    Admitted,
    Denied,
    Invalid,
    NoConnection,
}

/// Makes a call with an empty message.
pub(super) async fn call(channel: &Channel, path: &str, is_relayed: bool) -> AccessOutcome {
    let mut request = Request::new(stream::iter([()]));
    if is_relayed {
        request
            .metadata_mut()
            .insert("atm-relayed", "root".parse().unwrap());
    }
    let mut client = Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let codec = ProstCodec::<(), ()>::default();
    match client
        .streaming(request, path.parse().unwrap(), codec)
        .await
    {
        Err(status) if std::error::Error::source(&status).is_some() => AccessOutcome::NoConnection,
        Err(status) if status.code() == Code::PermissionDenied => AccessOutcome::Denied,
        Err(status) if status.code() == Code::Unauthenticated => AccessOutcome::Invalid,
        Err(status) if status.code() == Code::Unimplemented => panic!("{path}: {status}"),
        Ok(_) | Err(_) => AccessOutcome::Admitted,
    }
}

/// Runs `work` with a gRPC channel from the client host to `atm`.
pub(super) fn with_channel<T: Send>(
    cluster: &TestCluster,
    atm: &str,
    keys: Option<&Keys>,
    work: impl AsyncFnOnce(Channel) -> T + Send,
) -> T {
    with_channel_from(cluster, ("client", atm), keys, work)
}

fn with_channel_from<T: Send>(
    cluster: &TestCluster,
    (from, atm): (&str, &str),
    keys: Option<&Keys>,
    work: impl AsyncFnOnce(Channel) -> T + Send,
) -> T {
    let port = (cluster.host(atm).address(), PEER_PORT);
    let endpoint = Endpoint::from_shared(format!("http://{}:{}", port.0, port.1)).unwrap();
    let connect = || match keys.cloned() {
        // The caller is root on its host, so it can use a privileged source port.
        None => endpoint.connect_with_connector_lazy(tower::service_fn(move |_| async move {
            let socket = tokio::net::TcpSocket::new_v4()?;
            let bind = |from: &u16| socket.bind(([0; 4], *from).into()).is_ok();
            (600..1024).find(bind).expect("a free privileged port");
            socket.connect(port.into()).await.map(TokioIo::new)
        })),
        Some(keys) => endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
            let keys = keys.clone();
            async move {
                let stream = TcpStream::connect(port).await?;
                stream.set_nodelay(true)?;
                keys.connect(stream).await.map(|(_, tls)| TokioIo::new(tls))
            }
        })),
    };
    let run = || block_on(async { work(connect()).await });
    cluster.inside(from, run)
}
