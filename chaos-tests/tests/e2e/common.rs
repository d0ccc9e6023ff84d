//! Steps that many tests share. Each panics if it fails, and waits for at most [`SETTLE_MAX`].

use std::path::PathBuf;
use std::time::Duration;

use chaos_tests::cluster::{Cluster, CommandOutput, SETTLE_MAX, Status, wait_until};
use chaos_tests::injectors::Injectors;
use chaos_tests::lab::{
    ATMD, Builder, Lab, has_ipv6, program, ready, require_decapsulation, skipped,
};
use chaos_tests::lines::{Churn, Client, Report};
use serde::de::DeserializeOwned;
use trust::{Authority, Identity, Role};

use crate::forwarding::scenarios::{Rig, Scenario};

/// Returns from the test unless this process can build a lab; see [`chaos_tests::lab::ready`].
macro_rules! require_lab {
    () => {
        if !chaos_tests::lab::ready() {
            return;
        }
    };
}
pub(crate) use require_lab;

/// Defines slow tests whose body is a single function call.
macro_rules! slow_tests {
    ($($name:ident: $call:expr;)*) => {$(
        #[test]
        #[ignore = "slow: make test-full"]
        fn $name() {
            $call;
        }
    )*};
}
pub(crate) use slow_tests;

/// Returns true, and reports the test as skipped, if the kernel has no IPv6.
pub(crate) fn lacks_ipv6() -> bool {
    if !has_ipv6() {
        skipped("this kernel has no IPv6");
    }
    !has_ipv6()
}

/// Returns true, and reports the test as skipped, if servers cannot decapsulate a tunnel.
pub(crate) fn lacks_decapsulation() -> bool {
    require_decapsulation().map_err(skipped).is_err()
}

/// Returns true if this process can build the lab of `scenario`, and else reports why not.
pub(crate) fn can_run(scenario: &Scenario) -> bool {
    ready() && Rig::lacks(scenario).map(skipped).is_none()
}

pub(crate) fn start_injectable(builder: Builder, injectors: &Injectors) -> Cluster {
    let atmd = program(ATMD).unwrap();
    Cluster::start_prepared_with_injectors(builder, &atmd, &[], injectors, |_| Ok(())).unwrap()
}

/// Removes every line that contains `word`.
pub(crate) fn without_lines(text: &str, word: &str) -> String {
    let lines = text.lines().filter(|line| !line.contains(word));
    lines.map(|line| format!("{line}\n")).collect()
}

/// Returns the hosts of the active ATM and of a backup.
pub(crate) fn active_and_backup(cluster: &Cluster) -> (String, String) {
    let (active, _) = cluster.active().unwrap();
    let backup = cluster.others(&active).remove(0);
    (active, backup)
}

/// Returns the sum of a counter over all ATMs.
pub(crate) fn counter_total(cluster: &Cluster, name: &str) -> u64 {
    let atms = cluster.atms().into_iter();
    atms.map(|atm| cluster.counter(&atm, name).unwrap()).sum()
}

/// Returns the path of a file in the directory of `host`.
pub(crate) fn host_file(lab: &Lab, host: &str, name: &str) -> PathBuf {
    lab.host(host).unwrap().dir().join(name)
}

/// Writes the key file `NAME.key` into the directory of atm1.
pub(crate) fn issue_key(cluster: &Cluster, authority: &Authority, role: Role, name: &str) {
    let path = host_file(cluster.lab(), "atm1", &format!("{name}.key"));
    let (who, valid) = (Identity::new(role, name).unwrap(), Duration::from_hours(1));
    authority.issue_to(&path, &who, valid).unwrap();
}

/// Runs a program on `host`, and returns its output.
#[track_caller]
pub(crate) fn exec(cluster: &Cluster, host: &str, argv: &[&str]) -> String {
    let host = cluster.lab().host(host).unwrap();
    host.capture_stdout(argv).unwrap()
}

/// Like [`exec`], for a command line whose arguments contain no spaces.
#[track_caller]
pub(crate) fn exec_line(cluster: &Cluster, host: &str, line: &str) -> String {
    exec(cluster, host, &Vec::from_iter(line.split_whitespace()))
}

/// Runs a script in the directory of `host`, with `atmctl` in its path. Ignores the exit code.
pub(crate) fn run_script(cluster: &Cluster, host: &str, script: &str) -> String {
    let atmctl = program("atmctl").unwrap();
    let dir = cluster.lab().host(host).unwrap().dir();
    let [programs, dir] = [atmctl.parent().unwrap(), &dir].map(|path| path.display());
    let script = format!("cd {dir}; export PATH={programs}:$PATH\n{script}\ntrue");
    exec(cluster, host, &["sh", "-c", &script])
}

/// Runs on `host` each `atmctl` command that `message` quotes. Each must exit with its `codes`
/// entry. Returns the last one's output.
#[track_caller]
pub(crate) fn follow_advice(
    cluster: &Cluster,
    host: &str,
    message: &str,
    codes: &[i32],
) -> CommandOutput {
    let quoted = message.split('`').skip(1).step_by(2);
    let commands = quoted.filter_map(|it| it.strip_prefix("atmctl "));
    let run = |command: &str| cluster.atmctl(host, &Vec::from_iter(command.split(' ')));
    let mut outputs = Vec::from_iter(commands.map(|it| run(it).unwrap()));
    let found = Vec::from_iter(outputs.iter().filter_map(|it| it.code));
    assert_eq!(found, codes, "{message}: {outputs:#?}");
    outputs.pop().unwrap()
}

#[track_caller]
pub(crate) fn assert_success(output: CommandOutput) {
    assert_eq!(output.code, Some(0), "{output:?}");
}

#[track_caller]
pub(crate) fn atmctl_json<T: DeserializeOwned>(cluster: &Cluster, host: &str, args: &[&str]) -> T {
    cluster.atmctl(host, args).unwrap().json().unwrap()
}

/// Calls `attempt` until it returns `Ok`.
#[track_caller]
pub(crate) fn retry<T>(what: &str, attempt: impl FnMut() -> Result<T, String>) -> T {
    wait_until(what, SETTLE_MAX, attempt).unwrap()
}

/// Makes the result of an attempt. `seen` goes into the message of a timeout.
pub(crate) fn ensure(holds: bool, seen: String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(seen) }
}

/// Calls `read` until its result contains `text`, and returns that result.
#[track_caller]
pub(crate) fn wait_for_output(text: &str, read: impl Fn() -> String) -> String {
    retry(text, || match read() {
        output if output.contains(text) => Ok(output),
        output => Err(output),
    })
}

/// Repeats `atmctl` on `host` until it succeeds.
#[track_caller]
pub(crate) fn retry_atmctl(cluster: &Cluster, host: &str, args: &[&str]) -> CommandOutput {
    retry(&args.join(" "), || match cluster.atmctl(host, args) {
        Ok(output) if output.code == Some(0) => Ok(output),
        other => Err(format!("{other:?}")),
    })
}

/// Polls `atmctl status --check` on `host` until its exit code and output satisfy `holds`. Returns
/// that output.
#[track_caller]
pub(crate) fn wait_for_check(
    cluster: &Cluster,
    host: &str,
    what: &str,
    holds: impl Fn(i32, &str) -> bool,
) -> String {
    retry(&format!("status --check: {what}"), || {
        let output = cluster.atmctl(host, &["status", "--check"]).unwrap();
        match output.code {
            Some(code) if holds(code, &output.stdout) => Ok(output.stdout),
            _ => Err(format!("{output:?}")),
        }
    })
}

/// Polls the status of `hosts` in turn until one satisfies `holds`.
#[track_caller]
pub(crate) fn wait_for_status(
    cluster: &Cluster,
    what: &str,
    hosts: &[impl AsRef<str>],
    holds: impl Fn(&Status) -> bool,
) -> Status {
    cluster.wait_for(what, hosts, SETTLE_MAX, holds).unwrap()
}

pub(crate) fn has_notice(status: &Status, text: &str) -> bool {
    status.notices.iter().any(|notice| notice.contains(text))
}

#[track_caller]
pub(crate) fn wait_for_notice(cluster: &Cluster, hosts: &[impl AsRef<str>], text: &str) -> Status {
    wait_for_status(cluster, text, hosts, |status| has_notice(status, text))
}

/// Waits until an ATM other than `old` is active, and returns its host.
#[track_caller]
pub(crate) fn wait_for_successor(cluster: &Cluster, old: &str) -> String {
    retry("another active ATM", || match cluster.active() {
        Ok((now, _)) if now != old => Ok(now),
        other => Err(format!("{other:?}")),
    })
}

#[track_caller]
pub(crate) fn wait_for_openings(churn: &Churn, number: u64) {
    retry("short connections", || {
        let report = churn.snapshot();
        ensure(report.opened >= number, format!("{report:?}"))
    });
}

/// Waits until lines have passed both ways on every connection.
#[track_caller]
pub(crate) fn wait_for_flow(cluster: &Cluster, client: &Client) {
    cluster.wait_until_all_flow(client, SETTLE_MAX).unwrap();
}

/// Opens `count` connections, and waits until lines flow on them.
#[track_caller]
pub(crate) fn flowing_lines(cluster: &Cluster, count: usize) -> Client {
    let client = cluster.lines(count).unwrap();
    wait_for_flow(cluster, &client);
    client
}

/// Ends the connections, and checks that none has broken or lost a line.
#[track_caller]
pub(crate) fn assert_unbroken(client: Client) -> Report {
    let report = client.finish(SETTLE_MAX);
    assert!(report.is_unbroken(), "{report:#?}");
    report
}

/// Like [`assert_unbroken`], but first waits until lines flow.
#[track_caller]
pub(crate) fn assert_survived(cluster: &Cluster, client: Client) {
    wait_for_flow(cluster, &client);
    assert_unbroken(client);
}
