//! Steps that many tests share. Each panics if it fails, and waits for at most [`SETTLE_MAX`].

use std::path::PathBuf;
use std::time::Duration;

use chaos_tests::cluster::{
    CommandOutput, SETTLE_MAX, ServerService, Status, eventually, wait_until,
};
use chaos_tests::lab::{Lab, has_ipv6, require_decapsulation, skipped};
use chaos_tests::lines::{Churn, Client, Report};
use trust::{Authority, Identity, Role};

/// Returns from the test unless this process can build a lab; see [`chaos_tests::lab::ready`].
/// Also returns if one of the arguments is true.
macro_rules! require_lab {
    ($($lacks:expr),*) => {
        if !chaos_tests::lab::ready() $(|| $lacks)* {
            return;
        }
    };
}
pub(crate) use require_lab;

/// Defines tests whose body is a single expression.
macro_rules! tests {
    ($($(#[$attribute:meta])? $name:ident: $call:expr;)*) => {$(
        #[test]
        $(#[$attribute])?
        fn $name() {
            $call;
        }
    )*};
}

/// Like [`tests`], for those that `make test` leaves out.
macro_rules! slow_tests {
    ($($name:ident: $call:expr;)*) => {
        crate::common::tests! { $(#[ignore = "slow: make test-full"] $name: $call;)* }
    };
}

pub(crate) use slow_tests;
pub(crate) use tests;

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

/// Adds `option` to every virtual host.
pub(crate) fn with_host_option(text: &str, option: &str) -> String {
    let line = |line: &str| match line.starts_with("VirtualHost ") {
        true => format!("{line} {option}\n"),
        false => format!("{line}\n"),
    };
    text.lines().map(line).collect()
}

/// Removes every line that contains `word`.
pub(crate) fn without_lines(text: &str, word: &str) -> String {
    let lines = text.lines().filter(|line| !line.contains(word));
    lines.map(|line| format!("{line}\n")).collect()
}

/// Returns the path of a file in the directory of `host`.
pub(crate) fn host_file(lab: &Lab, host: &str, name: &str) -> PathBuf {
    lab.host(host).unwrap().dir().join(name)
}

/// Writes the key file `NAME.key` into the directory of atm1.
pub(crate) fn issue_key(lab: &Lab, authority: &Authority, role: Role, name: &str) {
    let path = host_file(lab, "atm1", &format!("{name}.key"));
    let (who, valid) = (Identity::new(role, name).unwrap(), Duration::from_hours(1));
    authority.issue_to(&path, &who, valid).unwrap();
}

#[track_caller]
pub(crate) fn assert_success(output: CommandOutput) {
    assert_eq!(output.code, Some(0), "{output:?}");
}

/// Calls `attempt` until it returns `Ok`.
#[track_caller]
pub(crate) fn retry<T>(what: &str, attempt: impl FnMut() -> Result<T, String>) -> T {
    wait_until(what, SETTLE_MAX, attempt).unwrap()
}

#[track_caller]
pub(crate) fn wait(what: &str, holds: impl FnMut() -> bool) {
    eventually(what, SETTLE_MAX, holds).unwrap();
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

pub(crate) fn has_notice(status: &Status, text: &str) -> bool {
    status.notices.iter().any(|notice| notice.contains(text))
}

#[track_caller]
pub(crate) fn wait_for_openings(churn: &Churn, number: u64) {
    retry("short connections", || {
        let report = churn.snapshot();
        ensure(report.opened >= number, format!("{report:?}"))
    });
}

/// Ends the connections, and checks that none has broken or lost a line.
#[track_caller]
pub(crate) fn assert_unbroken(client: Client) -> Report {
    let report = client.finish(SETTLE_MAX);
    assert!(report.is_unbroken(), "{report:#?}");
    report
}

/// Returns the status of the service `lines` on `server`.
pub(crate) fn lines_of<'a>(status: &'a Status, server: &str) -> &'a ServerService {
    status.server(server).unwrap().service("lines").unwrap()
}
