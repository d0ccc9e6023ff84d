//! Real-world setups, each with a translation that preserves its behaviour.

use import::{Imported, Origin};

use super::sound::{fill, translate};
use super::write;

const PAIR: &str = "unicast_src_ip 10.2.0.1\nunicast_peer { 10.2.0.2 }";
const VIP: &str = "virtual_ipaddress { 10.2.0.80/24 }";

#[test]
fn an_address_follows_a_local_proxy() {
    let check = "vrrp_script proxy { script \"/usr/bin/pgrep -x haproxy\"\ninterval 2\nfall 2 }";
    let peers = "unicast_src_ip 10.2.0.1\nunicast_peer { 10.2.0.2\n10.2.0.3 }";
    let front = instance(
        "front",
        &[peers, VIP, "priority 120\ntrack_script { proxy }"],
    );
    let result = keepalived("proxy", &[&format!("{check}\n{front}")]);
    assert_eq!(
        code(&result),
        "AtmPool front|AddAtm 10.2.0.1|AddAtm 10.2.0.2|AddAtm 10.2.0.3|\
         Preempt|HeartBeatDelay 1s|MaxLostHeartbeats 3|\
         Track process haproxy interval=2s on-fail=drop|EndAtmPool|\
         VirtualHost 10.2.0.80/24|EndVirtualHost"
    );
    expect(
        &result,
        0,
        &["interfaces = [\"lan0\"]", "Name the TCP ports"],
    );
}

#[test]
fn a_script_that_may_call_a_provider_gets_a_todo_and_its_failure_counts() {
    let hook = "notify_master /opt/claim.sh";
    for address in ["virtual_ipaddress { 203.0.113.88/32 }", ""] {
        let result = keepalived("cloud", &[&instance("front", &[PAIR, address, hook])]);
        expect(
            &result,
            1,
            &["`Claim` line", "witness", "claim.sh on=master\n"],
        );
    }
    let result = keepalived("lan", &[&instance("front", &[PAIR, VIP, hook])]);
    expect(&result, 0, &["on=master on-fail=ignore"]);
    let hook = "notify_master /opt/ec2-assign.sh";
    let result = keepalived("secondary", &[&instance("front", &[PAIR, VIP, hook])]);
    expect(&result, 1, &["`Claim` line"]);
}

#[test]
fn the_loopback_device_is_no_interface() {
    let address = "virtual_ipaddress { 198.51.100.7/32 dev lo }";
    let result = keepalived("lo", &[&instance("front", &[PAIR, address])]);
    expect(
        &result,
        0,
        &["interfaces = [\"lan0\"]", "198.51.100.7/32 dev lo"],
    );
}

#[test]
fn the_limit_of_timeout_becomes_that_of_any_check() {
    for (command, line) in [
        (
            "timeout 0.8 /opt/ok.sh",
            "Track program /opt/ok.sh user=root timeout=800ms",
        ),
        (
            "/usr/bin/timeout -s KILL 0.5s curl -Lfs http://localhost/",
            "/usr/bin/curl args=\"-Lfs http://localhost/\" timeout=500ms",
        ),
        (
            "timeout 0.5 bash -c '</dev/tcp/127.0.0.1/80'",
            "Track port tcp:80 timeout=500ms",
        ),
    ] {
        let front = instance("front", &[PAIR, VIP, "track_script { s }"]);
        let text = format!("vrrp_script s {{ script \"{command}\" }}\n{front}");
        expect(&keepalived("timeout", &[&text]), 0, &[line]);
    }
}

#[test]
fn three_routers_are_told_when_two_must_run() {
    let peers = "unicast_src_ip 10.2.0.1\nunicast_peer { 10.2.0.2\n10.2.0.3 }";
    let second = format!(
        "vrrp_instance b {{ interface lan0\nvirtual_router_id 2\n{peers}\n\
         virtual_ipaddress {{ 10.2.0.81/24 }}\ntrack_script {{ s }} }}"
    );
    let text = format!(
        "vrrp_script s {{ script /opt/ready }}\n{}{second}",
        instance("a", &[peers, VIP])
    );
    expect(&keepalived("three", &[&text]), 1, &["a majority must run"]);
    let result = keepalived("unknown", &[&instance("a", &[VIP])]);
    expect(&result, 1, &["two must run"]);
}

#[test]
fn a_script_that_the_kernel_cannot_start_gets_a_todo() {
    for (text, why) in [("\u{feff}#!/bin/sh\n", "byte"), ("#!/bin/sh\r\n", "DOS")] {
        let script = write("unstartable.sh", text);
        let front = instance("front", &[PAIR, VIP, "track_script { s }"]);
        let text = format!("vrrp_script s {{ script {} }}\n{front}", script.display());
        expect(&keepalived("unstartable", &[&text]), 1, &[why]);
    }
}

#[test]
fn two_machines_get_a_tie_breaker_and_no_third() {
    let result = keepalived("pair", &[&instance("dns", &[PAIR, VIP])]);
    let pool = expect(&result, 0, &[]).atm_pool;
    assert_eq!(
        (pool.atms.len(), pool.tie_breaker),
        (2, conf::TieBreaker::Gateway)
    );
}

#[test]
fn the_new_owner_is_promoted_and_keeps_the_address() {
    let check = "vrrp_script store { script \"/opt/alive --socket /run/s\"\nfall 3 }";
    let hooks = "notify_master \"/opt/role promote\"\nnotify_backup \"/opt/role follow\" db db";
    let rest = "state BACKUP\nnopreempt\ntrack_script { store }";
    let text = format!("{check}\n{}", instance("store", &[VIP, rest, hooks]));
    let lines = [
        "Track program /opt/alive args=\"--socket /run/s\" user=root timeout=1s fall=3 \
         on-fail=drop",
        "Notify /opt/role args=\"promote\" on=master on-fail=ignore\n",
        "Notify /opt/role args=\"follow\" on=backup user=db on-fail=ignore\n",
        "programs = [\"/etc/clusterserver/programs\", \"/opt/alive --socket /run/s\", \
         \"/opt/role\"]",
    ];
    let config = expect(&keepalived("promote", &[&text]), 1, &lines);
    assert_eq!(config.atm_pool.preempt, None);
}

#[test]
fn a_database_that_lists_only_itself_is_served_by_either_host() {
    let file = |own: &str, lines: &str| {
        let real = format!("real_server {own} 3306 {{ notify_down /opt/quit\nTCP_CHECK {{}} }}");
        let vrrp = instance("db", &[VIP, "state BACKUP\nnopreempt", lines]);
        format!("{vrrp}\nvirtual_server 10.2.0.80 3306 {{ delay_loop 2\nlb_kind DR\n{real} }}")
    };
    let (first, second) = (file("10.2.0.1", ""), file("10.2.0.2", "priority 90"));
    for files in [
        &[file("10.2.0.1", PAIR).as_str()][..],
        &[second.as_str(), first.as_str()],
    ] {
        let result = keepalived("database", files);
        assert_eq!(
            code(&result),
            "AtmPool db|AddAtm 10.2.0.1|AddAtm 10.2.0.2|HeartBeatDelay 1s|MaxLostHeartbeats 3|\
             Track port tcp:3306 interval=2s timeout=5s|EndAtmPool|\
             VirtualHost 10.2.0.80/24|EndVirtualHost"
        );
        expect(
            &result,
            1,
            &["TODO: Changed: the only server is the router itself"],
        );
    }
}

#[test]
fn a_udp_server_with_a_script_is_not_taken_for_the_router() {
    let real = "real_server 10.2.0.11 53 { notify_down /opt/tell\nDNS_CHECK {} }";
    let dns = format!("virtual_server 10.2.0.80 53 {{ protocol UDP\nlb_kind TUN\n{real} }}");
    let result = keepalived("udp", &[&(instance("a", &[VIP]) + &dns)]);
    let config = expect(&result, 2, &["udp:53 dns", "10.2.0.11 tunnel"]);
    assert!(config.atm_pool.tracks.is_empty());
}

#[test]
fn other_ports_stay_with_the_active_host() {
    let dns = service(
        "10.2.0.80 53",
        "lb_kind DR",
        &["10.2.0.1 53", "10.2.0.2 53"],
    );
    for (option, is_floating) in [("", true), ("no_accept", false)] {
        let text = instance("dns", &[PAIR, "virtual_ipaddress { 10.2.0.80 }", option]) + &dns;
        let config = expect(&keepalived("mixed", &[&text]), 0, &["AddServerPool tcp-53"]);
        assert_eq!(config.virtual_hosts[0].is_floating, is_floating);
    }
}

#[test]
fn a_leftover_virtual_server_is_not_claimed() {
    let text = instance("web", &[PAIR, VIP]) + &service("10.2.0.7 443", "", &["10.2.0.41 443"]);
    let result = keepalived("leftover", &[&text]);
    assert!(!code(&result).contains("10.2.0.7"));
    expect(
        &result,
        1,
        &[
            "never announced it",
            "Nothing is balanced",
            "virtual_server 10.2.0.7",
        ],
    );
}

#[test]
fn nat_servers_keep_their_ports() {
    let addresses = "virtual_ipaddress { 10.2.0.80/24\n10.3.0.254/24 dev lan1 }";
    let reals = ["10.3.0.11 8080", "10.3.0.11 8081", "10.3.0.12 8080"];
    let text = instance("apps", &[PAIR, addresses]) + &service("10.2.0.80 80", "", &reals);
    let result = keepalived("ports", &[&text]);
    let lines = [
        "Server rs-10.3.0.11-8080 10.3.0.11 nat port=8080",
        "Server rs-10.3.0.11-8081 10.3.0.11 nat port=8081",
        "Server rs-10.3.0.12-8080 10.3.0.12 nat port=8080",
        "Gateway 10.3.0.254",
        "interfaces = [\"lan0\", \"lan1\"]",
    ];
    expect(&result, 0, &lines);
    assert!(!result.source.contains("check-port"));
}

#[test]
fn the_addresses_and_routes_of_a_gateway_move_together() {
    let outside = "interface wan0\nvirtual_router_id 2\nvirtual_ipaddress { 10.9.0.9/29 }\n\
                   virtual_routes { src 10.9.0.9 to default gw 10.9.0.14 dev wan0 }\n\
                   virtual_rules { from 10.9.0.9 table 7 }";
    let text = format!(
        "vrrp_sync_group wall {{ group {{ in\nout }} }}\n{}vrrp_instance out {{ {outside} }}",
        instance("in", &[PAIR, VIP]),
    );
    let lines = [
        "VirtualHost 10.2.0.80/24\n  Address 10.9.0.9/29 dev wan0\n",
        "Route default via 10.9.0.14 dev wan0 src 10.9.0.9\n  Rule from 10.9.0.9 table 7\n",
        "TieBreaker 10.9.0.14",
    ];
    expect(&keepalived("gateway", &[&text]), 0, &lines);
}

#[test]
fn instances_that_could_have_two_masters_get_owners_of_their_own() {
    let file = |first: u32, second: u32, tracked: &str| {
        let other = format!(
            "vrrp_instance b {{ interface lan0\nvirtual_router_id 2\npriority {second}\n\
             virtual_ipaddress {{ 10.2.0.81 }}\n{tracked} }}"
        );
        let own = format!("priority {first}\nunicast_src_ip 10.2.0.{first}");
        format!(
            "vrrp_script s {{ script /opt/ready }}\n{}{other}",
            instance("a", &[VIP, &own])
        )
    };
    let result = keepalived("two", &[&file(150, 120, ""), &file(50, 20, "")]);
    assert!(!expect(&result, 0, &[]).needs_node_leases());
    let result = keepalived("two", &[&file(150, 50, ""), &file(50, 150, "")]);
    let lines = [
        "VirtualHost a prefer=10.2.0.150,10.2.0.50\n  Address 10.2.0.80/24\n",
        "VirtualHost b prefer=10.2.0.50,10.2.0.150\n  Address 10.2.0.81\n",
    ];
    expect(&result, 0, &lines);
    let hooks = "track_script { s }\nnotify_master /opt/promote";
    let result = keepalived("two", &[&file(150, 150, hooks), &file(50, 50, hooks)]);
    let config = expect(&result, 0, &[]);
    let lines = |host: &conf::VirtualHost| (host.tracks.len(), host.notify.len());
    let lines: Vec<_> = config.virtual_hosts.iter().map(lines).collect();
    assert_eq!(lines, [(0, 0), (1, 1)]);
    assert!(config.atm_pool.tracks.is_empty() && config.notify.is_empty());
}

#[test]
fn each_address_follows_its_own_check() {
    let file = include_str!("../files/two-holders.conf");
    let result = keepalived("holders", &[file]);
    assert_eq!(
        code(&result),
        "AtmPool api|AddAtm <address>|AddAtm <address>|Preempt|HeartBeatDelay 1s|\
         MaxLostHeartbeats 3|EndAtmPool|\
         VirtualHost api|Address 10.20.0.5|\
         Track program /usr/local/sbin/ready args=\"api\" user=root interval=2s fall=1 \
         on-fail=drop|EndVirtualHost|\
         VirtualHost ingress|Address 10.20.0.6|\
         Track program /usr/local/sbin/ready args=\"ingress\" user=root interval=2s fall=1 \
         on-fail=drop|EndVirtualHost"
    );
    expect(&result, 2, &["add `prefer=ADDRESS`"]);
    let peers = "unicast_src_ip 10.20.0.1\nunicast_peer { 10.20.0.2 }\npriority";
    let lines = [
        "VirtualHost api prefer=10.20.0.1,10.20.0.2\n",
        "VirtualHost ingress prefer=10.20.0.2,10.20.0.1\n",
    ];
    expect(
        &keepalived("holders", &[&file.replace("priority", peers)]),
        2,
        &lines,
    );
}

#[test]
fn a_sync_group_stays_together_beside_another_instance() {
    let file = |own: u32, other: u32| {
        let vrrp = |name: &str, id: u8, priority: u32| {
            format!(
                "vrrp_instance {name} {{ interface lan0\nvirtual_router_id {id}\n\
                 priority {priority}\nunicast_src_ip 10.2.0.{own}\n\
                 virtual_ipaddress {{ 10.2.0.8{id} }} }}\n"
            )
        };
        let group = "vrrp_track_process db\n\
                     vrrp_sync_group g { group { a\nb }\ntrack_process { db } }\n";
        let web = service("10.2.0.82 80", "lb_kind DR", &["10.2.0.11 80"]);
        [
            group,
            &vrrp("a", 1, own),
            &vrrp("b", 2, own),
            &vrrp("c", 3, other),
            &web,
        ]
        .concat()
    };
    let config = expect(
        &keepalived("synced", &[&file(150, 50), &file(50, 150)]),
        0,
        &[],
    );
    let placement = |host: &conf::VirtualHost| (host.prefer[0].clone(), host.tracks.len());
    let found: Vec<_> = config.virtual_hosts.iter().map(placement).collect();
    let expected = [("10.2.0.150", 1), ("10.2.0.150", 1), ("10.2.0.50", 0)];
    assert_eq!(
        found,
        expected.map(|(atm, checks)| (atm.to_owned(), checks))
    );
}

#[test]
fn the_time_to_detect_a_dead_server_is_given() {
    let file = |timing: &str| {
        instance("api", &[PAIR, VIP]) + &service("10.2.0.80 6443", timing, &["10.2.0.11 6443"])
    };
    let slow = keepalived("retries", &[&file("lb_kind DR\ndelay_loop 60\nretry 3")]);
    expect(
        &slow,
        0,
        &["ServerPool tcp-6443 fall=4", "within 67s (before: 63s)"],
    );
    let patient = file("lb_kind DR\ndelay_loop 1\ndelay_before_retry 300");
    expect(
        &keepalived("retries", &[&patient]),
        1,
        &["within 98750ms (before: 301s)"],
    );
}

#[test]
fn the_routers_are_ordered_by_priority() {
    let file = |lines: &str, peer: u8| {
        instance(
            "web",
            &[VIP, lines, &format!("unicast_peer {{ 10.2.0.{peer} }}")],
        )
    };
    let (master, backup) = (
        file("state MASTER\npriority 200", 2),
        file("state BACKUP", 1),
    );
    let shared = instance("web", &[VIP, "@b priority 200\n@^b priority 9\n@a preempt"]);
    for (files, order) in [
        (vec![&master], "AddAtm <address>|AddAtm 10.2.0.2|"),
        (vec![&backup], "AddAtm 10.2.0.1|AddAtm <address>|"),
        (vec![&backup, &master], "AddAtm 10.2.0.1|AddAtm 10.2.0.2|"),
        (vec![&shared], "AddAtm b|AddAtm a|"),
    ] {
        let files: Vec<&str> = files.into_iter().map(String::as_str).collect();
        let code = code(&keepalived("order", &files));
        assert!(
            code.starts_with(&format!("AtmPool web|{order}Preempt|")),
            "{code}"
        );
    }
}

#[test]
fn a_nat_pair_gets_its_gateway_and_may_have_a_server_as_witness() {
    let addresses = "virtual_ipaddress { 10.9.0.80\n10.2.0.254 dev lan1 }";
    let reals = ["10.2.0.11 80", "10.2.0.12 80"];
    let text = instance("out", &[PAIR, addresses]) + &service("10.9.0.80 80", "", &reals);
    let mut result = keepalived("witness", &[&text]);
    result.source = result
        .source
        .replace("EndAtmPool", "AddAtm 10.2.0.12 witness\nEndAtmPool");
    expect(
        &result,
        0,
        &["Gateway 10.2.0.254", "Address 10.2.0.254 dev lan1"],
    );
}

#[test]
fn a_routed_address_is_not_announced_until_the_operator_agrees() {
    let text = service(
        "198.51.100.4 443",
        "lb_kind TUN\nquorum_up /opt/announce",
        &["10.4.0.5 443"],
    );
    let result = keepalived("routed", &[&text]);
    expect(
        &result,
        3,
        &[
            "TODO: No vrrp_instance has this",
            "announce=bgp",
            "VirtualHost <198.51.100.4>",
            "quorum_up",
        ],
    );
}

#[test]
fn ldirectord_judges_the_text_of_a_page() {
    let text = "checkinterval=2\nquiescent=yes\nlogfile=local0\nvirtual=10.2.0.80:http\n\
                \treal=10.2.0.11->10.2.0.12:80 gate 10\n\trequest=\"alive.txt\"\n\
                \treceive=\"all #1\" # of the page\n\tscheduler=new\n\
                virtual6=[fd00::80]:993\n\treal6=[fd00::11] ipip\n\tfailurecount=3\n\
                \tlogin=\"me\"\n\tpasswd=\"cret\"\n\tquiescent=no\n";
    let result = translate(Origin::Ldirectord, &[write("ldirectord", text)]).unwrap();
    let lines = [
        "tcp:80 http scheduler=wlc agent-path=/alive.txt expect=2xx \
         expect-body=\"all #1\" check=server\n",
        "AddServer rs-10.2.0.11 tcp-80/10\n  AddServer rs-10.2.0.12 tcp-80/10\n",
        "CheckPortFrequency 2s",
        "tcp:993 imap scheduler=wrr tls=implicit check=server on-down=reset\n",
        "ServerPool tcp-993 fall=3",
        "fd00::11 tunnel",
        "TODO: Changed: there is no such scheduler",
    ];
    expect(&result, 3, &lines);
    assert!(!result.source.contains("cret"));
}

#[test]
fn ipvsadm_may_name_its_ports() {
    let text = "-A -t 10.2.0.80:http -s rr\n-a -t 10.2.0.80:http -r 10.2.0.11:www -m -w 1";
    let result = translate(Origin::Ipvsadm, &[write("names", text)]).unwrap();
    expect(
        &result,
        2,
        &["Service tcp-80 tcp:80 ", "10.2.0.11 nat noping"],
    );
}

#[test]
fn a_command_becomes_a_built_in_check_only_if_it_means_the_same() {
    let script = "program <script> user=root";
    for (command, check) in [
        ("killall -0 haproxy", "process haproxy"),
        ("/bin/pidof nginx > /dev/null 2>&1", "process nginx"),
        ("pgrep nginx", r#"program /usr/bin/pgrep args="nginx""#),
        ("pkill -0 nginx", r#"program /usr/bin/pgrep args="nginx""#),
        ("killall -0 a-name-of-more-than-15", script),
        ("killall haproxy", script),
        (
            "systemctl is-active db",
            r#"program /usr/bin/systemctl args="is-active db""#,
        ),
        ("systemctl restart db", script),
        ("nc -zw 5 localhost 53", "port tcp:53"),
        (
            "timeout 0.9 curl -sf 127.0.0.1/up",
            "url http://127.0.0.1:80/up timeout=900ms",
        ),
        (
            "nc -zu 127.0.0.1 53",
            r#"program /usr/bin/nc args="-zu 127.0.0.1 53""#,
        ),
        (
            "/bin/bash -c '</dev/tcp/127.0.0.2/80'",
            "port tcp:80 address=127.0.0.2",
        ),
        (
            "curl -sf -o /dev/null 127.0.0.1:81/up",
            "url http://127.0.0.1:81/up",
        ),
        (
            "curl -k https://127.0.0.1",
            "url https://127.0.0.1:443/ expect=2xx,3xx,4xx,5xx",
        ),
        (
            "curl -f https://127.0.0.1",
            r#"program /usr/bin/curl args="-f https://127.0.0.1""#,
        ),
        (
            "curl -fL http://127.0.0.1",
            r#"program /usr/bin/curl args="-fL http://127.0.0.1""#,
        ),
        (
            "echo x | grep x",
            r#"program /bin/sh args="-c 'echo x | grep x'""#,
        ),
        ("pidof a | grep 1 &>/dev/null", script),
        ("pidof a || systemctl start a", script),
        (
            "/bin/sh /opt/check.sh a b",
            r#"program /opt/check.sh args="a b" user=root"#,
        ),
    ] {
        let definition = format!("vrrp_script s {{ script \"{command}\"\ntimeout 2\nfall 2 }}\n");
        let text = definition + &instance("a", &[PAIR, VIP, "track_script { s }"]);
        let line = format!("  Track {check} on-fail=drop\n");
        expect(
            &keepalived("commands", &[&text]),
            usize::from(check == script || check.contains("/bin/sh")),
            &[&line],
        );
    }
}

#[test]
fn a_weight_that_caused_no_failover_is_left_out_or_gets_a_todo() {
    let file = |weight: &str, own: u8, lines: &str| {
        let own = format!("unicast_src_ip 10.2.0.{own}\npriority {own}\ntrack_process {{ db }}");
        format!(
            "vrrp_track_process db {{ weight {weight} }}\n{}",
            instance("a", &[VIP, &own, lines])
        )
    };
    for (weight, lines, todo, expected) in [
        ("4", "", 0, "Track process db fall=1\n"),
        ("-4", "", 0, "Track process db fall=1\n"),
        ("0", "", 0, "Track process db fall=1 on-fail=drop\n"),
        ("3", "", 1, "does not exceed"),
        ("2", "", 0, "never moved the addresses, because the weight"),
        (
            "-50",
            "nopreempt 1",
            0,
            "never moved the addresses, because of",
        ),
        (
            "-50",
            "state MASTER\nnopreempt\npreempt_delay 5",
            0,
            "Preempt\n",
        ),
        ("0", "preempt_delay 5", 0, "Preempt 5s\n"),
        ("-50", "preempt_delay 5", 1, "no longer waits"),
        ("0 reverse", "", 1, "cannot have this weight"),
    ] {
        let files = [file(weight, 103, lines), file(weight, 100, lines)];
        expect(
            &keepalived("weights", &[&files[0], &files[1]]),
            todo,
            &[expected],
        );
    }
    let alone = file("2", 103, "unicast_peer { 10.2.0.100 }");
    expect(
        &keepalived("weights", &[&alone]),
        1,
        &["TODO: Assumed: the weight"],
    );
}

#[test]
fn what_keepalived_ignores_has_no_effect() {
    let script = "vrrp_script s { script \"pidof a\"\nweight 2 }\n";
    let own = script.replace("pidof a", "/opt/restart");
    for (before, after, priorities, todo, expected) in [
        ("", script, ["101", "100"], 0, "defined only further down"),
        (script, "", ["255", "254"], 0, "the priority 255"),
        (script, "", ["254", "253"], 1, "no priority above 254"),
        (&own, "", ["110", "100"], 1, "Track program /opt/restart"),
    ] {
        let [first, second] = priorities.map(|it| {
            let lines = format!("unicast_src_ip 10.2.0.1{}\npriority {it}", &it[1..]);
            let vrrp = instance("a", &[VIP, &lines, "track_script { s }"]);
            [before, &vrrp, after].concat()
        });
        let config = expect(
            &keepalived("ignored", &[&first, &second]),
            todo,
            &[expected],
        );
        assert_eq!(config.atm_pool.tracks.len(), todo, "{expected}");
    }
    let backup = instance("a", &[VIP, "unicast_src_ip 10.2.0.2\npriority 150"]);
    let owner = instance("a", &[VIP, PAIR, "state MASTER"]);
    let order = code(&keepalived("ignored", &[&backup, &owner]));
    assert!(
        order.contains("10.2.0.1|AddAtm 10.2.0.2|Preempt|"),
        "{order}"
    );
    let real = "real_server 10.2.0.11 80 { TCP_CHECK { nb_get_retry 5 } }";
    let text =
        format!("{owner}\nvirtual_server 10.2.0.80 80 {{ lb_kind DR\nprotocol TCP\n{real} }}");
    assert!(!code(&keepalived("ignored", &[&text])).contains("fall=6"));

    let broken = write("no-interpreter", "#/bin/bash\n");
    let text = instance("a", &[VIP, PAIR, &format!("notify {}", broken.display())]);
    expect(
        &keepalived("ignored", &[&text]),
        1,
        &["does not begin with #!"],
    );
}

#[test]
fn weights_add_up_unless_the_priorities_outweighed_their_sums() {
    let file = |own: u8, second: u8| {
        let scripts = format!(
            "vrrp_script a {{ script /opt/a\nweight 20 }}\n\
             vrrp_script b {{ script /opt/b\nweight -{second} }}\n"
        );
        let own = format!("unicast_src_ip 10.2.0.{own}\npriority {own}");
        let tracked = "track_script { a\nb }\ntrack_interface { lan0\nwg0 }\nnotify /opt/tell";
        scripts + &instance("a", &[VIP, &own, tracked])
    };
    for (second, todo) in [(5, 0), (21, 1)] {
        let result = keepalived("sums", &[&file(102, second), &file(100, second)]);
        let link = "Track link wg0 interval=500ms fall=1 on-fail=drop";
        let config = expect(&result, todo, &[link, "interfaces = [\"lan0\"]"]);
        let weights = config.atm_pool.tracks.iter().map(|it| it.weight);
        assert_eq!(Vec::from_iter(weights), [20, second.into(), 0]);
    }
}

#[test]
fn routers_in_different_subnets_need_a_witness_but_no_address() {
    let peers = "unicast_src_ip 10.2.0.1\nunicast_peer { 10.2.3.2 }";
    let script = instance("a", &[peers, "notify_master /opt/claim"]);
    let config = expect(&keepalived("apart", &[&script]), 2, &["ADDRESS witness"]);
    assert_eq!((config.notify.len(), config.virtual_hosts.len()), (1, 0));
    let large = instance("a", &[peers, "virtual_ipaddress { 10.2.0.80/22 }"]);
    expect(&keepalived("apart", &[&large]), 0, &[]);
}

#[test]
fn nat_is_replaced_or_explained_where_it_cannot_work() {
    let file = |reals: &[&str]| instance("a", &[PAIR, VIP]) + &service("10.2.0.80 53", "", reals);
    let routers = keepalived("nat", &[&file(&["10.2.0.1 53", "10.2.0.2 53"])]);
    assert!(expect(&routers, 1, &["10.2.0.2 tunnel"]).nat.is_none());
    let ports = keepalived("nat", &[&file(&["10.2.0.80 5301", "10.2.0.80 5302"])]);
    expect(&ports, 1, &["cannot balance between the ports"]);
    let containers = keepalived("nat", &[&file(&["10.244.1.5 8053"])]);
    assert!(containers.source.contains("`source=`"));
}

#[test]
fn whatever_differs_between_the_routers_gets_a_todo() {
    let plain =
        instance("a", &[PAIR, VIP]) + &service("10.2.0.80 80", "lb_kind DR", &["10.2.0.11 80"]);
    let peer = plain
        .replace("ip 10.2.0.1", "ip 10.2.0.2")
        .replace("{ 10.2.0.2 }", "{ 10.2.0.1 }");
    expect(&keepalived("differ", &[&plain, &peer]), 0, &[]);
    for (from, to, todo) in [
        ("lan0", "lan0\nnotify /opt/tell", 1),
        ("lan0", "lan0\nadvert_int 5", 1),
        (
            "lan0",
            "lan0\nvirtual_routes { 10.7.0.0/16 via 10.2.0.9 }",
            1,
        ),
        ("80/24", "80/24\n10.2.0.81", 1),
        ("80/24", "80/25", 1),
        ("10.2.0.11", "10.2.0.12", 2),
    ] {
        expect(
            &keepalived("differ", &[&plain, &peer.replace(from, to)]),
            todo,
            &[],
        );
    }
}

#[test]
fn a_script_that_would_no_longer_work_gets_a_todo() {
    for (code, hook, expected) in [
        ("pidof a || killall keepalived", "", "stops keepalived"),
        (
            "ip addr | grep -c 'global eth0'",
            "",
            "Match only the address",
        ),
        (
            "[ $# = 0 ] || exit",
            "notify_master",
            "uses all its arguments",
        ),
    ] {
        let script = write("script", &format!("#!/bin/sh\n{code}"))
            .display()
            .to_string();
        let lines = match hook {
            "" => "track_script { s }".to_owned(),
            _ => format!("{hook} {script}"),
        };
        let text = format!(
            "vrrp_script s {{ script {script} }}\n{}",
            instance("a", &[PAIR, VIP, &lines])
        );
        expect(&keepalived("scripts", &[&text]), 1, &[expected]);
    }
}

#[test]
fn a_host_that_fails_a_weighted_check_is_still_demoted() {
    let file = |hooks: &str| {
        let lines = "track_process { db weight -200 }\nnotify_backup /opt/demote";
        format!(
            "vrrp_track_process db\n{}",
            instance("a", &[PAIR, VIP, lines, hooks])
        )
    };
    expect(
        &keepalived("demote", &[&file("")]),
        0,
        &["Notify /opt/demote on=backup,fault on-fail=ignore\n"],
    );
    let result = keepalived("demote", &[&file("notify_fault /opt/page")]);
    expect(
        &result,
        1,
        &[
            "Notify /opt/demote on=backup on-fail=ignore\n",
            "FAULT instead of BACKUP",
        ],
    );
}

#[test]
fn mail_is_sent_if_keepalived_sent_any() {
    let globals = "global_defs { notification_email { a@my.org\nb@my.org }\nsmtp_server ::1 26 }\n";
    let file = |alert: &str| globals.to_owned() + &instance("a", &[PAIR, VIP, alert]);
    assert!(!keepalived("mail", &[&file("")]).source.contains("Notify"));
    let lines = [
        "Notify /usr/share/atm/notify/mail\n",
        "programs = [\"/etc/clusterserver/programs\", \"/usr/share/atm/notify/mail\"]",
        "url = \"smtp://[::1]:26\"",
        "mail-rcpt = \"a@my.org\"\n#   mail-rcpt = \"b@my.org\"",
    ];
    expect(&keepalived("mail", &[&file("smtp_alert")]), 0, &lines);
    let farm = file("") + &service("10.2.0.80 80", "lb_kind DR", &["10.2.0.11 80"]);
    expect(
        &keepalived("mail", &[&farm]),
        0,
        &["mail events=server-down,"],
    );
}

#[test]
fn a_line_that_atm_rejects_gets_a_todo() {
    let text = instance(
        "a",
        &[
            VIP,
            "virtual_routes { 10.7.0.0/16 via 10.2.0.9 or 10.2.0.8 }",
        ],
    );
    let result = keepalived("rejected", &[&text]);
    assert!(
        result.source.contains("  # TODO: ATM rejects this"),
        "{}",
        result.source
    );
    assert_eq!((result.todo, result.gaps), (2, 3));
}

fn instance(name: &str, lines: &[&str]) -> String {
    format!(
        "vrrp_instance {name} {{\ninterface lan0\nvirtual_router_id 1\n{}\n}}\n",
        lines.join("\n")
    )
}

fn service(head: &str, lines: &str, reals: &[&str]) -> String {
    let reals = reals
        .iter()
        .map(|real| format!("real_server {real} {{ TCP_CHECK {{}} }}\n"));
    format!(
        "virtual_server {head} {{\nprotocol TCP\n{lines}\n{}}}\n",
        reals.collect::<String>()
    )
}

fn keepalived(test: &str, texts: &[&str]) -> Imported {
    let files = texts
        .iter()
        .enumerate()
        .map(|(index, text)| write(&format!("{test}{index}"), text));
    translate(Origin::Keepalived, &files.collect::<Vec<_>>()).unwrap()
}

/// Returns the lines of the result without comments, joined by `|`.
fn code(result: &Imported) -> String {
    let lines = result
        .source
        .lines()
        .filter_map(|line| line.split('#').next());
    let lines: Vec<&str> = lines
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect();
    lines.join("|")
}

/// Checks that the result has `todo` TODO comments, contains `texts` (ignoring line wrapping), and
/// is valid once the placeholders are filled.
#[track_caller]
fn expect(result: &Imported, todo: usize, texts: &[&str]) -> conf::Config {
    let source = &result.source;
    assert_eq!(result.todo, todo, "{source}");
    for text in texts {
        let is_found = source.contains(text) || source.replace("\n# ", " ").contains(text);
        assert!(is_found, "no {text} in\n{source}");
    }
    let checked = conf::check("result", &fill(source)).for_new_version();
    checked
        .config
        .unwrap_or_else(|| panic!("{source}\n{:?}", checked.diagnostics))
}
