//! Runs the packaged unit under a real systemd. `atmd` must work inside the unit's sandbox, and its
//! scripts must run outside it.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use chaos_tests::lab::{program, skipped, write_program};
use rustix::process::geteuid;

const UNIT: &str = include_str!("../../../../../packaging/atmd.service");
const BOOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/acceptance/boot.sh");

/// An ATM that is also a server, and so needs every privilege that `atmd` can need.
const CLUSTER: &str = "\
Notify /etc/clusterserver/programs/promote on=master
UserCheck mine
  Check /usr/local/sbin/check
  Down /etc/clusterserver/programs/down
EndUserCheck
Services
  Service smtp tcp:25 mine
EndServices
Servers
  Server serv1 10.1.0.1 tunnel
EndServers
ServerPool Mail fall=1
  AddServer serv1 smtp/1
  CheckPortFrequency 1
  CheckPortTimeout 10
  CheckServerFrequency 30
  CheckServerTimeout 10
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
  HeartBeatDelay 200ms
  MaxLostHeartbeats 25
  Track process systemd-journald timeout=20
  Track program /usr/bin/test args=\"-e /tmp/flag\" timeout=20
  Track program /usr/local/sbin/look user=root timeout=20
EndAtmPool
VirtualHost mail.my.org
  Address 10.1.0.100
  AddAtmPool ATMs
  AddServerPool Mail
EndVirtualHost
";
const SETTINGS: &str = "interfaces = [\"eth0\"]\nrealtime = 20\nlock_memory = true\n\
    programs = [\"/etc/clusterserver/programs\", \"/usr/local/sbin/look\"]\n";

const CHECK: &str = "#!/bin/sh\necho \"check by $(id -un)\"\nexit 1\n";
const DOWN: &str = "#!/bin/sh
touch /usr/touched && echo \"down by $(id -un) in $(sed -n 's/^0:://p' /proc/self/cgroup)\"
exit 7
";
const PROMOTE: &str = "#!/bin/sh
nohup sleep 999 &
echo \"promoted in epoch $ATM_EPOCH\" > /usr/promoted
";
/// Does what inherited scripts do: writes a log, reads a service's files, and inspects a process.
const LOOK: &str = "#!/bin/sh\ndate >> /var/log/look && cat /run/store/pid && ls /proc/1/fd\n";

/// Waits until `atmd` has done its work, then prints events, exposure level and log.
const PROOF: &str = "#!/bin/sh
touch /tmp/flag
install -d -o daemon -m 700 /run/store && echo 1 > /run/store/pid
for _ in $(seq 600); do
    [ -s /usr/promoted ] && [ $(atmctl status | grep -cE '(journald|bin/test|look)  *up') = 3 ] &&
    atmctl events | grep -q script-ended && ip addr show lo | grep 10.1.0.100 && break
    sleep 0.1
done
systemctl reload atmd
atmctl events
atmctl status
cat /usr/promoted
echo \"runs as $(ps -o user= -p $(pgrep --exact atmd)), data of $(stat -c %U /var/lib/atmd)\"
systemd-analyze security --no-pager atmd | tail -n 1
daemon=$(pgrep --exact atmd)
kill -9 $(pgrep --exact atmd-helper)
timeout 100 tail --pid $daemon -f /dev/null && echo 'the daemon has followed its helper'
systemctl stop atmd
timeout 100 sh -c 'while pgrep atmd; do sleep 0.1; done' && pgrep -fx 'sleep 999' && echo 'left on'
journalctl --no-pager --unit atmd
journalctl --unit atmd --priority warning --output cat | sed 's/^/urgent: /'
systemctl exit
";
const PROOF_SERVICE: &str = "\
[Unit]
After=atmd.service
[Service]
ExecStart=/usr/local/sbin/proof
StandardOutput=append:/said
StandardError=append:/said
";
const PROOF_TARGET: &str = "[Unit]\nWants=dbus.socket atmd.service proof.service\n";

/// Timeout in seconds. Longer than the `PROOF` script waits.
const TIME_MAX: &str = "300";

#[test]
fn atmd_works_in_the_sandbox_of_its_unit_and_scripts_leave_it() {
    if !geteuid().is_root() || fs::metadata("/").unwrap().uid() != 0 {
        return skipped("only root of the machine can start a systemd");
    }
    let units = Path::new("/lib/systemd");
    if !units.join("systemd").exists() || !units.join("system/dbus.socket").exists() {
        return skipped("systemd and dbus are not installed");
    }
    if Path::new("/run/systemd/system").exists() {
        return skipped("this machine's own systemd has the control groups");
    }
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    fs::create_dir(at("bin")).unwrap();
    for (name, text) in [
        ("check", CHECK),
        ("down", DOWN),
        ("promote", PROMOTE),
        ("look", LOOK),
        ("proof", PROOF),
    ] {
        write_program(&at("bin").join(name), text.as_bytes()).unwrap();
    }
    for (name, text) in [
        ("atmd.service", UNIT),
        ("proof.service", PROOF_SERVICE),
        ("proof.target", PROOF_TARGET),
        ("clusterserver.conf", CLUSTER),
        ("atmd.toml", SETTINGS),
        ("prepare.sh", include_str!("prepare.sh")),
        ("said", ""),
    ] {
        fs::write(at(name), text).unwrap();
    }
    let programs = program("atmd").unwrap();
    let ended = Command::new("timeout")
        .args(["--signal=KILL", TIME_MAX])
        .args(["unshare", "--mount", "--net", "sh", BOOT, "/"])
        .arg(dir.path())
        .arg("atm1")
        .env("PROGRAMS", programs.parent().unwrap())
        .output()
        .unwrap();
    let output = fs::read_to_string(at("said")).unwrap();
    let context = format!("{output}\n{ended:?}");
    let line = |word: &str| {
        let mut lines = output.lines();
        let found = lines.find(|line| line.contains(word));
        found.unwrap_or_else(|| panic!("no {word}: {context}"))
    };
    assert!(
        line("service-down").contains("check by nobody"),
        "{context}"
    );
    let script = line("script-ended");
    assert!(script.contains("exit status 7"), "{context}");
    assert!(
        script.contains("down by root in /system.slice/atmd-helper-"),
        "{context}"
    );
    assert_eq!(line("runs as"), "runs as atmd, data of atmd", "{context}");
    let is_up = |check: &str| {
        let mut rows = output.lines().filter_map(|row| row.split_once(check));
        rows.any(|(_, rest)| rest.starts_with("  ") && rest.trim_start().starts_with("up"))
    };
    for check in [
        "process systemd-journald",
        "/usr/bin/test",
        "/usr/local/sbin/look",
    ] {
        assert!(is_up(check), "{check}: {context}");
    }
    line("the daemon has followed its helper");
    line("left on");
    let urgent = Vec::from_iter(output.lines().filter(|it| it.starts_with("urgent: ")));
    let has = |text| urgent.iter().any(|it| it.contains(text));
    assert!(has("without certificates") && !has(" INFO "), "{context}");
    let epoch = line("promoted in epoch").rsplit(' ').next().unwrap();
    assert!(epoch.parse::<u64>().is_ok_and(|it| it > 0), "{context}");
    assert!(output.contains("inet 10.1.0.100/32"), "{context}");
    let exposure = line("exposure level").split_whitespace();
    let exposure = exposure.filter_map(|word| word.parse::<f32>().ok()).next();
    assert!(exposure.is_some_and(|level| level < 4.0), "{context}");
}
