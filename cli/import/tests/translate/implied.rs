//! What IPVS, keepalived and ldirectord do without a word for it, one row for each behaviour.
//!
//! A row has a name, an input in which `;` ends a line, the number of TODO comments beside the one
//! for the routers' addresses, and texts of the result. A text after `!` must not occur.

use std::fmt::Write as _;

use import::Origin;

use super::sound::translate;
use super::write;

type Row = (&'static str, &'static str, usize, &'static [&'static str]);

/// In all tables, `VIP` is the virtual address, and `RS` that of the first server.
#[rustfmt::skip]
const IPVSADM: &[Row] = &[
    ("wlc, direct routing and the weight 1 are the defaults",
        "-A -t VIP:80;-a -t VIP:80 -r RS", 0,
        &["tcp:80 none scheduler=wlc\n", "10.2.0.11 direct", "rs-10.2.0.11 tcp-80\n"]),
    ("another program brings up the address",
        "-A -t VIP:80;-a -t VIP:80 -r RS", 0, &["remove them from Pacemaker", "!firewall"]),
    ("a persistent FTP service has the data ports",
        "-A -t VIP:21 -p 600;-a -t VIP:21 -r RS -g", 0, &["tcp:20-21,1024-65535 none"]),
    ("they exclude the ports of other services",
        "-A -t VIP:21 -p;-a -t VIP:21 -r RS;-A -t VIP:8080;-a -t VIP:8080 -r RS;\
         -A -u VIP:5060;-a -u VIP:5060 -r RS", 0, &["tcp:20-21,1024-8079,8081-65535 "]),
    ("FTP that is not persistent has only its own port",
        "-A -t VIP:21;-a -t VIP:21 -r RS -g", 0, &["tcp:21 none"]),
    ("ip_vs_ftp follows the data connections through NAT",
        "-A -t VIP:21;-a -t VIP:21 -r RS -m", 2,
        &["tcp:20-21,1024-65535 none scheduler=wlc sticky", "pasv_address"]),
    ("and does so for a server on another port",
        "-A -t VIP:21;-a -t VIP:21 -r RS:2121 -m", 2, &["tcp:21 ", "FTP transfers fail"]),
    ("port 0 takes what the other services leave",
        "-A -t VIP:0 -p;-a -t VIP:0 -r RS;-A -t VIP:80;-a -t VIP:80 -r RS;\
         -A -t VIP:21 -p;-a -t VIP:21 -r RS", 0, &["tcp-all tcp:1-19,22-79,81-1023 "]),
    ("a persistent service of all ports maps none",
        "-A -t VIP -p;-a -t VIP -r RS:8080 -m", 1, &["10.2.0.11 nat noping"]),
    ("a mark that is not persistent maps its ports",
        "-A -f 1;-a -f 1 -r RS:8080 -m", 3, &["nat port=8080"]),
    ("only NAT maps a port",
        "-A -t VIP:80;-a -t VIP:80 -r RS:8080 -g", 0, &["!port="]),
    ("a mask needs persistence",
        "-A -t VIP:80 -M 255.255.255.0;-a -t VIP:80 -r RS", 0, &["!sticky", "!mask="]),
    ("a full mask is the default",
        "-A -t VIP:80 -p 60 -M 255.255.255.255;-a -t VIP:80 -r RS", 0, &["persist=60s\n"]),
    ("persistence may be longer than a week",
        "-A -t VIP:80 -p 2592000;-a -t VIP:80 -r RS", 1, &["sticky persist=604800s"]),
    ("rr and lc ignore weights other than 0",
        "-A -t VIP:80 -s lc;-a -t VIP:80 -r RS -w 5;-a -t VIP:80 -r 10.2.0.12 -w 2;\
         -a -t VIP:80 -r 10.2.0.13 -w 0", 0, &["11 tcp-80\n", "12 tcp-80\n", "13 tcp-80/0\n"]),
    ("sed and nq count connections per weight",
        "-A -t VIP:80 -s nq;-a -t VIP:80 -r RS", 0, &["scheduler=wlc"]),
    ("dh and lblc send one address to one server",
        "-A -t VIP:80 -s lblc;-a -t VIP:80 -r RS", 1, &["to one server at a time"]),
    ("fo uses only the server of the highest weight",
        "-A -t VIP:80 -s fo;-a -t VIP:80 -r RS -w 1;-a -t VIP:80 -r 10.2.0.12 -w 9;\
         -a -t VIP:80 -r 10.2.0.13 -w 5", 0,
        &["12 tcp-80/9\n  AddServer rs-10.2.0.13 tcp-80/5 backup\n", "11 tcp-80 backup\n"]),
    ("a short mask of an IPv6 service is for IPv6",
        "-A -t [fd00::80]:80 -p -M 32;-a -t [fd00::80]:80 -r [fd00::11]", 0, &["mask=32,32"]),
    ("a persistent mark spans protocols",
        "-A -f 1 -p;-a -f 1 -r RS", 2, &["sticky-group=mark-1"]),
    ("the port flag is one bit under three names",
        "-A -t VIP:80 -s mh -b sh-fallback,sh-port;-a -t VIP:80 -r RS", 0, &["scheduler=maglev"]),
    ("persistence outweighs one-packet scheduling",
        "-A -u VIP:53 -o -p;-a -u VIP:53 -r RS", 0, &["sticky", "!per-packet"]),
    ("one-packet scheduling also works with NAT",
        "-A -u VIP:53 -o;-a -u VIP:53 -r RS -m", 2, &["To spread them"]),
    ("a mark with one-packet scheduling is for UDP",
        "-A -f 1 -o;-a -f 1 -r RS", 2, &["<udp:ports> none scheduler=wlc per-packet"]),
    ("a threshold of 0 is none",
        "-A -t VIP:80;-a -t VIP:80 -r RS -x 0 -y 0", 0, &[]),
    ("another threshold limits a server",
        "-A -t VIP:80;-a -t VIP:80 -r RS -x 100", 0, &["tcp-80 max-connections=100"]),
    ("the timeouts apply to all services, and 0 keeps one",
        "--set 7200 5 0;-A -t VIP:80;-a -t VIP:80 -r RS;-A -u VIP:53;-a -u VIP:53 -r RS", 0,
        &["tcp:80 none scheduler=wlc timeout=7200s\n", "udp:53 none scheduler=wlc\n"]),
    ("without -n, hosts and ports have names",
        "-A -t WWW.my.org:http;-a -t WWW.my.org:http -r web1.my.org:http", 0,
        &["VirtualHost www.my.org floating", "Server rs-web1.my.org web1.my.org direct"]),
    ("NAT servers with names need a gateway too",
        "-A -t VIP:80;-a -t VIP:80 -r web1 -m", 1, &["Gateway <address>"]),
    ("localhost is the router",
        "-A -t VIP:80;-a -t VIP:80 -r localhost:80", 1, &["<address> direct"]),
    ("options may be long, joined and in any order",
        "ipvsadm --add-service --scheduler=sh --tcp-service VIP:80;\
         /sbin/ipvsadm -w3 -ir RS -at VIP:80", 0, &["scheduler=sh", "11 tunnel", "tcp-80/3"]),
    ("later commands change the table",
        "-A -t VIP:25;-C;-A -t VIP:80 -p;-a -t VIP:80 -r RS;-a -t VIP:80 -r 10.2.0.12;\
         -A -t VIP:81;-D -t VIP:81;-E -t VIP:80 -s sh;-e -t VIP:80 -r RS:80 -w 4;\
         -d -t VIP:80 -r 10.2.0.12;--start-daemon master;-Ln", 0,
        &["none scheduler=sh\n", "tcp-80/4", "!10.2.0.12", "!tcp:25"]),
];

/// A router pair with the address `VIP` precedes each input. `WEB` opens a service of port 80 by
/// direct routing, and `REAL` its first server.
#[rustfmt::skip]
const KEEPALIVED: &[Row] = &[
    ("without a protocol, a service is UDP",
        "virtual_server VIP 514 {;lb_kind DR;real_server RS 514;}", 1, &["udp:514", "is UDP"]),
    ("unless its author checks it by TCP",
        "virtual_server VIP 80 {;lb_kind DR;REAL TCP_CHECK { };};}", 1, &["tcp:80", "used UDP"]),
    ("a service without a port is persistent",
        "virtual_server VIP {;protocol TCP;lb_kind DR;real_server RS;}", 0,
        &["tcp:1-65535 none scheduler=wlc sticky persist=360s"]),
    ("and so are the other ports of its group",
        "virtual_server_group g {;VIP 80;VIP 0;};\
         virtual_server group g {;protocol TCP;lb_kind DR;real_server RS;}", 0,
        &["tcp:80 none scheduler=wlc sticky", "tcp:1-79,81-65535 "]),
    ("a check of all ports needs one of its own",
        "virtual_server VIP {;protocol TCP;lb_kind DR;real_server RS {;TCP_CHECK { };};}", 1,
        &["this check has no port", "65535 none"]),
    ("FTP is checked at its control port",
        "virtual_server VIP 21 {;protocol TCP;lb_kind DR;persistence_timeout 60;\
         real_server RS 21 {;TCP_CHECK { };};}", 0, &["tcp:20-21,1024-65535 ", "check-port=21 "]),
    ("a granularity makes a service persistent",
        "WEB persistence_granularity 255.255.0.0;REAL };}", 0, &["sticky persist=360s mask=16"]),
    ("a service's weight is the default of its servers",
        "WEB weight 7;REAL };real_server 10.2.0.12 80 {;weight 2;};}", 0,
        &["11 tcp-80/7", "12 tcp-80/2"]),
    ("a repeated server is dropped",
        "WEB REAL weight 2;};REAL weight 3;};}", 0, &["tcp-80/2", "!tcp-80/3"]),
    ("a server of the other IP version is dropped",
        "WEB REAL };real_server fd00::1 80;}", 0, &["!rs-fd00"]),
    ("unless it has a tunnel",
        "WEB real_server fd00::1 80 {;lvs_method TUN type ipip;};}", 0, &["fd00::1 tunnel"]),
    ("only a service knows lb_kind",
        "WEB REAL lb_kind TUN;};}", 0, &["10.2.0.11 direct"]),
    ("a method in small letters is ignored",
        "virtual_server VIP 80 {;protocol TCP;lb_kind dr;real_server RS;}", 2,
        &["10.2.0.11 nat", "in capitals"]),
    ("a fork's FNAT is full NAT",
        "virtual_server VIP 80 {;protocol TCP;lb_kind FNAT;real_server RS;}", 2, &["For full NAT"]),
    ("only a check knows connect_port, and only HTTP nb_get_retry",
        "WEB REAL connect_port 81;nb_get_retry 7;TCP_CHECK {;nb_get_retry 5;};};}", 0,
        &["!check-port", "fall=2"]),
    ("a status outside its url is ignored",
        "WEB REAL HTTP_GET {;url {;path /;};status_code 404;};};}", 0, &["expect=2xx "]),
    ("a check without a path is ignored",
        "WEB REAL HTTP_GET {;url {;status_code 200;};};};}", 0, &["tcp:80 none"]),
    ("words after a port are ignored",
        "virtual_server VIP 80 dev lan0 {;protocol TCP;lb_kind DR;real_server RS 80 weight 3;}", 0,
        &["rs-10.2.0.11 tcp-80\n", "words after the port"]),
    ("as is a keyword with swapped letters",
        "WEB REAL weigth 3;};}", 0, &["rs-10.2.0.11 tcp-80\n", "misspelt"]),
    ("and one with an equals sign",
        "global_defs {;router_id=a;};WEB delay_loop=3;REAL TCP_CHECK { };};}", 0,
        &["CheckPortFrequency 60s", "needs a space"]),
    ("an unknown block may have only labels",
        "bal_defs {;router_id a;};WEB REAL };}", 0, &["bal_defs"]),
    ("or more than that",
        "bal_defs {;router_id a;lvs_timeouts tcp 9;};WEB REAL };}", 1, &["bal_defs"]),
    ("the global interval of announcements is the default of the instances",
        "global_defs {;vrrp_garp_master_refresh 5;};WEB REAL };}", 0, &["SendArpDelay 5s"]),
    ("a brace needs a space before it",
        "WEB REAL TCP_CHECK{;};};}", 1, &["tcp:80 connect", "without a space"]),
    ("a quorum of 1 is the default",
        "WEB quorum 1;hysteresis 0;REAL uthreshold 0;};}", 0, &["!quorum"]),
    ("a greater quorum only brings in the sorry server",
        "WEB quorum 2;REAL };real_server 10.2.0.12 80;}", 0, &["stayed in use"]),
    ("one-packet scheduling is ignored for TCP",
        "WEB ops;REAL };}", 0, &["!per-packet"]),
    ("labels and tuning change nothing for clients",
        "global_defs {;nftables;vrrp_netlink_cmd_rcv_bufs 9;};virtual_server_group old {;VIP 1;};\
         WEB ha_suspend;snmp_name web;smtp_alert;connect_timeout 3;virtualhost a;REAL };}", 0, &[]),
    ("lvs_timeouts apply to every service that has connections",
        "global_defs {;lvs_timeouts tcp 28800 tcpfin 9 udp 20;};WEB REAL };};\
         virtual_server VIP 53 {;protocol UDP;lb_kind DR;ops;real_server RS;};\
         virtual_server VIP 54 {;protocol UDP;lb_kind DR;real_server RS;}", 0,
        &["timeout=28800s\n", "wlc per-packet\n", "udp:54 none scheduler=wlc timeout=20s\n"]),
    ("a check uses the server's port, even where clients do not",
        "WEB real_server RS 8080 {;TCP_CHECK { };};}", 0, &["check-port=8080 "]),
    ("each server has its own timing",
        "WEB delay_loop 6;REAL TCP_CHECK { };};\
         real_server 10.2.0.12 80 {;TCP_CHECK {;connect_timeout 9;};};}", 0,
        &["12 tcp-80\n  CheckPortFrequency 6s\n  CheckPortTimeout 9s", "AddServerPool tcp-80-2"]),
    ("slow retries outlast a short outage",
        "WEB delay_loop 4;delay_before_retry 30;REAL TCP_CHECK { };};}", 0,
        &["fall=10", "within 35s (before: 34s)"]),
    ("virtualhost is sent without the port",
        "WEB virtualhost www.my.org;REAL HTTP_GET {;connect_port 8080;url {;path /;};};};}", 1,
        &["server-name=www.my.org ", "virtualhost was sent as it is"]),
    ("unless it has one",
        "WEB virtualhost www.my.org:8080;REAL HTTP_GET {;connect_port 8080;url {;path /;};};};}",
        0, &["server-name=www.my.org "]),
    ("a regex is a search",
        "WEB REAL HTTP_GET {;url {;path /;regex .*ready.*;};};};}", 0, &["expect-body=\"ready\""]),
    ("SMTP_CHECK may have its options in a host block",
        "WEB REAL SMTP_CHECK {;host {;connect_ip RS;connect_port 25;};helo_name a;};};}", 0,
        &["check-port=25 "]),
    ("an odd digit of a payload is a byte",
        "virtual_server VIP 7 {;protocol UDP;lb_kind DR;\
         real_server RS {;UDP_CHECK {;payload 41f 3;require_reply 42;};};}", 0,
        &[r#"send="A\x0f\x03" expect="B""#]),
    ("a sorry server may be a server of the service",
        "WEB sorry_server RS 80;REAL TCP_CHECK { };};}", 1, &["!fallback=rs"]),
    ("a sorry server is not checked",
        "WEB sorry_server 10.2.0.19 80;REAL TCP_CHECK { };};}", 0, &["fallback=rs-10.2.0.19 "]),
    ("one on loopback is on each router",
        "WEB sorry_server 127.0.0.1 80;REAL TCP_CHECK { };};}", 0,
        &["fallback=rs-10.2.0.1,rs-10.2.0.2 ", "10.2.0.2 tunnel"]),
    ("and replaces the servers while they lack their quorum",
        "WEB quorum 2;sorry_server 10.2.0.19 80;REAL };real_server 10.2.0.12 80;}", 1,
        &["only when no server is left"]),
    ("a server has to pass all checks and all urls",
        "WEB REAL TCP_CHECK { };TCP_CHECK {;connect_port 3306;};\
         HTTP_GET {;url {;path /a;};url {;path /b;};};};}", 0,
        &["http scheduler=wlc agent-path=/a ", "AddCheck tcp-80 tcp:80 http agent-path=/b ",
          "AddCheck tcp-80 tcp:3306 connect check=server\n", "!tcp:80 connect"]),
    ("a check has its own protocol",
        "virtual_server VIP 514 {;protocol UDP;lb_kind DR;real_server RS {;TCP_CHECK { };};}", 0,
        &["udp:514 connect scheduler=wlc check-port=tcp:514 "]),
    ("DNS_CHECK asks for the root's SOA over UDP, and retries three times at its interval",
        "virtual_server VIP 53 {;protocol TCP;lb_kind DR;delay_loop 2;\
         real_server RS {;DNS_CHECK { };};}", 0,
        &["query=. query-type=SOA check-port=udp:53 ", "fall=4", "(before: 8s)"]),
    ("and fails if its name does not exist",
        "virtual_server VIP 53 {;protocol UDP;lb_kind DR;\
         real_server RS {;DNS_CHECK {;name my.org;type mx;};};}", 1,
        &["query=my.org query-type=MX ", "does not exist now passes"]),
    ("UDP_CHECK fails only if the port is closed",
        "virtual_server VIP 514 {;protocol UDP;lb_kind DR;real_server RS {;UDP_CHECK { };};}", 0,
        &["udp:514 connect scheduler=wlc check=server\n"]),
    ("one server may ask for mail",
        "global_defs {;notification_email {;a@my.org;};smtp_server ::1;no_checker_emails;};\
         WEB REAL smtp_alert;TCP_CHECK { };};}", 0, &["mail events=server-down"]),
    ("curl sends the name localhost",
        "vrrp_script c {;script \"curl -sf http://localhost:8080/\";};\
         vrrp_sync_group g {;group {;front;};track_script {;c;};}", 0,
        &["Track program /usr/bin/curl args=\"-sf http://localhost:8080/\""]),
];

/// `WEB` opens a service of port 80 with one server. A line that begins with a space belongs to it.
#[rustfmt::skip]
const LDIRECTORD: &[Row] = &[
    ("a failed server is removed, whatever the manual says",
        "WEB", 0, &["on-down=reset", "fall=1", "CheckPortFrequency 10s", "CheckPortTimeout 30s"]),
    ("a quiescent one keeps its connections",
        "quiescent=yes;WEB", 0, &["!on-down"]),
    ("hosts may have names",
        "virtual=www.my.org:80; real=web1.my.org:80 gate; checktype=connect", 0,
        &["VirtualHost www.my.org floating", "web1.my.org direct"]),
    ("a redirect is followed",
        "WEB; request=\"start\"", 0, &["agent-path=/start expect=2xx,3xx "]),
    ("and the text is expected at its target",
        "WEB; request=\"shop/\"; receive=\"ok\"", 1, &["If this path redirects"]),
    ("which is hardly so for a file",
        "WEB; request=\"ok.html\"; receive=\"ok\"", 0, &["expect=2xx expect-body=\"ok\""]),
    ("or for a health page",
        "WEB; request=\"healthz\"; receive=\"ok\"", 0, &["agent-path=/healthz "]),
    ("a server may have its own request, and thresholds",
        "virtual=VIP:80; real=RS:80 gate 2 \"a.txt\", \"up\" u:9", 0,
        &["/a.txt expect=2xx expect-body=\"up\"", "tcp-80/2 max-connections=9"]),
    ("a service's interval needs fork=yes",
        "checkinterval=3;WEB; checkinterval=7", 0, &["CheckPortFrequency 3s"]),
    ("with which it applies",
        "fork=yes;checkinterval=3;WEB; checkinterval=7", 0, &["CheckPortFrequency 7s"]),
    ("either timeout of a service comes before the global ones",
        "negotiatetimeout=9;WEB; checktimeout=2", 0, &["CheckPortTimeout 2s"]),
    ("checkcount counts only pings",
        "checkcount=3;WEB; checktype=connect", 0, &["fall=1"]),
    ("which it repeats",
        "checkcount=3;WEB; checktype=ping", 0, &["fall=3", "!noping"]),
    ("failures are an interval apart",
        "failurecount=3;WEB", 0, &["within 25s (before: 30s)"]),
    ("an unknown port is not checked",
        "checktimeout=3;virtual=VIP:81; real=RS gate; request=\"a\"", 0, &["tcp:81 none"]),
    ("a server without a port is checked at that of the protocol",
        "virtual=VIP:8080; real=RS gate; service=http", 0, &["check-port=80 "]),
    ("as is that of a mark",
        "virtual=1; real=RS gate; protocol=fwm; service=https", 2, &["check-port=", "443 "]),
    ("a number mixes connections with requests",
        "virtual=VIP:81; real=RS:81 gate; checktype=5", 0, &["tcp:81 connect"]),
    ("checktype=off uses no server",
        "WEB; checktype=off; fallback=10.2.0.12", 1, &["tcp-80/0", "!fallback=rs", "!UserCheck"]),
    ("the default program is true(1)",
        "WEB; checktype=external", 0, &["tcp:80 none"]),
    ("another one gets four arguments",
        "WEB; checktype=external; checkcommand=\"/opt/c\"", 2, &["VIP VPORT ADDRESS PORT"]),
    ("services share their program",
        "WEB; service=radius;virtual=VIP:81; real=RS gate; service=radius;\
         virtual=VIP:82; real=RS gate; service=sip", 3,
        &["tcp:81 check-tcp-80 ", "tcp:82 check-tcp-82 ", "radius."]),
    ("a connection needs no request",
        "WEB; checktype=connect; service=http; virtualhost=a; httpmethod=HEAD; login=\"a\"", 0,
        &["tcp:80 connect"]),
    ("simpletcp loses a leading slash",
        "WEB; service=simpletcp; request=\"/a\\n\"; receive=\"b\"", 0, &[r#"send="a\n" expect="#]),
    ("port 636 is LDAP with TLS",
        "virtual=VIP:636; real=RS:636 gate", 0, &["tcp:636 ldap", "tls=implicit"]),
    ("imap is plain on any port",
        "virtual=VIP:993; real=RS:993 gate; service=imap", 0, &["tls=none"]),
    ("a mask needs persistence",
        "WEB; netmask=255.255.255.0", 0, &["!sticky"]),
    ("a global fallback is for its own IP version",
        "fallback6=[fd00::9];WEB", 0, &["!fallback"]),
    ("one on loopback is on each router",
        "fallback=127.0.0.1:80;WEB", 0, &["fallback=rs-atm-1,rs-atm-2 ", "2 <address> tunnel"]),
    ("port 53 is DNS over UDP, with an answer",
        "virtual=VIP:53; real=RS:53 gate; request=\"my.org\"; receive=\"10.0.0.7\"", 0,
        &["udp:53 dns query=my.org query-type=A expect=\"10.0.0.7\" check=server"]),
    ("an address is looked up in reverse, by the service's protocol",
        "virtual=VIP:53; real=RS:53 gate; protocol=tcp; request=\"10.0.0.7\"; receive=\"a.org\"",
        0, &["tcp:53 dns scheduler=wrr query=7.0.0.10.in-addr.arpa query-type=PTR ",
            "!check-port"]),
    ("a database is asked with a login",
        "virtual=VIP:3306; real=RS:3306 gate; login=\"a\"; passwd=\"hush\"; request=\"SELECT 1\"",
        2, &["tcp:3306 mysql ", "agent-login=", "runs no query", "!hush"]),
    ("a scheduler takes flags",
        "WEB; scheduler=sh; schedflags=sh-fallback,sh-port", 0, &["scheduler=maglev"]),
    ("labels and tuning change nothing for clients",
        "supervised;readdquiescent=no;callback=\"/opt/sync\";emailalertfreq=0;\
         WEB; servicename=shop; comment=Jo’s “shop”; monitorfile=/var/log/a", 0, &[]),
    ("a change of a server is mailed",
        "emailalert=\"a@my.org, b@my.org\";emailalertfrom=LB <lb@my.org>;smtp=relay;WEB", 0,
        &["mail events=server-down", "smtp://relay", "from = \"lb@my.org\"", "\"b@my.org\""]),
];

#[test]
fn ipvsadm_keeps_its_meaning() {
    try_rows(Origin::Ipvsadm, IPVSADM, str::to_owned);
}

#[test]
fn keepalived_keeps_its_meaning() {
    try_rows(Origin::Keepalived, KEEPALIVED, |text| {
        let pair = "vrrp_instance front {;interface lan0;unicast_src_ip 10.2.0.1;\
                    unicast_peer {;10.2.0.2;};virtual_ipaddress {;VIP/24;};};";
        let text = text.replace("WEB ", "virtual_server VIP 80 {;protocol TCP;lb_kind DR;");
        pair.to_owned() + &text.replace("REAL ", "real_server RS 80 {;")
    });
}

#[test]
fn ldirectord_keeps_its_meaning() {
    try_rows(Origin::Ldirectord, LDIRECTORD, |text| {
        let text = text.replace("WEB", "virtual=VIP:80; real=RS:80 gate");
        text.replace("; ", ";\t")
    });
}

fn try_rows(origin: Origin, rows: &[Row], complete: impl Fn(&str) -> String) {
    let mut wrong = String::new();
    for (name, input, todo, texts) in rows {
        let input = complete(input).replace(';', "\n");
        let input = input.replace("VIP", "10.2.0.80").replace("RS", "10.2.0.11");
        let file = write(&format!("implied-{origin:?}"), &input);
        let imported = translate(origin, &[file]).unwrap_or_else(|it| panic!("{name}: {it}"));
        let source = imported.source.replace("\n# ", " ");
        let found = imported.todo - usize::from(source.contains("routers' own addresses"));
        let is_met = |text: &&&str| match text.strip_prefix('!') {
            Some(absent) => !source.contains(absent),
            None => source.contains(**text),
        };
        let unmet = Vec::from_iter(texts.iter().filter(|text| !is_met(text)));
        if found != *todo || !unmet.is_empty() || source.contains("ATM rejects") {
            writeln!(wrong, "== {name}: {found} TODOs, {unmet:?}\n{source}").unwrap();
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
}
