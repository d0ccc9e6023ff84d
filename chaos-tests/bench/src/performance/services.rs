//! Spreads the clients of short connections over 100 services, each at a VIP of its own.

use std::net::Ipv4Addr;
use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

use super::clients::{CLIENTS, WARM_UP, compare, fill_table, run_during};
use crate::report::Samples;
use crate::rig::{DIRECT, NAT, Rig, Route, Setup, run_script};

pub(super) const SERVICES_RATE: &str =
    "New connections a second to 100 services, % of those to one";

const SERVICES: Range<u32> = 0..100;

pub(super) fn measure(samples: &mut Samples) {
    let hosts = |pool: fn(u32) -> u32| {
        let host = |it| {
            let pools = format!("AddAtmPool ATMs\nAddServerPool pool{}", pool(it));
            format!("VirtualHost 10.1.0.{it}\n{pools}\nEndVirtualHost\n")
        };
        SERVICES.map(last_byte).map(host).collect::<String>()
    };
    for (route, conf) in [
        (DIRECT, hosts(|_| 2)),
        (NAT.named("nat, the same server"), hosts(|_| 3)),
    ] {
        let conf = &conf;
        let rig = Rig::start(Setup {
            conf,
            ..Setup::DEFAULT
        });
        add_ratio(&rig, route, samples);
    }
    let rig = Rig::start(Setup::DEFAULT);
    add_nat_servers(&rig, &hosts(|it| it));
    add_ratio(&rig, NAT.named("nat, a server each"), samples);
}

/// Adds `hosts`, and a pool with one server for each. Those servers are further addresses of one
/// host, whereas a lab that starts with them would have a host for each.
fn add_nat_servers(rig: &Rig, hosts: &str) {
    let each = |text: &str| {
        let numbers = SERVICES.map(|it| last_byte(it).to_string());
        String::from_iter(numbers.map(|it| text.replace('#', &it)))
    };
    let addresses = each("ip address add 192.168.7.#/24 dev eth0\n");
    run_script(rig.lab(), NAT.server, &addresses);
    let servers = each("Server nat# 192.168.7.# nat\n") + "EndServers";
    let pools = each(
        "ServerPool pool#\nAddServer nat# streams/1 echo/1 queries/1 discard/1\n\
         CheckServerFrequency 30\nCheckServerTimeout 10\nCheckPortFrequency 30\nEndServerPool\n",
    );
    let change = |text: &str| text.replace("EndServers", &servers) + &pools + hosts;
    let applied = rig.cluster.edit(&rig.active(), change).unwrap();
    assert_eq!(applied.code, Some(0), "{applied:?}");
    for address in SERVICES.map(vip) {
        rig.wait_for(Route { address, ..NAT }).unwrap();
    }
}

fn add_ratio(rig: &Rig, one: Route, samples: &mut Samples) {
    fill_table(rig);
    let many = Route {
        spread: Some(vip),
        ..one
    };
    // The default scheduler needs some seconds to find that each of them is busy.
    run_during(rig, many, CLIENTS, Duration::ZERO, |_| sleep(40 * WARM_UP));
    let rates = compare([(rig, one), (rig, many)], 6);
    let percent = 100.0 * rates[1].per_second / rates[0].per_second;
    samples.add(SERVICES_RATE, one.name, percent);
    rig.assert_no_failover();
}

fn vip(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 1, 0, 0).to_bits() + last_byte(number % SERVICES.end))
}

/// Returns the last byte of a service's VIP, and of its own `nat` server. The lab's hosts and the
/// other routes have the addresses below 40, from 90 to 119, and from 170 on.
const fn last_byte(service: u32) -> u32 {
    service + if service < 50 { 40 } else { 70 }
}
