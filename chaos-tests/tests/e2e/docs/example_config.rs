//! The example configuration runs, and a failover works with its heartbeat settings.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use chaos_tests::cluster::SETTLE_MAX;
use chaos_tests::lab::default_configuration;
use chaos_tests::lines::{Client, Options, Server, ServerArgs};
use chaos_tests::nemesis::Fault;

use crate::common::{assert_unbroken, require_lab};
use crate::fixture::{Spec, start};

/// The example's SMTP port. The test runs the numbered-lines protocol on it.
const SERVICE_PORT: u16 = 25;

#[test]
fn failover_works_with_the_tutorials_heartbeats() {
    // The lab's default configuration has the same heartbeats: every 1 s, at most 3 lost.
    let cluster = start!(Spec::file(default_configuration(3, 3, 1).unwrap()));
    let lines = cluster.lines(40);
    let injected = cluster.fail_over(Fault::KILL);
    cluster.wait_for_flow(&lines);
    cluster.heal(&injected);
    let report = assert_unbroken(lines);
    println!(
        "longest silence of all connections: {:.0} ms",
        report.longest_silence.unwrap().ms()
    );
}

#[test]
fn the_tutorials_file_runs_with_its_single_atm() {
    require_lab!();
    let text = include_str!("../../../../docs/examples/tutorial.conf");
    // The servers start before the daemons, or the first health check could find a closed port.
    let mut servers = Vec::new();
    let cluster = Spec::file(text).start_after(|lab| {
        for name in ["serv1", "serv2"] {
            let args = ServerArgs {
                listen: SocketAddr::from(([0, 0, 0, 0], SERVICE_PORT)),
                name: name.to_owned(),
            };
            servers.push(lab.in_netns(name, || Server::start(args))?.unwrap());
        }
        Ok(())
    });
    let (active, status) = cluster.active();
    assert_eq!(
        (active.as_str(), status.active.as_deref()),
        ("atm1", Some("atm.my.org"))
    );
    assert_eq!(status.servers.len(), 3);
    // A server receives connections only after it has configured the VIP.
    for server in ["serv1", "serv2"] {
        cluster.wait_for_log(server, "configuration applied on this server");
    }

    let address = SocketAddr::from((cluster.vip(), SERVICE_PORT));
    let namespace = cluster.host("client").namespace().to_owned();
    let connect = move || {
        let open = || TcpStream::connect_timeout(&address, SETTLE_MAX);
        chaos_tests::lab::in_namespace(&namespace, open).map_err(std::io::Error::other)?
    };
    let lines = Client::open(Options::new(20, Duration::from_millis(20)), connect).unwrap();
    assert!(lines.wait_open(SETTLE_MAX), "{:#?}", lines.snapshot());
    cluster.wait_for_flow(&lines);
    let spread = lines.snapshot().servers;
    assert_eq!(spread.get("serv1"), Some(&10), "{spread:?}");
    assert_eq!(spread.get("serv2"), Some(&10), "{spread:?}");

    // A single ATM is its own quorum, so it recovers from a crash and keeps its connections.
    cluster.inject(Fault::RESTART, "atm1");
    let after = cluster.wait_for_status("active again", &["atm1"], |now| {
        now.active.is_some() && now.epoch > status.epoch
    });
    assert_eq!(after.config_version, status.config_version);
    cluster.assert_survived(lines);
}
