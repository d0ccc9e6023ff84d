//! Checks `init` and `join` when they go wrong (ADR-0038, docs/operations/changes.md#joining).

use std::os::unix::fs::PermissionsExt;
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::cluster::{SETTLE_MAX, wait_until};
use chaos_tests::injectors::ClockPage;
use chaos_tests::injectors::clock_control::ENV_CONTROL;
use chaos_tests::lab::{Lab, program};
use trust::{Authority, Identity, Role};

use super::{can_play, machines};

const CONFIGURATION: &str = "\
Services
  Service web tcp:80 http
EndServices
Servers
  Server serv1 10.1.0.11 direct
EndServers
ServerPool Farm
  AddServer serv1 web/1
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
  AddAtm 10.1.0.3
EndAtmPool
VirtualHost 10.1.0.100
  AddServerPool Farm
EndVirtualHost
";

/// Prints everything that `init` and `join` may change on a host.
const TRACES: &str = "find /etc/clusterserver /var/lib/atmd* 2>&1 | sort\n\
    cat /etc/clusterserver/atmd.toml\npidof atmd || :";

/// Machines with the package installed. serv2 and atm4 are not in the configuration.
pub(super) struct Hosts(Lab);

impl Hosts {
    /// Starts the machines, and runs `init` on atm1.
    fn start() -> Option<Self> {
        let hosts = Self::install()?;
        hosts.init("atm1", CONFIGURATION);
        Some(hosts)
    }

    pub(super) fn init(&self, host: &str, configuration: &str) -> String {
        self.run(
            host,
            &format!("echo '{configuration}' | atmctl init --config -"),
        )
    }

    pub(super) fn install() -> Option<Self> {
        if !can_play() {
            return None;
        }
        let builder = Lab::builder().conf(CONFIGURATION).without_daemons();
        let lab = builder.further_host("serv2").further_host("atm4").start();
        let hosts = Self(lab.unwrap());
        for host in machines::hosts(&hosts.0) {
            machines::start_machine(&hosts.0, &host, Vec::new(), "").unwrap();
            hosts.run(&host, &machines::install_command(&hosts.0));
        }
        Some(hosts)
    }

    /// Runs a script and returns its output, in `Err` if the script fails.
    pub(super) fn attempt(&self, host: &str, script: &str) -> Result<String, String> {
        let script = format!("exec 2>&1\nPATH=/usr/local/sbin:/usr/sbin:/usr/bin\n{script}");
        let output = self.0.host(host).unwrap().exec(["sh", "-ec", &script]);
        let output = output.unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        match output.status.success() {
            true => Ok(text),
            false => Err(text),
        }
    }

    pub(super) fn run(&self, host: &str, script: &str) -> String {
        let output = self.attempt(host, script);
        output.unwrap_or_else(|output| panic!("{script} on {host}:\n{output}"))
    }

    pub(super) fn wait(&self, host: &str, script: &str) -> String {
        wait_until(script, 2 * SETTLE_MAX, || self.attempt(host, script)).unwrap()
    }

    fn token(&self, atm: &str, options: &str) -> String {
        let output = self.wait(atm, &format!("atmctl token create --role {options}"));
        output.split_whitespace().last().unwrap().to_owned()
    }

    /// Asserts that a script fails with `words`, and leaves the host as it was.
    fn refuses(&self, host: &str, script: &str, words: &str) {
        let before = self.run(host, TRACES);
        let output = self.attempt(host, script).unwrap_err();
        println!("{host}: {output}");
        assert!(output.contains(words), "{script}: {output}");
        assert_eq!(self.run(host, TRACES), before, "{script}");
    }
}

fn join(atm: u8, token: &str) -> String {
    format!("atmctl join 10.1.0.{atm} --token {token}")
}

#[test]
#[ignore = "slow: make test-full"]
fn a_join_that_must_fail_changes_nothing() {
    let Some(hosts) = Hosts::start() else { return };
    let status = hosts.run("atm1", "atmctl status");
    assert!(status.contains("has not joined yet"), "{status}");
    assert!(!status.contains("newer atmd"), "{status}");
    let [atm, server, witness, revoked, expired] =
        ["atm", "server", "witness", "atm", "atm --ttl 1s"].map(|role| hosts.token("atm1", role));
    hosts.run("atm1", &format!("atmctl token revoke {revoked}"));
    let expired_id = expired.split('-').nth(2).unwrap();
    hosts.wait("atm1", &format!("! atmctl token list | grep {expired_id}"));
    for (token, words) in [
        (&atm[..40], "not a whole token"),
        (&server.replace("server", "atm"), "wrong token"),
        (&revoked, "was revoked"),
        (&expired, "has expired"),
        (&server, "the role atm"),
        (&witness, "the role atm"),
    ] {
        hosts.refuses("atm2", &join(1, token), words);
    }
    // Ten concurrent calls with a revoked token are handled one at a time.
    let one = format!(
        "printf '\\0\\0\\0\\0\\{:o}\\n\\{:o}{revoked}' | curl -ski --data-binary @- \
         -H content-type:application/grpc --connect-to ::10.1.0.1:7410 \
         https://join.atm.invalid/atm.join.v1.JoinService/Join",
        revoked.len() + 2,
        revoked.len()
    );
    let start = Instant::now();
    let replies = hosts.run(
        "atm2",
        &format!("for _ in $(seq 10); do {one} & done; wait"),
    );
    assert!(replies.contains("revoked"), "{replies}");
    assert!(start.elapsed() >= Duration::from_secs(2));
    let as_nobody = format!("runuser -u nobody -- {}", join(1, &atm));
    hosts.refuses("atm2", &as_nobody, "as root");
    hosts.refuses("atm2", &join(3, &atm), "cannot reach");
    hosts.refuses("atm2", &(join(1, &atm) + " --interface eth9"), "eth9");
    hosts.refuses("serv2", &(join(1, &server) + " --name serv1"), "belongs to");
    hosts.refuses("atm4", &(join(1, &atm) + " --name 10.1.0.1"), "belongs to");
    hosts.refuses("serv1", &join(1, &atm), "--promote");
    hosts.refuses("atm1", "atmctl init", "already set up");
    hosts.refuses("atm1", &join(1, &server), "already set up");
    hosts.refuses("serv1", "atmctl init --config /dev/null", "invalid");

    // A host that merely claims a server's address is not issued that server's certificate.
    let claim = "ip address add 10.1.0.11/32 dev lo\n\
        nft 'add table ip t; add chain ip t c { type nat hook postrouting priority 0; }; \
        add rule ip t c snat to 10.1.0.31'";
    hosts.run("serv2", claim);
    let claim = join(1, &server) + " --interface eth0";
    hosts.refuses("serv2", &claim, "must call from 10.1.0.11");

    // A port conflict is detected before the cluster is changed.
    hosts.run(
        "atm4",
        "python3 -m http.server 7410 > /dev/null 2>&1 &\necho $! > /run/pid",
    );
    hosts.wait("atm4", "ss -ltn | grep 7410");
    hosts.refuses("atm4", &join(1, &atm), "cannot listen");
    hosts.run("atm4", "kill $(cat /run/pid)");

    // A second cluster simulates a man in the middle. It runs without systemd.
    hosts.run("atm4", "rm /usr/local/sbin/systemctl");
    let output = hosts.wait("atm4", "atmctl init 2>&1");
    assert!(output.contains("without systemd"), "{output}");
    assert!(output.contains("with only this ATM and no VIP"), "{output}");
    hosts.refuses("atm2", &join(32, &atm), "the token was not sent");

    // Make this host unreachable from the cluster. `join` can detect that only after it has started
    // the daemon.
    let block = "nft 'add table ip t; add chain ip t c { type filter hook output priority 0; }; \
        add rule ip t c meta skuid atmd drop'";
    hosts.run("atm2", block);
    hosts.refuses("atm2", &(join(1, &atm) + " --timeout 3"), "as it was");
    let interrupted = format!("timeout --foreground -s INT 4 {}", join(1, &atm));
    hosts.refuses("atm2", &interrupted, "interrupted");
    hosts.run("atm2", "nft delete table ip t");

    hosts.run("atm2", &join(1, &atm));
    hosts.run("serv1", &join(2, &server));
    hosts.refuses("serv1", &join(1, &atm), "already set up");
    // A reinstalled ATM cannot rejoin until an operator runs `atmctl atm forget`.
    hosts.run("atm3", &join(1, &atm));
    let reinstall = "systemctl stop atmd; rm -r /etc/clusterserver/cluster.key /var/lib/atmd*";
    hosts.run("atm3", reinstall);
    hosts.refuses("atm3", &join(1, &atm), "atm forget");
    hosts.wait("atm1", "atmctl atm forget 10.1.0.3");
    hosts.run("atm3", &join(1, &atm));

    // Find the certificate's serial number in the event log, and revoke it. The host then cannot
    // obtain a new certificate with the same token.
    let serial =
        "atmctl events | sed -n 's/.*token-used.* serv1 .*for the certificate //p' | tail -1";
    let serial = hosts.run("atm1", serial);
    let shown = hosts.run("serv1", "atmctl pki show /etc/clusterserver/cluster.key");
    assert!(shown.contains(&format!(" {} ", serial.trim())), "{serial}");
    hosts.wait("atm1", &format!("atmctl pki revoke {serial}"));
    hosts.run("serv1", reinstall);
    hosts.refuses("serv1", &join(1, &server), "is revoked");
    hosts.run("serv1", &join(1, &hosts.token("atm1", "server")));

    let history = hosts.run("atm1", "atmctl config history");
    assert_eq!(history.lines().count(), 2, "{history}");
    let visible = "journalctl -u atmd; atmctl events; atmctl config show; atmctl token list\n\
        find /var/lib/atmd* -type f -exec cat {} +";
    let visible = hosts.run("atm1", visible) + &hosts.run("atm2", visible);
    let key = "grep -A2 'BEGIN PRIVATE KEY' /etc/clusterserver/cluster.key | tail -1";
    assert!(visible.contains("token-used"));
    assert!(!visible.contains(hosts.run("atm1", key).trim()));
    for token in [atm, server, revoked] {
        assert!(!visible.contains(token.split('-').nth(3).unwrap()));
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn hosts_join_at_once_and_without_the_first_and_never_found_a_group() {
    let Some(hosts) = Hosts::start() else { return };
    let (atm, server) = (
        hosts.token("atm1", "atm"),
        hosts.token("atm1", "server --pool Farm"),
    );
    let hosts = &hosts;
    let at_once = |joins: &[(&str, String)]| {
        thread::scope(|scope| {
            for (host, script) in joins {
                scope.spawn(move || println!("{host}: {}", hosts.run(host, script)));
            }
        });
    };
    at_once(&[
        ("atm2", join(1, &atm)),
        ("atm3", join(1, &atm)),
        ("serv1", join(1, &server)),
    ]);

    // The leader dies while two new hosts are being added.
    let kill = "until atmctl events | grep -c token-used | grep -qv '^3$'; do sleep 0.05; done\n\
        kill -9 $(pidof atmd)";
    hosts.wait("atm1", "atmctl switchover --to 10.1.0.1");
    let witness = hosts.token("atm2", "witness");
    at_once(&[
        ("atm1", kill.to_owned()),
        ("serv2", join(2, &server)),
        ("atm4", join(3, &witness)),
    ]);
    let text = hosts.wait("atm2", "atmctl config show 2> /dev/null");
    for line in [
        "Server serv2 10.1.0.31 direct",
        "AddServer serv2",
        "AddAtm 10.1.0.32 witness",
    ] {
        assert_eq!(text.matches(&format!(" {line}")).count(), 1, "{text}");
    }
    hosts.refuses(
        "atm4",
        "atmctl token create --role atm",
        "certificate authority",
    );

    // Even if all ATMs lose their data, none bootstraps a cluster without an operator.
    let atms = ["atm1", "atm2", "atm3", "atm4"];
    for host in atms {
        let file = "/etc/clusterserver/clusterserver.conf";
        hosts.run(
            host,
            &format!("systemctl stop atmd; rm -r /var/lib/atmd; echo '{text}' > {file}"),
        );
    }
    for host in atms {
        hosts.run(host, ": > /var/log/atmd.stand-in.log; systemctl start atmd");
    }
    hosts
        .attempt("atm1", "atmctl wait active --for 15s")
        .unwrap_err();
    hosts.run("atm1", "journalctl -u atmd | grep 'waiting for the group'");
    hosts.run(
        "atm2",
        "systemctl stop atmd; atmd --found; systemctl start atmd",
    );
    hosts.wait("atm1", "atmctl wait whole --for 5s");
}

#[test]
#[ignore = "slow: make test-full"]
fn a_name_that_no_longer_resolves_keeps_no_host_from_joining() {
    let Some(hosts) = Hosts::install() else {
        return;
    };
    hosts.run(
        "atm1",
        "cp /etc/hosts /root/hosts; echo 10.1.0.11 app.invalid >> /etc/hosts",
    );
    hosts.init("atm1", &CONFIGURATION.replace("10.1.0.11", "app.invalid"));
    hosts.run("atm1", "cat /root/hosts > /etc/hosts");
    for (host, role) in [("atm2", "atm"), ("serv1", "server")] {
        let output = hosts.run(host, &join(1, &hosts.token("atm1", role)));
        let kept = "app.invalid no longer resolves, and keeps 10.1.0.11";
        assert!(output.contains(kept), "{output}");
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn a_join_that_is_killed_can_be_repeated() {
    let Some(hosts) = Hosts::start() else { return };
    let command = join(1, &hosts.token("atm1", "atm"));
    // Kill `join` a little later on each attempt, until one attempt has written the certificate.
    let killed = format!(
        "for time in $(seq 0.01 0.01 9); do\n  timeout --foreground -s KILL $time {command} \
         || :\n  [ ! -e /etc/clusterserver/cluster.key ] || break\ndone"
    );
    hosts.run("atm2", &killed);
    hosts.run(
        "atm2",
        "grep 'bootstrap = false' /etc/clusterserver/atmd.toml",
    );
    hosts.0.power_off("atm2").unwrap();
    machines::start_machine(&hosts.0, "atm2", Vec::new(), "").unwrap();
    hosts.run("atm2", &command);
    hosts.wait("atm1", "atmctl events | grep 'atm-joined.*10.1.0.2'");
    // Configuration management repeats the command, also after the token has ended.
    let id = command.split('-').nth(4).unwrap();
    hosts.wait("atm1", &format!("atmctl token revoke {id}"));
    let before = hosts.run("atm2", TRACES);
    assert!(hosts.run("atm2", &command).contains("has joined"));
    assert_eq!(hosts.run("atm2", TRACES), before);
}

#[test]
#[ignore = "slow: make test-full"]
fn a_join_waits_while_the_active_atm_serves_alone() {
    let Some(hosts) = Hosts::install() else {
        return;
    };
    let pair = CONFIGURATION.replace("AddAtm 10.1.0.3", "TieBreaker 10.1.0.3");
    hosts.init("atm1", &pair);
    let [atm, server] = ["atm", "server"].map(|role| join(1, &hosts.token("atm1", role)));
    hosts.run("atm2", &atm);
    hosts.run("atm2", "kill -STOP $(pidof atmd)");
    hosts.wait("atm1", "atmctl status | grep 'serves alone'");
    let impatient = format!("{server} --timeout 2");
    hosts.refuses("serv1", &impatient, "start the other ATMs");
    thread::scope(|scope| {
        scope.spawn(|| hosts.run("serv1", &format!("{server} 2> /run/join.log")));
        hosts.wait("serv1", "grep 'serves alone' /run/join.log");
        hosts.run("atm2", "kill -CONT $(pidof atmd)");
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn hosts_leave_and_join_again() {
    let Some(hosts) = Hosts::install() else {
        return;
    };
    let state = "cat /etc/clusterserver/atmd.toml; ip -o -4 address; ip rule; nft list ruleset\n\
        find /etc/clusterserver/cluster* /var/lib/atmd*/* ! -name '*.old*' 2> /dev/null || :\n\
        pidof atmd || :";
    let before = ["atm1", "atm2", "serv1"].map(|host| (host, hosts.run(host, state)));
    hosts.refuses("atm1", "atmctl leave", "belongs to no cluster");
    hosts.init("atm1", &CONFIGURATION.replace("  AddAtm 10.1.0.3\n", ""));
    let [atm, server] = ["atm", "server"].map(|role| join(1, &hosts.token("atm1", role)));
    for is_active in [true, false] {
        hosts.run("atm2", &atm);
        hosts.run("serv1", &server);
        let output = hosts.run("serv1", "atmctl leave");
        assert!(output.contains("atmctl server remove serv1"), "{output}");
        if is_active {
            hosts.wait("atm1", "atmctl switchover --to 10.1.0.2");
        }
        hosts.run("atm2", "atmctl leave");
        let text = hosts.wait("atm1", "atmctl wait active && atmctl config show");
        assert!(!text.contains("AddAtm 10.1.0.2"), "{text}");
    }
    hosts.refuses("atm1", "atmctl leave", "is the last ATM");
    hosts.run("atm1", "atmctl leave --force");
    for (host, before) in before {
        assert_eq!(hosts.run(host, state), before, "{host}");
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn servers_and_witnesses_renew_their_keys_without_the_first_host() {
    let Some(hosts) = Hosts::start() else { return };
    for (host, role) in [
        ("atm2", "atm"),
        ("atm3", "atm"),
        ("atm4", "witness"),
        ("serv1", "server"),
    ] {
        hosts.run(host, &join(1, &hosts.token("atm1", role)));
    }
    let authority = hosts.run("atm1", "cat /etc/clusterserver/cluster.key");
    hosts.run("atm1", "kill -9 $(pidof atmd)");
    let path = hosts.0.dir().join("authority.key");
    std::fs::write(&path, authority).unwrap();
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
    let authority = Authority::read(&path).unwrap();
    let owners = [
        ("serv1", Role::Server, "serv1"),
        ("atm4", Role::Peer, "10.1.0.32"),
    ];
    for (host, role, name) in owners {
        let key = authority.issue(&Identity::new(role, name).unwrap(), Duration::from_secs(40));
        let file = "/etc/clusterserver/cluster.key";
        hosts.run(host, &format!("echo '{}' > {file}", key.unwrap()));
    }
    let show = |file: &str| format!("atmctl pki show {file} | sed -n 2p");
    for (host, role, _) in owners {
        hosts.wait(
            host,
            &(show("/etc/clusterserver/cluster.key") + " | grep 'not valid'"),
        );
        let is_valid = format!(" | grep -v 'not valid' | grep ' {role} '");
        hosts.run(host, "journalctl -u atmd | grep 'certificate renewed'");
        hosts.run(
            host,
            &(show(&format!("/var/lib/atmd-keys/{role}.crt")) + &is_valid),
        );
    }
    // The renewed certificate survives a restart, and can be revoked using the original serial
    // number.
    hosts.run(
        "serv1",
        ": > /var/log/atmd.stand-in.log; systemctl restart atmd",
    );
    hosts.wait(
        "serv1",
        "journalctl -u atmd | grep 'agent connected to ATM'",
    );
    let first = hosts.run("serv1", &show("/etc/clusterserver/cluster.key"));
    let serial = first.split_whitespace().nth(3).unwrap();
    hosts.wait("atm2", &format!("atmctl pki revoke {serial}"));
    hosts.wait(
        "serv1",
        "journalctl -u atmd | grep 'no ATM renews.*revoked'",
    );
}

#[test]
#[ignore = "slow: make test-full"]
fn a_failing_check_and_wrong_clocks_do_not_keep_hosts_out() {
    let Some(hosts) = Hosts::install() else {
        return;
    };
    let servers = "Server serv1 10.1.0.11 direct\nServer two 10.1.0.2 tunnel\n\
        Server three 10.1.0.3 tunnel";
    let configuration = CONFIGURATION
        .replace(
            "AddAtm 10.1.0.3",
            "AddAtm 10.1.0.3 witness\nTrack process missing",
        )
        .replace("Server serv1 10.1.0.11 direct", servers);
    // `init` works only on an ATM. It enters migration mode if another host has the VIP.
    for host in ["serv1", "atm3", "atm4"] {
        let init = format!("echo '{configuration}' | atmctl init --config -");
        hosts.refuses(host, &init, "as it was");
    }
    hosts.run("serv2", "ip address add 10.1.0.100/24 dev eth0");
    let output = hosts.init("atm1", &configuration);
    assert!(
        output.contains("the cluster is in migration mode"),
        "{output}"
    );
    hosts.run("serv2", "ip address del 10.1.0.100/24 dev eth0");
    let library = program("libfaulty_clock.so").unwrap();
    for (host, role, days) in [
        ("atm2", "atm", 400),
        ("atm3", "witness", -3),
        ("serv1", "server", -400),
    ] {
        let page = hosts.0.dir().join(format!("{host}.clock"));
        let clock = ClockPage::create(&page).unwrap();
        clock.step_wall(days * 86_400_000).unwrap();
        // The stand-in for systemd passes the environment on to the daemon.
        let skewed = format!(
            "install -m 666 {} /run/clock; install {} /usr/local/lib/clock.so\n\
             {ENV_CONTROL}=/run/clock LD_PRELOAD=/usr/local/lib/clock.so {}",
            page.display(),
            library.display(),
            join(1, &hosts.token("atm1", role))
        );
        assert!(hosts.run(host, &skewed).contains("clock differs"));
    }
    // An ATM or a witness that is also a server has certificates for both roles.
    for host in ["atm2", "atm3"] {
        hosts.wait(host, "journalctl -u atmd | grep 'agent connected to ATM'");
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn a_token_of_init_admits_each_listed_host_once() {
    let Some(hosts) = Hosts::install() else {
        return;
    };
    let output = hosts.init("atm1", &CONFIGURATION.replace("  AddAtm 10.1.0.3\n", ""));
    let joins = Vec::from_iter(output.lines().filter(|it| it.contains("atmctl join")));
    let [atm, server] = joins[..] else {
        panic!("{output}");
    };
    // This join fails after it has got the key.
    let block = "nft 'add table ip t; add chain ip t c { type filter hook output priority 0; }; \
        add rule ip t c meta skuid atmd drop'";
    for (host, join) in [("serv1", server), ("atm2", atm)] {
        hosts.run(host, block);
        hosts.refuses(
            host,
            &format!("{join} --timeout 3"),
            "Saved the certificate",
        );
        hosts.run(host, &format!("nft delete table ip t\n{join}"));
    }
    hosts.refuses("atm3", atm, "only hosts that the configuration lists");
    hosts.refuses("serv2", server, "only hosts that the configuration lists");
    // An ATM that was stopped has no vote, and its place looks free.
    let reinstall = "systemctl stop atmd; rm -r /etc/clusterserver/cluster.key /var/lib/atmd*";
    for (host, join) in [("serv1", server), ("atm2", atm)] {
        hosts.run(host, reinstall);
        hosts.refuses(host, join, "each host once");
    }
}
