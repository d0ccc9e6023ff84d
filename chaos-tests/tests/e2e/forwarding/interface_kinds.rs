//! ATMs forward on VLAN, bond, bridge and macvlan interfaces, and survive their deletion and
//! re-creation under traffic.

use std::fs;
use std::time::Duration;

use chaos_tests::lab::{LINES_PORT, Lab, LabError, skipped};

use crate::common::{assert_unbroken, ensure, require_lab, retry};
use crate::fixture::{Spec, TestCluster};

const CONNECTIONS: usize = 40;

/// A kind of interface that replaces `eth1`.
struct Kind {
    name: &'static str,
    /// ip(8) commands for the switch. PORT stands for the switch port, HOST for the ATM's
    /// namespace.
    beyond: &'static str,
    /// ip(8) commands that create the interface on the ATM.
    made: &'static str,
}

/// One kind of interface per ATM.
const KINDS: [Kind; 4] = [
    Kind {
        name: "eth1.7",
        beyond: "link add link PORT name vlan7 type vlan id 7
            link set PORT nomaster
            link set vlan7 master br2 up",
        made: "link add link eth1 name eth1.7 type vlan id 7",
    },
    Kind {
        name: "bond0",
        beyond: "link add spare type veth peer name eth2 netns HOST
            link set spare master br2 up",
        made: "link add bond0 type bond mode active-backup miimon 20
            link set eth1 down
            link set eth1 master bond0
            link set eth2 down
            link set eth2 master bond0",
    },
    Kind {
        name: "br-lan",
        beyond: "",
        made: "link add br-lan type bridge forward_delay 0
            link set eth1 master br-lan",
    },
    // A macvlan gets a new MAC address each time it is created.
    Kind {
        name: "mac1",
        beyond: "",
        made: "link add link eth1 name mac1 type macvlan mode bridge",
    },
];

/// Runs ip(8) commands, one per line, in a namespace of the lab.
fn ip(lab: &Lab, namespace: &str, commands: &str) -> Result<(), LabError> {
    let host = lab.host("client")?;
    for command in commands.lines() {
        let words = ["ip", "-n", namespace].into_iter();
        host.capture_stdout(words.chain(command.split_whitespace()))?;
    }
    Ok(())
}

impl Kind {
    /// Creates the interface and moves the address of `eth1` to it.
    fn make(&self, lab: &Lab, atm: &str) -> Result<(), LabError> {
        let (record, name) = (lab.record(), self.name);
        let host = record.host(atm)?;
        let address = host.place.others[0].1;
        let made = self.made;
        let commands = format!(
            "{made}\naddr flush dev eth1\nlink set {name} up\naddr add {address}/24 dev {name}"
        );
        ip(lab, &host.namespace, &commands)
    }

    /// Configures this as the second interface of an ATM that has not started yet. Returns `false`
    /// if the kernel lacks this kind of interface.
    fn install(&self, lab: &Lab, atm: &str) -> Result<bool, LabError> {
        let record = lab.record();
        let beyond = self.beyond.replace("PORT", &format!("q-{atm}"));
        let beyond = beyond.replace("HOST", &record.host(atm)?.namespace);
        match ip(lab, &record.switch(), &beyond).and_then(|()| self.make(lab, atm)) {
            Err(error) if error.to_string().contains("Unknown device type") => return Ok(false),
            made => made?,
        }
        let file = lab.host(atm)?.dir().join("atmd.toml");
        let settings = fs::read_to_string(&file).unwrap();
        fs::write(&file, settings.replace("eth1", self.name)).unwrap();
        Ok(true)
    }
}

/// Returns the reason why `atm` cannot serve, as reported by the active ATM.
fn not_ready(cluster: &TestCluster, atm: &str) -> Option<String> {
    let (_, status) = cluster.active();
    let name = cluster.name_of(atm);
    Some(status.atm(&name).unwrap().fault.clone()).filter(|fault| !fault.is_empty())
}

/// Succeeds if the NAT servers' replies to a new connection, which arrive at `interface`, are kept
/// from the host's own stack.
fn is_guarded(cluster: &TestCluster, atm: &str, interface: &str) -> Result<(), String> {
    // The hook must follow the guard. With br_netfilter, a bridge's prerouting comes before tc.
    let hook = match cluster.has_program(atm, dataplane_bpf::Lasting::Guard) {
        true => format!("ingress device {interface}"),
        false => "prerouting".to_owned(),
    };
    let client = cluster.host("client").address();
    let reply = format!("iifname {interface} tcp sport {LINES_PORT} ip daddr {client}");
    cluster.filter(&[atm], &hook, &format!("{reply} counter"));
    cluster.assert_survived(cluster.flowing_lines(1));
    let rules = cluster.exec_line(atm, "nft list table inet fw");
    cluster.unfilter(&[atm]);
    ensure(rules.contains("packets 0 "), rules)
}

/// The lab never restarts atmd by itself, so the daemons must survive all of these changes.
#[test]
fn an_interface_of_any_kind_can_be_deleted_and_recreated() {
    require_lab!();
    let mut interfaces = Vec::new();
    let cluster = Spec::on_networks(2, KINDS.len(), 3).start_after(|lab| {
        for (number, kind) in (1..).zip(&KINDS) {
            let atm = format!("atm{number}");
            if kind.install(lab, &atm)? {
                interfaces.push((atm, kind));
            } else {
                skipped(format_args!(
                    "this kernel cannot make an interface {}",
                    kind.name
                ));
            }
        }
        Ok(())
    });
    let lab = cluster.lab();
    let lines = cluster.lines(CONNECTIONS);
    let flow = || cluster.wait_for_flow(&lines);
    for (atm, kind) in &interfaces {
        cluster.switchover(atm);
        flow();
        if kind.name == "bond0" {
            lab.set_carrier_of(atm, "eth1", false).unwrap();
            flow();
            assert_eq!(cluster.active().0, *atm, "the other member serves");
            lab.set_carrier_of(atm, "eth1", true).unwrap();
        }
        let host = lab.host(atm).unwrap();
        host.capture_stdout(["ip", "link", "del", kind.name])
            .unwrap();
        retry("another active ATM", || {
            let (active, _) = cluster.active();
            let why = not_ready(&cluster, atm).unwrap_or_default();
            if active != *atm && why.contains(kind.name) {
                return Ok(());
            }
            Err(format!("{active} is active; {atm} is not ready: {why:?}"))
        });
        flow();
        kind.make(lab, atm).unwrap();
    }
    for (atm, kind) in &interfaces {
        let fit = || not_ready(&cluster, atm).map_or(Ok(()), Err);
        retry("a fit ATM", fit);
        cluster.switchover(atm);
        flow();
        let guarded = || is_guarded(&cluster, atm, kind.name);
        retry("a host firewall on the new interface", guarded);
    }
    assert_unbroken(lines);
}

#[test]
fn health_checks_reach_the_vip_soon_after_their_interface_is_recreated() {
    require_lab!();
    let cluster = Spec::healthy(1, 1)
        .checks_every(Duration::from_secs(1))
        .start();
    let (atm, server) = (
        cluster.host("atm1").address(),
        cluster.host("serv1").address(),
    );
    // A check acknowledges only if the server's reply has reached it.
    let checks = format!("ip saddr {atm} ip daddr != {server} tcp sport 61000-65534 tcp flags ack");
    let wait_for_a_check = || {
        cluster.filter(&["serv1"], "input", &format!("{checks} counter"));
        retry("a check at the VIP", || {
            let rules = cluster.exec_line("serv1", "nft list table inet fw");
            ensure(!rules.contains("packets 0 "), rules)
        });
        cluster.unfilter(&["serv1"]);
    };
    let make = |before: &str| {
        let script = format!(
            "addresses=$(ip -o addr show dev eth0 scope global | awk '{{ print $4 }}')
             {before}; ip link add link phy name eth0 type macvlan mode bridge
             for address in $addresses; do ip addr add $address dev eth0 nodad; done
             ip link set eth0 up"
        );
        cluster.shell("atm1", &script);
        cluster.shell("serv1", "ip neigh flush all");
    };
    make(
        "ip addr flush dev eth0; ip link set eth0 down; ip link set eth0 name phy
        ip link set phy arp off up",
    );
    // This moves the checks from the card to the macvlan.
    cluster.shell("atm1", "ip link del atmchk0 || :");
    wait_for_a_check();
    make("ip link del eth0");
    wait_for_a_check();
}
