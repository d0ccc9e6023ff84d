//! Tests of `atmctl server setup --print`.

use std::process::{Command, Stdio};

use crate::config::Files;
use crate::run::{Outcome, atmctl};

const CONF: &str = "\
NAT
  Gateway 192.168.7.1
EndNAT
Services
  Service http tcp:80 connect
  Service smtp tcp:25 connect
EndServices
Servers
  Server web1 10.1.0.11 tunnel
  Server web2 Web2.my.org direct
  Server mail3 192.168.7.13 nat
EndServers
ServerPool Web
  AddServer web1 http/1
EndServerPool
ServerPool Local
  AddServer web2 http/1
EndServerPool
ServerPool Mail
  AddServer mail3 smtp/1
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
EndAtmPool
VirtualHost web
  Address 10.1.0.100
  Address 2001:db8::100
  AddAtmPool ATMs
  AddServerPool Web
EndVirtualHost
VirtualHost local
  Address 10.1.0.150
  AddAtmPool ATMs
  AddServerPool Local
EndVirtualHost
VirtualHost mail
  Address 10.1.0.200
  AddAtmPool ATMs
  AddServerPool Mail
EndVirtualHost
";

const HOSTS: &str = "10.1.0.12 web2.my.org\n";

fn setup(further: &[&str]) -> Outcome {
    let files = Files::new();
    let conf = files.write("clusterserver.conf", CONF);
    let hosts = files.write("hosts", HOSTS);
    let own = [
        "server", "setup", "--print", "--conf", &conf, "--hosts", &hosts,
    ];
    atmctl(&[&own, further].concat())
}

/// Checks the script's syntax with `sh -n`.
fn check_syntax(script: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-n", "-c", script]).stdin(Stdio::null());
    let output = shell.output().unwrap();
    assert!(output.status.success(), "{script}\n{output:?}");
}

#[test]
fn the_commands_for_a_tunnel() {
    let printed = setup(&["--name", "web1", "--interface", "eth1"])
        .done()
        .stdout;
    check_syntax(&printed);
    assert_eq!(printed, include_str!("server/tunnel.sh"));
    let undo = setup(&["--name", "10.1.0.11", "--interface", "eth1", "--undo"]);
    let undo = undo.done().stdout;
    check_syntax(&undo);
    assert_eq!(undo, include_str!("server/tunnel-undo.sh"));
}

#[test]
fn the_commands_for_direct() {
    let printed = setup(&["--name", "web2"]).done().stdout;
    check_syntax(&printed);
    assert_eq!(printed, include_str!("server/direct.sh"));
    let undo = setup(&["--name", "web2", "--undo"]).done().stdout;
    check_syntax(&undo);
    assert_eq!(undo, include_str!("server/direct-undo.sh"));
}

#[test]
fn nat_needs_no_commands() {
    let printed = setup(&["--name", "mail3"]).done().stdout;
    assert_eq!(
        printed,
        "\
# This host becomes the server mail3 (192.168.7.13), method nat, on eth0.
#
# It is reached only by nat, so it needs no changes.
# Replies of nat services must go through the Gateway. Set the route yourself:
#   ip route replace default via 192.168.7.1
"
    );
}

#[test]
fn the_json_has_the_same_commands() {
    let json = setup(&["--name", "web2", "--output", "json"]).done().json();
    assert_eq!(json["server"], "web2");
    assert_eq!(json["commands"], include_str!("server/direct.sh"));
}

#[test]
fn a_smaller_network_has_smaller_segments() {
    let printed = setup(&["--name", "web1", "--mtu", "1400"]).done().stdout;
    assert!(printed.contains("maxseg size set 1340"), "{printed}");
    assert!(
        printed.contains("ip link set atmtun0 mtu 1380"),
        "{printed}"
    );
    let outcome = setup(&["--name", "web1", "--mtu", "1279"]).failed(2);
    outcome.assert_stderr_has("1280 or more is needed");
}

#[test]
fn errors_suggest_a_remedy() {
    let outcome = setup(&["--name", "web9"]).failed(2);
    outcome.assert_stderr_has("choose one with --name: web1, web2, mail3");
    let outcome = setup(&["--name", "web1", "--interface", "eth0; reboot"]).failed(2);
    outcome.assert_stderr_has("is not a valid interface name");
    // `--print` is required.
    let files = Files::new();
    let conf = files.write("clusterserver.conf", CONF);
    atmctl(&["server", "setup", "--conf", &conf, "--name", "web1"]).failed(2);
    // A host name in the configuration has no address.
    let outcome = atmctl(&[
        "server", "setup", "--print", "--conf", &conf, "--name", "web1",
    ]);
    assert!(outcome.failed(1).stderr.contains("web2.my.org"));
    // The host is also an ATM, so it runs atmd anyway.
    let both = CONF.replace("AddAtm 10.1.0.2\n", "AddAtm 10.1.0.11\n");
    let conf = files.write("both.conf", &both);
    let hosts = files.write("hosts", HOSTS);
    let outcome = atmctl(&[
        "server", "setup", "--print", "--conf", &conf, "--hosts", &hosts, "--name", "web1",
    ]);
    assert!(
        outcome
            .failed(2)
            .stderr
            .contains("is also the ATM 10.1.0.11")
    );
}

#[test]
fn one_script_covers_both_lines_of_a_dual_stack_host() {
    let six = "ServerPool Six\nAddServer six http\nEndServerPool\n\
               VirtualHost 2001:db8::150\nAddServerPool Six\nEndVirtualHost\n";
    let text = CONF.replace("EndServers", "Server six 2001:db8::12 direct\nEndServers") + six;
    let files = Files::new();
    let (conf, hosts) = (files.write("conf", &text), files.write("hosts", HOSTS));
    let setup = |second: &str| {
        let line = format!(
            "server setup --print --conf {conf} --hosts {hosts} --name web2 --second-name {second}"
        );
        atmctl(&Vec::from_iter(line.split(' ')))
    };
    let script = setup("six").stdout;
    for vip in ["10.1.0.150/32", "2001:db8::150/128"] {
        assert!(
            script.contains(&format!("ip addr replace {vip}")),
            "{script}"
        );
    }
    let refused = setup("web1");
    assert!(refused.stderr.contains("in the other IP version"));
    assert_eq!(refused.stdout, "");
}
