//! Hairpinning (ADR-0017): every ATM and server can use the VIPs like any other client, whichever
//! server handles the connection. Containers on these hosts can also use the VIPs, or provide the
//! service.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use chaos_tests::cluster::{LINES_INTERVAL, OPEN_MAX, SETTLE_MAX, on_every_address};
use chaos_tests::demo::{MailServers, builder, mail_lacks};
use chaos_tests::lab::{Host, LINES_PORT, connector, in_namespace, skipped, twin};
use chaos_tests::lines::{Client, Options};
use chaos_tests::nemesis::Fault;
use chaos_tests::services::{HttpServer, content, digest, get, put};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::TcpMaxSeg;

use crate::common::{lacks_decapsulation, lacks_ipv6, require_lab, slow_tests, wait_for_output};
use crate::fixture::{Container, Spec};

/// One server per forwarding method, each with a port that no other server offers. The first server
/// runs on an ATM.
const SERVERS: [(Ipv4Addr, &str, u16); 5] = [
    (Ipv4Addr::new(10, 1, 0, 3), "tunnel", 8001),
    (Ipv4Addr::new(10, 1, 0, 12), "tunnel", 8002),
    (Ipv4Addr::new(10, 1, 0, 13), "direct", 8003),
    (Ipv4Addr::new(10, 1, 0, 15), "nat source=", 8004),
    (Ipv4Addr::new(192, 168, 7, 16), "nat", NAT_PORT),
];
/// The NAT server cannot reach itself through the VIP, because its replies bypass the ATM.
const NAT_PORT: u16 = 8005;
const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 168, 7, 1);
const SOURCE: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 90);
const VIP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);
/// Enough for hundreds of full-sized segments.
const BULK_BYTES: usize = 300_000;
/// Connections per host: two to each server.
const LINES: usize = 8;
/// Services are checked every 30 s.
const SERVED_MAX: Duration = Duration::from_secs(90);

/// The role of containers in a test. Each ATM and each server has one container.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Containers {
    None,
    Clients,
    Services,
}

fn configuration(at: fn(Ipv4Addr) -> IpAddr) -> String {
    let mut text = format!("NAT\n Gateway {}\nEndNAT\nServices\n", at(GATEWAY));
    writeln!(text, " Service lines tcp:{LINES_PORT} connect").unwrap();
    for (_, _, port) in SERVERS {
        writeln!(text, " Service http{port} tcp:{port} connect").unwrap();
    }
    text += "EndServices\nServers\n";
    for (address, method, port) in SERVERS {
        let source = method.ends_with('=').then(|| at(SOURCE).to_string());
        let (own, source) = (at(address), source.unwrap_or_default());
        writeln!(text, " Server by{port} {own} {method}{source}").unwrap();
    }
    text += "EndServers\nServerPool pool fall=1\n";
    for (_, _, port) in SERVERS {
        let lines = if port == NAT_PORT { "" } else { "lines/1" };
        writeln!(text, " AddServer by{port} {lines} http{port}/1").unwrap();
    }
    text += " CheckServerFrequency 30\n CheckServerTimeout 10\n CheckPortTimeout 10\n";
    text += " CheckPortFrequency 30\nEndServerPool\nAtmPool ATMs\n";
    for atm in 1..=3 {
        writeln!(text, " AddAtm 10.1.0.{atm}").unwrap();
    }
    let vip = at(VIP);
    text + &format!(
        " HeartBeatDelay 500ms\n MaxLostHeartbeats 8\nEndAtmPool\nVirtualHost vip\n Address {vip}\n AddAtmPool ATMs\n \
         AddServerPool pool\nEndVirtualHost\n"
    )
}

fn on<T: Send>(namespace: &str, work: impl FnOnce() -> io::Result<T> + Send) -> T {
    let done = in_namespace(namespace, work).unwrap();
    done.unwrap_or_else(|error| panic!("in {namespace}: {error}"))
}

/// Checks a small request, a bulk upload and a bulk download to every service, from `namespace` on
/// `host`.
fn uses_every_service(host: &Host<'_>, namespace: &str, vip: IpAddr) {
    let (own, up) = (host.address(), content(1, BULK_BYTES));
    for (server, method, port) in SERVERS {
        if port == NAT_PORT && own == server {
            continue;
        }
        let to = SocketAddr::from((vip, port));
        let open = || {
            let opened = TcpStream::connect_timeout(&to, OPEN_MAX);
            opened.map_err(|error| io::Error::new(error.kind(), format!("{to}: {error}")))
        };
        if method == "tunnel" && host.name() == "client" {
            let mss = on(namespace, || Ok(getsockopt(&open()?, TcpMaxSeg)?));
            let room = if vip.is_ipv4() { 1440 } else { 1400 };
            assert!(mss <= room, "{to} has an MSS of {mss}");
        }
        let replies = on(namespace, || {
            let down = get(&open()?, &format!("/content/2/{BULK_BYTES}"))?;
            Ok([get(&open()?, "/name")?, put(&open()?, &up)?, down])
        });
        let expected = [
            server.to_string().into_bytes(),
            digest(&up).into_bytes(),
            content(2, BULK_BYTES),
        ];
        let right = replies.map(|reply| reply.body) == expected;
        assert!(right, "{} from {to}", host.name());
    }
}

fn every_host_uses_every_service(at: fn(Ipv4Addr) -> IpAddr, containers: Containers) {
    require_lab!(lacks_decapsulation());
    if at(VIP).is_ipv6() && lacks_ipv6() {
        return;
    }
    // The services start before the daemons, or the first health check could mark them down.
    let (mut http, mut boxes) = (Vec::new(), BTreeMap::new());
    let cluster = Spec::file(configuration(at)).start_after(|lab| {
        let hosts = lab.hosts();
        for host in hosts
            .iter()
            .filter(|host| host.is_atm() || host.is_server())
        {
            if containers != Containers::None {
                boxes.insert(host.name().to_owned(), Container::start(host));
            }
        }
        for (address, _, port) in SERVERS {
            let host = hosts.iter().find(|host| host.address() == address).unwrap();
            let (listen, name) = (on_every_address(port), address.to_string());
            let namespace = match containers {
                Containers::Services => boxes[host.name()].publish(host, port),
                Containers::None | Containers::Clients => host.namespace(),
            };
            http.push(on(namespace, || HttpServer::start(listen, &name)));
        }
        Ok(())
    });
    let hosts = cluster.lab().hosts();
    for (address, _, _) in SERVERS {
        let host = hosts.iter().find(|host| host.address() == address).unwrap();
        // A server that replies directly needs a route to the client. ATMs already have an address
        // on that network.
        if !host.is_atm() && address != SERVERS[4].0 {
            let (version, network) = match at(GATEWAY) {
                IpAddr::V4(_) => ("-4", "192.168.7.0/24"),
                IpAddr::V6(_) => ("-6", "fd00:192:168:7::/64"),
            };
            let route = ["ip", version, "route", "replace", network, "dev", "eth0"];
            host.capture_stdout(route).unwrap();
        }
    }
    cluster.watch();
    let namespace_of = |host: &Host<'_>| match boxes.get(host.name()) {
        Some(container) if containers == Containers::Clients => container.namespace().to_owned(),
        _ => host.namespace().to_owned(),
    };
    let lines: Vec<Client> = hosts
        .iter()
        .map(|host| {
            let to = SocketAddr::from((at(VIP), LINES_PORT));
            let options = Options::new(LINES, LINES_INTERVAL * 20);
            let client =
                Client::open(options, connector(&namespace_of(host), to, OPEN_MAX)).unwrap();
            let opened = client.wait_open(OPEN_MAX);
            assert!(opened, "{}: {:#?}", host.name(), client.snapshot());
            client
        })
        .collect();
    // The last ATM is also a server.
    for active in ["atm1", "atm2", "atm3"] {
        cluster.switchover(active);
        for (host, lines) in hosts.iter().zip(&lines) {
            let flow = cluster.wait_until_all_flow(lines, SETTLE_MAX);
            flow.unwrap_or_else(|error| panic!("{active} is active, {}: {error}", host.name()));
            uses_every_service(host, &namespace_of(host), at(VIP));
        }
    }
    for (host, lines) in hosts.iter().zip(lines) {
        let report = lines.finish(SETTLE_MAX);
        assert!(report.is_unbroken(), "{}: {report:#?}", host.name());
    }

    for host in hosts.iter().filter(|host| host.is_atm()) {
        cluster.end(host.name());
        if host.name() == "atm3" {
            cluster
                .run_atmd("atm3", &[], &["--clean-up"])
                .is(0, &["taken off lo"]);
        }
        for version in ["-4", "-6"] {
            let rules = host.capture_stdout(["ip", version, "rule"]).unwrap();
            let ours = rules.contains("lookup 741");
            assert!(!ours, "{} after its end: {rules}", host.name());
        }
        let tables = host.capture_stdout(["nft", "list", "tables"]).unwrap();
        assert!(!tables.contains("atm_"), "{}: {tables}", host.name());
    }
}

slow_tests! {
    every_host_uses_every_service_by_ipv4:
        every_host_uses_every_service(IpAddr::V4, Containers::None);
    every_host_uses_every_service_by_ipv6:
        every_host_uses_every_service(|address| twin(address).into(), Containers::None);
    containers_use_every_service_by_ipv4:
        every_host_uses_every_service(IpAddr::V4, Containers::Clients);
    containers_use_every_service_by_ipv6:
        every_host_uses_every_service(|address| twin(address).into(), Containers::Clients);
    containers_serve_behind_published_ports_by_ipv4:
        every_host_uses_every_service(IpAddr::V4, Containers::Services);
    containers_serve_behind_published_ports_by_ipv6:
        every_host_uses_every_service(|address| twin(address).into(), Containers::Services);
}

/// Makes postfix relay one user's mail by SMTP to mail.my.org, as if the mailbox were remote.
/// Postfix listens on all addresses but does not treat the VIP as its own
/// (docs/operations/hosts.md#changes-to-the-host).
const SET_UP_SH: &str = r#"
set -eu
user=$1@mail.my.org
postconf -e 'inet_interfaces = $myhostname, localhost' "transport_maps = inline:{{$user=smtp:[mail.my.org]}}"
postconf -MX smtp/inet
postconf -M '0.0.0.0:smtp/inet=0.0.0.0:smtp inet n - y - - smtpd'
touch -d '1 hour ago' /etc/postfix/*
{ postfix stop || true; /usr/lib/postfix/configure-instance.sh -; postfix start; } </dev/null >/var/log/again.log 2>&1
"#;

/// Sends six mails to the user and prints their delivery status.
const SEND_SH: &str = r#"
set -eu
user=$1@mail.my.org
for mail in 1 2 3 4 5 6; do
    printf 'Subject: %s\n\nHello.\n' $mail | sendmail -f "$user" "$user"
done
for _ in $(seq 300); do
    [ "$(grep -c "to=<$user>.*status=" /var/log/postfix.log)" -lt 6 ] || break
    sleep 0.1
done
grep "to=<$user>.*status=" /var/log/postfix.log
"#;

/// serv1 and serv2 accept mail for mail.my.org. serv3 only serves the mailboxes.
#[test]
fn mail_servers_send_mail_to_their_own_virtual_host() {
    require_lab!();
    if let Some(lack) = mail_lacks() {
        return skipped(lack);
    }
    // With the demo's short timeouts, a busy machine would take both servers out of rotation.
    let text = include_str!("../../../../docs/examples/mail-cluster.conf")
        .replace("CheckPortFrequency 30", "CheckPortFrequency 5")
        .replace("CheckPortTimeout 10", "CheckPortTimeout 5");
    let cluster = Spec::file(text).lab(|_| builder(false)).start();
    let _servers = MailServers::start(cluster.lab(), false).unwrap();
    let servers = [("serv1", "u1"), ("serv2", "u2"), ("serv3", "u3")];
    let run = |script, server, user| cluster.exec(server, &["sh", "-c", script, "sh", user]);
    for (server, user) in servers {
        run(SET_UP_SH, server, user);
    }
    let what = "both servers take mail";
    cluster
        .wait_for(what, &cluster.atms(), SERVED_MAX, |status| {
            let offers = status.servers.iter().flat_map(|server| &server.services);
            let taking = offers.filter(|offer| offer.name == "smtp" && offer.healthy);
            taking.count() == 2
        })
        .unwrap();
    for (server, user) in servers {
        let output = run(SEND_SH, server, user);
        let sent = |line: &&str| {
            line.contains("relay=mail.my.org[10.1.0.100]:25") && line.contains("status=sent")
        };
        assert_eq!(output.lines().filter(sent).count(), 6, "{server}: {output}");
    }
}

#[test]
fn early_demultiplexing_is_restored_also_after_a_crash() {
    require_lab!();
    let cluster = Spec::healthy(1, 1).start();
    let value = || cluster.shell("atm1", "cat /proc/sys/net/ipv4/ip_early_demux");
    let route = "sysctl -w net.ipv4.ip_forward=1";
    cluster.shell("atm1", "ip link add inside link eth0 type macvlan");
    cluster.shell("atm1", route);
    wait_for_output("0", value);
    cluster.shell("atm1", "sysctl -w net.ipv4.ip_forward=0");
    wait_for_output("1", value);

    cluster.shell("atm1", route);
    wait_for_output("0", value);
    cluster.inject(Fault::KILL, "atm1");
    cluster.run_atmd("atm1", &[], &["--clean-up"]);
    assert_eq!(value().trim(), "1");
}
