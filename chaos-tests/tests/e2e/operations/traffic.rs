//! Compares the packet and byte counters with transfers of known size, and with the counters of the
//! client's own TCP stack.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use chaos_tests::cluster::{SETTLE_MAX, only_lines, steady_configuration_on, with_scheduler};
use chaos_tests::lab::read_configuration;
use conf::Scheduler;
use proto::admin::v1::{GetCountersResponse, Traffic};

use crate::common::{require_lab, wait};
use crate::fixture::{Spec, TestCluster};

const PORT: u16 = 9000;

/// Sizes of the IPv4 and TCP headers with timestamps, a SYN's extra options, and a full segment.
const HEADERS: u64 = 52;
const SYN_OPTIONS: u64 = 8;
const MSS: u64 = 1448;

/// The length of the timestamp option, which an RST for an unknown connection lacks.
const TIMESTAMPS: u64 = 12;

/// Starts one ATM and one server, whose service `lines` is on [`PORT`] and has no check.
fn start(networks: usize, offload: &str) -> TestCluster {
    let text = only_lines(&steady_configuration_on(networks, 1, 1).unwrap()).unwrap();
    let text = with_scheduler(&text, Scheduler::Maglev).unwrap();
    let config = read_configuration("generated", &text).unwrap();
    let port = config.services[0].ports.first();
    let text = text.replace(&format!("tcp:{port}"), &format!("tcp:{port},{PORT}"));
    Spec::file(text)
        .lab(|lab| {
            lab.networks(networks)
                .settings(format!("offload = \"{offload}\""))
        })
        .start()
}

/// Opens `count` connections in turn. Each sends `upload` bytes, and then gets `download` bytes.
fn transfer(cluster: &TestCluster, count: u64, upload: u64, download: u64) {
    let (lab, vip) = (cluster.lab(), cluster.vip());
    let listener = lab.in_netns("serv1", || TcpListener::bind(("0.0.0.0", PORT)));
    let (listener, is_over) = (listener.unwrap().unwrap(), AtomicBool::new(false));
    listener.set_nonblocking(true).unwrap();
    let send = |stream: &mut TcpStream, bytes: u64| {
        stream.set_write_timeout(Some(SETTLE_MAX))?;
        stream.write_all(&vec![7; usize::try_from(bytes).unwrap()])?;
        stream.shutdown(Shutdown::Write)
    };
    let receive = |stream: &mut TcpStream| {
        stream.set_read_timeout(Some(SETTLE_MAX))?;
        stream.read_to_end(&mut Vec::new())
    };
    let client = || {
        (0..count).try_for_each(|_| {
            let mut stream = TcpStream::connect_timeout(&(vip, PORT).into(), SETTLE_MAX)?;
            send(&mut stream, upload)?;
            let is_whole = receive(&mut stream)? as u64 == download;
            is_whole.then_some(()).ok_or(io::Error::other("cut short"))
        })
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                let Ok((mut stream, _)) = listener.accept() else {
                    thread::sleep(Duration::from_micros(200));
                    continue;
                };
                assert_eq!(receive(&mut stream).unwrap() as u64, upload);
                send(&mut stream, download).unwrap();
            }
        });
        let outcome = lab.in_netns("client", client);
        is_over.store(true, Ordering::Relaxed);
        outcome.unwrap().unwrap();
    });
}

/// Returns the named counters of a host's TCP stack.
fn tcp_counters<const N: usize>(cluster: &TestCluster, host: &str, names: [&str; N]) -> [u64; N] {
    let host = cluster.host(host);
    let text = host.capture_stdout(["cat", "/proc/net/snmp"]).unwrap();
    let lines = Vec::from_iter(text.lines().filter(|line| line.starts_with("Tcp:")));
    names.map(|name| {
        let at = lines[0].split(' ').position(|it| it == name).unwrap();
        lines[1].split(' ').nth(at).unwrap().parse().unwrap()
    })
}

fn counted(cluster: &TestCluster) -> Traffic {
    let response: GetCountersResponse = cluster.atmctl_json("atm1", &["counters"]);
    let path = response.by_path.first();
    path.and_then(|path| path.traffic).unwrap_or_default()
}

/// Checks a transfer, and returns the increase of the `offloaded` counter.
fn check(cluster: &TestCluster, count: u64, upload: u64, download: u64) -> u64 {
    let client = || tcp_counters(cluster, "client", ["OutSegs", "RetransSegs"]);
    let server = || tcp_counters(cluster, "serv1", ["RetransSegs"])[0];
    let offloaded = || cluster.counter("atm1", "offloaded");
    let (before, [sent, repeated], repeated_out) = (counted(cluster), client(), server());
    let resets = || ["client", "serv1"].map(|host| tcp_counters(cluster, host, ["OutRsts"])[0]);
    let (offloaded_before, resets_before) = (offloaded(), resets());
    transfer(cluster, count, upload, download);
    let (after, [sent_after, repeated_after]) = (counted(cluster), client());
    let (sent, repeated) = (sent_after - sent, repeated_after - repeated);
    let resets_after = resets();
    let [short_in, short_out] =
        [0, 1].map(|at| (resets_after[at] - resets_before[at]) * TIMESTAMPS);
    let packets = after.packets_in - before.packets_in;
    let payload = after.bytes_in - before.bytes_in - packets * HEADERS - count * SYN_OPTIONS;
    println!(
        "in: {packets} packets of {sent} + {repeated} sent, {payload} of {count} x {upload} B"
    );
    assert!((count * upload.div_ceil(MSS)..=sent + repeated).contains(&packets));
    // The measured payload may exceed the upload only by retransmissions and SACK options.
    let repeated_out = server() - repeated_out;
    let slack = repeated * MSS + if repeated_out > 0 { packets * 28 } else { 0 };
    assert!((count * upload - short_in..=count * upload + slack).contains(&payload));

    let packets = after.packets_out - before.packets_out;
    if after.replies_bypass {
        assert_eq!(packets, 0);
    } else {
        let payload = after.bytes_out - before.bytes_out - packets * HEADERS - count * SYN_OPTIONS;
        println!("out: {packets} packets, {payload} of {count} x {download} B, less {short_out}");
        let slack = repeated_out * MSS + if repeated > 0 { packets * 28 } else { 0 };
        assert!(packets >= count * download.div_ceil(MSS));
        assert!((count * download - short_out..=count * download + slack).contains(&payload));
    }
    offloaded() - offloaded_before
}

/// openwrt/openwrt#10399: the counters missed the packets of offloaded flows.
#[test]
#[ignore = "slow: make test-full"]
fn transfers_of_known_size_are_counted_on_every_path() {
    require_lab!();
    for (networks, offload) in [(1, "auto"), (1, "off"), (2, "auto"), (2, "off")] {
        println!("{networks} networks, offload {offload}");
        let cluster = start(networks, offload);
        let is_served = || cluster.connect(cluster.vip().into(), PORT, SETTLE_MAX);
        // Nothing listens yet, so a refusal comes from the server.
        wait("a packet at the server", || {
            is_served().is_err() && counted(&cluster).packets_in > 0
        });
        let offloaded = check(&cluster, 1, 20_000_000, 10_000_000);
        assert_eq!(offloaded > 0, offload == "auto");
        // Short connections of a busy tunnel service are opened by the kernel.
        println!("offloaded: {}", check(&cluster, 1500, 100, 3000));

        let (traffic, status) = (counted(&cluster), cluster.status("atm1"));
        assert_eq!(traffic.replies_bypass, networks == 1);
        assert_eq!(status.virtual_hosts[0].services[0].traffic, Some(traffic));
        assert_eq!(status.servers[0].services[0].traffic, Some(traffic));
    }
}

#[test]
fn a_server_has_counts_of_its_connections_retries_and_checks() {
    require_lab!();
    let spec = Spec::healthy(1, 1).only_lines().patient();
    let cluster = spec.checks_every(Duration::from_millis(200)).start();
    let offer = || cluster.status("atm1").servers[0].services[0].clone();
    let to = (cluster.vip(), chaos_tests::lab::LINES_PORT).into();
    let connect = |timeout| cluster.inside("client", || TcpStream::connect_timeout(&to, timeout));
    wait("a first connection", || connect(SETTLE_MAX).is_ok());
    let before = offer().traffic.unwrap();
    let _open = [(); 3].map(|()| connect(SETTLE_MAX).unwrap());
    assert_eq!(offer().traffic.unwrap().opened, before.opened + 3);
    wait("a check", || {
        offer().checks.is_some_and(|it| it.last_us > 0)
    });

    cluster.filter(&["client"], "input", "tcp flags syn,ack / syn,ack drop");
    assert!(connect(Duration::from_millis(2500)).is_err());
    assert!(offer().traffic.unwrap().retries > before.retries);
    let failed = offer().checks.unwrap().failed;
    cluster.filter(&["serv1"], "input", "ip protocol tcp reject with tcp reset");
    wait("a failed check", || offer().checks.unwrap().failed > failed);
}

const PAIR: &str = "AtmPool ATMs\n AddAtm 10.1.0.1\n AddAtm 10.1.0.2\nEndAtmPool\n\
                    VirtualHost 10.1.0.100/24\nEndVirtualHost\n";

#[test]
fn a_pair_shows_the_traffic_and_the_moves_of_its_address() {
    require_lab!();
    let cluster = Spec::file(PAIR).gateway().patient().start();
    cluster.wait_until_whole();
    let owner = cluster.switch_to_backup();
    cluster.wait_until_ok(&owner);
    let counted = || {
        let all: GetCountersResponse = cluster.atmctl_json(&owner, &["counters"]);
        all.floating.get("10.1.0.100").copied()
    };
    if dataplane_bpf::testing::lacks_fast_path() {
        return;
    }
    let before = counted().unwrap();
    let listener = cluster.inside(&owner, || TcpListener::bind(("0.0.0.0", PORT)).unwrap());
    let exchange = || {
        let mut client = cluster.inside("client", || {
            TcpStream::connect((cluster.vip(), PORT)).unwrap()
        });
        let (mut server, _) = listener.accept().unwrap();
        client.write_all(&[7; 5000]).unwrap();
        server.read_exact(&mut [0; 5000]).unwrap();
        server.write_all(&[7; 9000]).unwrap();
        client.read_exact(&mut [0; 9000]).unwrap();
    };
    exchange();
    let after = counted().unwrap();
    assert_eq!(after.opened, before.opened + 1);
    assert!(
        (5000..9000).contains(&(after.bytes_in - before.bytes_in)),
        "{after:?}"
    );
    assert!(
        (9000..20_000).contains(&(after.bytes_out - before.bytes_out)),
        "{after:?}"
    );
    wait("the rates and the switchover in the status", || {
        exchange();
        let text = cluster.run_script(&owner, "atmctl status || true");
        let row = text.lines().find(|it| it.starts_with("10.1.0.100/24"));
        let opened = row.and_then(|it| it.split_whitespace().nth(3));
        let moves = text.split_once("PAST MOVES");
        opened.is_some_and(|it| it != "0") && moves.is_some_and(|it| it.1.contains("switchover"))
    });
}
