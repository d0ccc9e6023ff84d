//! Tests placing addresses on different ATMs, with real programs (ADR-0040).

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use chaos_tests::cluster::{
    Cluster, SETTLE_MAX, eventually, only_lines, pair_configuration, steady_configuration,
    steady_configuration_on, wait_for_text,
};
use chaos_tests::lab::{LINES_PORT, Lab, has_ipv6, read_configuration, ready, twin, write_program};
use chaos_tests::lines::{Client, Server};
use chaos_tests::nemesis::{Fault, Nemesis, Target};
use chaos_tests::observer::{Kind, Observer, Prober, Sender};

use crate::common::{
    assert_unbroken, ensure, exec_line, retry, slow_tests, wait_for_check, wait_for_flow,
};

/// The balanced VIP of the virtual host `web`.
const WEB: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);
/// The floating address of the virtual host `api`.
const API: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 80);
/// The IPv4 address that stands for the IPv6 address of `api` in the observer's reports.
const API6: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 81);
/// A balanced VIP that has no options of its own.
const PLAIN: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 101);

/// Interval between requests for each address, and between datagrams sent from it.
const INTERVAL: Duration = Duration::from_millis(20);

/// Serves as both the check and the notify script. It fails while the file `fail-NAME-HOST` exists,
/// and blocks while `hold-STATE-HOST` exists.
const SCRIPT: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
host=atm$(ip -brief address | sed -n 's|.* 10\.1\.0\.\([123]\)/.*|\1|p')
[ "$1" = check ] && exec test ! -e "fail-$2-$host"
echo "$host $2 $3 begins $ATM_EPOCH" >> calls
while [ -e "hold-$3-$host" ]; do sleep 0.05; done
echo "$host $2 $3 ends" >> calls
"#;

/// A cluster in which atm1 is preferred for `web`, and atm2 for `api`.
struct Rig {
    /// Connections to the balanced VIPs, which must all survive.
    lines: Vec<Client>,
    observer: Observer,
    _probers: Vec<Prober>,
    _senders: Vec<Sender>,
    _servers: Vec<Server>,
    /// The configuration without placement options.
    plain: String,
    cluster: Cluster,
}

fn floating() -> Vec<IpAddr> {
    let ipv6 = has_ipv6().then(|| twin(API6).into());
    [API.into()].into_iter().chain(ipv6).collect()
}

/// Replaces the virtual hosts of a lab's configuration. The comments `#web` and `#api` are
/// placeholders for options.
fn configuration(text: &str) -> String {
    let mut config = read_configuration("generated", &only_lines(text).unwrap()).unwrap();
    let pool = config.server_pools[0].name.clone();
    config.virtual_hosts.clear();
    let address = |it: IpAddr| format!(" Address {it}/{}\n", if it.is_ipv4() { 24 } else { 64 });
    format!(
        "{}VirtualHost web #web\n Address {WEB}\n AddServerPool {pool}\nEndVirtualHost\n\
         VirtualHost api #api\n{} Route blackhole 192.0.2.0/24\nEndVirtualHost\n\
         VirtualHost plain\n Address {PLAIN}\n AddServerPool {pool}\nEndVirtualHost\n",
        conf::print(&config),
        floating().into_iter().map(address).collect::<String>()
    )
}

impl Rig {
    fn start(atms: usize) -> Option<Self> {
        let text = match atms {
            2 => pair_configuration(2),
            _ => steady_configuration(atms, 2),
        };
        Self::start_on(1, &text.unwrap())
    }

    fn start_on(networks: usize, text: &str) -> Option<Self> {
        if !ready() {
            return None;
        }
        let plain = configuration(text);
        let builder = Lab::builder().gateway().networks(networks);
        let cluster = Cluster::start_with(builder.conf(plain.clone())).unwrap();
        let lab = cluster.lab();
        let probe = |address| Prober::start(lab, address, INTERVAL).unwrap();
        let send = |address| Sender::start(lab, address, INTERVAL).unwrap();
        let mut rig = Self {
            lines: Vec::new(),
            observer: Observer::start(lab).unwrap(),
            _probers: lab.virtual_addresses().into_iter().map(probe).collect(),
            _senders: floating().into_iter().map(send).collect(),
            _servers: cluster.serve_lines_on_atms().unwrap(),
            plain,
            cluster,
        };
        write_program(&rig.path("script"), SCRIPT.as_bytes()).unwrap();
        rig.open_more();
        let script = rig.path("script").display().to_string();
        let own = |name: &str, atm: u8| {
            format!(
                "prefer=10.1.0.{atm}\n Notify {script}\n \
                 Track program {script} args=\"check {name}\" user=root interval=500ms timeout=20"
            )
        };
        let text = rig.plain.replace("#web", &own("web", 1));
        rig.apply(&text.replace("#api", &own("api", 2)));
        rig.expect("atm1", "atm2");
        Some(rig)
    }

    fn apply(&self, text: &str) {
        self.cluster.put_in_force(text).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.lab().dir().join(name)
    }

    fn set(&self, file: &str, exists: bool) {
        match exists {
            true => fs::write(self.path(file), "").unwrap(),
            false => fs::remove_file(self.path(file)).unwrap(),
        }
    }

    fn run(&self, host: &str, command: &str) -> String {
        exec_line(&self.cluster, host, command)
    }

    /// Opens more connections to the balanced VIPs, and waits until lines flow on all of them.
    fn open_more(&mut self) {
        for vip in [WEB, PLAIN] {
            self.lines
                .push(self.cluster.lines_to(vip.into(), 3).unwrap());
        }
        for lines in &self.lines {
            wait_for_flow(&self.cluster, lines);
        }
    }

    /// Waits until `host` replies to the requests for `address`.
    #[track_caller]
    fn expect_replies(&self, address: Ipv4Addr, host: &str) {
        let (first, mac) = (
            self.observer.count(),
            self.cluster.lab().host(host).unwrap().mac(),
        );
        let has_replied = || {
            let events = self.observer.events_from(first);
            let mut events = events.iter();
            events.any(|it| (it.source, it.vip, it.kind) == (mac, address, Kind::ArpReply))
        };
        eventually(&format!("{address} on {host}"), SETTLE_MAX, has_replied).unwrap();
    }

    /// Waits until these hosts serve `web` and `api`.
    #[track_caller]
    fn expect(&mut self, web: &str, api: &str) {
        self.expect_replies(WEB, web);
        self.expect_replies(API, api);
        for address in floating() {
            retry(&format!("the programs of {api}"), || {
                let lines = self.cluster.lines_to(address, 1);
                let servers = lines.map_err(|error| error.to_string())?.snapshot().servers;
                ensure(servers.contains_key(api), format!("{servers:?}"))
            });
        }
        let has_route = || self.run(api, "ip route").contains("192.0.2.0/24");
        eventually(&format!("the route on {api}"), SETTLE_MAX, has_route).unwrap();
        self.open_more();
    }

    /// Waits until `atmctl status --check` succeeds (`is_ok`) or fails. Returns its output.
    #[track_caller]
    fn expect_ok(&self, is_ok: bool) -> String {
        let holds = |code, _: &str| (code == 0) == is_ok;
        wait_for_check(&self.cluster, "atm1", &format!("OK is {is_ok}"), holds)
    }

    fn calls(&self) -> String {
        fs::read_to_string(self.path("calls")).unwrap_or_default()
    }

    #[track_caller]
    fn expect_call(&self, text: &str) {
        wait_for_text(&self.path("calls"), text, SETTLE_MAX).unwrap();
    }

    /// Checks that no connection broke, that there was no split brain, and that the tokens of
    /// successive promotions never decreased.
    fn finish(self) {
        self.expect_ok(true);
        let calls = self.calls();
        for name in ["web", "api"] {
            let marker = format!("{name} MASTER begins ");
            let tokens = calls.lines().filter_map(|line| line.split_once(&marker));
            let tokens: Vec<u64> = tokens.map(|(_, token)| token.parse().unwrap()).collect();
            assert!(!tokens.is_empty() && tokens.is_sorted(), "{calls}");
        }
        self.observer.stop().assert_single_owner();
        for lines in self.lines {
            let report = assert_unbroken(lines);
            println!("longest stall: {} ms", report.longest_stall_ms);
        }
    }
}

/// kube-vip#1579: with one election per service, the old owner kept its address.
#[test]
#[ignore = "slow: make test-full"]
fn each_address_follows_its_own_check() {
    let Some(mut rig) = Rig::start(3) else { return };
    rig.expect_ok(true);
    rig.set("fail-web-atm1", true);
    rig.expect("atm2", "atm2");
    assert!(rig.expect_ok(false).contains("10.1.0.100"));
    rig.set("fail-api-atm2", true);
    rig.expect("atm2", "atm1");
    let kernel = rig.run("atm2", "ip address") + &rig.run("atm2", "ip route");
    assert!(
        !kernel.contains("10.1.0.80/") && !kernel.contains("192.0.2.0"),
        "{kernel}"
    );
    // Each host reaches the VIPs, whichever ATM owns them.
    for host in rig.cluster.atms() {
        for vip in [WEB, PLAIN] {
            let to = SocketAddr::from((vip, LINES_PORT));
            let connect = || std::net::TcpStream::connect_timeout(&to, SETTLE_MAX / 4);
            let connected = rig.cluster.lab().in_netns(&host, connect).unwrap();
            assert!(connected.is_ok(), "{host} to {vip}: {connected:?}");
        }
    }
    rig.set("fail-web-atm1", false);
    rig.set("fail-api-atm2", false);
    rig.expect("atm1", "atm2");
    // Without the options, all addresses return to the active ATM.
    rig.cluster.switchover("atm3").unwrap();
    rig.expect_replies(PLAIN, "atm3");
    rig.apply(&rig.plain);
    rig.expect("atm3", "atm3");
    rig.finish();
}

/// keepalived#996: notify scripts ran in any order.
#[test]
#[ignore = "slow: make test-full"]
fn a_promotion_waits_for_the_demotion_of_its_virtual_host_only() {
    let Some(mut rig) = Rig::start(3) else { return };
    rig.expect_call("atm1 web MASTER ends");
    rig.expect_call("atm2 api MASTER ends");
    rig.set("hold-FAULT-atm2", true);
    rig.set("calls", true);
    rig.set("fail-api-atm2", true);
    rig.expect_call("atm2 api FAULT begins");
    rig.set("fail-web-atm1", true);
    rig.expect("atm2", "atm1");
    rig.expect_call("atm2 web MASTER ends");
    assert!(!rig.calls().contains("atm1 api MASTER"), "{}", rig.calls());
    rig.set("hold-FAULT-atm2", false);
    rig.expect_call("atm1 api MASTER ends");
    rig.set("fail-web-atm1", false);
    rig.set("fail-api-atm2", false);
    rig.expect("atm1", "atm2");
    rig.finish();
}

/// Injects `fault` into each of the two owners in turn. The surviving owner must take over the
/// addresses, and give them back after recovery.
#[test]
#[ignore = "slow: make test-full"]
fn the_crash_of_a_pairs_active_atm_does_not_demote_the_survivor() {
    let Some(mut rig) = Rig::start(2) else { return };
    rig.cluster.switchover("atm1").unwrap();
    rig.expect_ok(true);
    rig.expect_call("atm2 api MASTER ends");
    rig.set("calls", true);
    rig.cluster.lab().inject(Fault::KILL, "atm1").unwrap();
    rig.expect_call("atm2 web MASTER ends");
    rig.expect("atm2", "atm2");
    assert!(!rig.calls().contains("atm2 api"), "{}", rig.calls());
}

fn the_survivor_takes_over(atms: usize, fault: &Fault) {
    let Some(mut rig) = Rig::start(atms) else {
        return;
    };
    // The fault strikes a backup, and then the active ATM.
    rig.cluster.switchover("atm1").unwrap();
    for (struck, survivor) in [("atm2", "atm1"), ("atm1", "atm2")] {
        rig.expect_ok(true);
        let target = Target::Host(struck.to_owned());
        let (_, mut undo) = Nemesis::new(&rig.cluster)
            .inject(target, fault.clone())
            .unwrap();
        rig.expect(survivor, survivor);
        undo.run(&Nemesis::new(&rig.cluster)).unwrap();
        rig.expect("atm1", "atm2");
    }
    rig.finish();
}

/// kube-vip#996: a partitioned owner kept its address.
#[test]
#[ignore = "slow: make test-full"]
fn the_addresses_of_a_holder_that_loses_the_others_move() {
    the_survivor_takes_over(3, &Fault::CUT_PEERS);
}

slow_tests! {
    the_addresses_of_a_killed_holder_move: the_survivor_takes_over(3, &Fault::KILL);
    the_addresses_of_a_paused_holder_move: the_survivor_takes_over(3, &Fault::STOP);
    the_addresses_of_a_holder_that_is_stopped_move: the_survivor_takes_over(3, &Fault::TERMINATE);
    in_a_pair_the_survivor_of_a_crash_takes_all: the_survivor_takes_over(2, &Fault::KILL);
    in_a_pair_the_survivor_of_a_pause_takes_all: the_survivor_takes_over(2, &Fault::STOP);
    in_a_pair_the_survivor_of_a_planned_stop_takes_all:
        the_survivor_takes_over(2, &Fault::TERMINATE);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_disabled_atm_holds_nothing_once_the_command_has_returned() {
    let Some(mut rig) = Rig::start(3) else { return };
    rig.cluster.switchover("atm1").unwrap();
    for (atm, name, other) in [("atm2", "10.1.0.2", "atm1"), ("atm1", "10.1.0.1", "atm2")] {
        let order = |verb: &str| {
            let output = rig.cluster.atmctl("atm3", &["atm", verb, name]).unwrap();
            assert_eq!(output.code, Some(0), "{output:?}");
        };
        order("disable");
        assert!(!rig.run(atm, "ip address").contains("10.1.0.80/"));
        rig.expect_replies(WEB, other);
        rig.expect_replies(API, other);
        order("enable");
        rig.expect("atm1", "atm2");
    }
    rig.finish();
}

#[test]
#[ignore = "slow: make test-full"]
fn addresses_that_share_a_gateway_move_together() {
    let text = steady_configuration_on(2, 3, 2).unwrap();
    let Some(mut rig) = Rig::start_on(2, &text) else {
        return;
    };
    rig.cluster.switchover("atm3").unwrap();
    rig.expect_replies(PLAIN, "atm1");
    rig.set("fail-web-atm1", true);
    rig.expect("atm2", "atm2");
    rig.expect_replies(PLAIN, "atm2");
    rig.set("fail-web-atm1", false);
    rig.expect("atm1", "atm2");
    rig.expect_replies(PLAIN, "atm1");
    rig.finish();
}
