//! Tests check programs: arguments, environment, output, limits and process cleanup.

use std::fs;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use checks::program::{self, Call, Privileges, ProgramExit, ProgramLimits};
use checks::{Target, Transport};
use rustix::process::{Pid, geteuid, test_kill_process};

const TARGET: Target = Target {
    address: std::net::IpAddr::V4(Ipv4Addr::new(192, 168, 0, 7)),
    port: 23,
    transport: Transport::Tcp,
};

fn limits() -> ProgramLimits {
    ProgramLimits::within(Duration::from_secs(30))
}

/// Creates a directory that only root and the current user can modify.
fn folder() -> tempfile::TempDir {
    let mode = fs::Permissions::from_mode(0o755);
    let mut folder = tempfile::Builder::new();
    folder.permissions(mode).tempdir().unwrap()
}

/// Runs a program with the privileges of a health check.
async fn run(program: &Path, target: &Target, limits: &ProgramLimits) -> ProgramExit {
    program::run_with(
        program,
        &Privileges::Restricted("nobody".to_owned()),
        Call::for_target(target),
        limits,
    )
    .await
}

/// Runs a program with the privileges of a script, so that it can write to its directory.
async fn run_script(program: &Path, limits: &ProgramLimits) -> ProgramExit {
    program::run_with(
        program,
        &Privileges::Full("root".to_owned()),
        Call::for_target(&TARGET),
        limits,
    )
    .await
}

/// Creates a check from a shell script.
///
/// A separate process writes the file. If the test process wrote it, a child forked by another test
/// could inherit the open descriptor, and running the script would fail with ETXTBSY (execve(2)).
fn script(directory: &Path, words: &str) -> PathBuf {
    let path = directory.join("agent");
    let mut install = Command::new("install")
        .args(["--mode=755", "/dev/stdin"])
        .arg(&path)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    write!(install.stdin.take().unwrap(), "#!/bin/sh\n{words}\n").unwrap();
    assert!(install.wait().unwrap().success());
    path
}

/// Waits until the file contains a PID, and returns it.
async fn pid_in(path: &Path) -> Pid {
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        let text = fs::read_to_string(path).unwrap_or_default();
        if let Some(number) = text.strip_suffix('\n') {
            return Pid::from_raw(number.parse().unwrap()).unwrap();
        }
        assert!(Instant::now() < deadline, "no {} appears", path.display());
        tokio::task::yield_now().await;
    }
}

/// Waits until a process has exited. A zombie is treated as exited.
async fn gone(pid: Pid) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while test_kill_process(pid).is_ok() {
        let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()));
        if stat.is_ok_and(|stat| stat.contains(") Z ")) {
            return;
        }
        assert!(Instant::now() < deadline, "{pid:?} is still there");
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_program_gets_the_originals_arguments_and_nothing_else() {
    let directory = folder();
    let words = r#"echo "$# $1 $2 $3"; pwd; cat; env | grep -v -e ^PATH= -e ^PWD= -e ^SHLVL= -e ^_= -e ^OLDPWD=; echo "on stderr" >&2; test -n "$PATH" && exit 7"#;
    let ended = run(&script(directory.path(), words), &TARGET, &limits()).await;
    let ProgramExit::Exited { code, output } = &ended else {
        panic!("{ended:?}");
    };
    assert_eq!(
        (*code, std::str::from_utf8(&output.bytes).unwrap()),
        (7, "3 192.168.0.7 23 1\n/\non stderr\n")
    );
    assert!(!ended.is_healthy());
    assert_eq!(
        ended.to_string(),
        r#"exit status 7: "3 192.168.0.7 23 1\n/\non stderr""#
    );
}

#[tokio::test]
async fn udp_is_socktype_2_and_exit_status_0_is_healthy() {
    let directory = folder();
    let target = Target {
        address: "fd00::7".parse().unwrap(),
        transport: Transport::Udp,
        ..TARGET
    };
    let words = r#"test "$*" = "fd00::7 23 2""#;
    let ended = run(&script(directory.path(), words), &target, &limits()).await;
    assert!(ended.is_healthy(), "{ended:?}");
    assert_eq!(ended.to_string(), "exit status 0");
}

#[tokio::test]
async fn a_signal_is_told() {
    let directory = folder();
    let ended = run(
        &script(directory.path(), "echo dying; kill -15 $$"),
        &TARGET,
        &limits(),
    )
    .await;
    assert!(
        matches!(&ended, ProgramExit::Signalled { signal: 15, output } if output.bytes == b"dying\n"),
        "{ended:?}"
    );
}

#[tokio::test]
async fn what_cannot_be_started_is_told() {
    let directory = folder();
    let missing = directory.path().join("missing");
    let ended = run(&missing, &TARGET, &limits()).await;
    assert!(
        matches!(&ended, ProgramExit::NotStarted(error) if error.kind() == std::io::ErrorKind::NotFound),
        "{ended:?}"
    );
    let forbidden = script(directory.path(), "exit 0");
    fs::set_permissions(&forbidden, fs::Permissions::from_mode(0o644)).unwrap();
    let ended = run(&forbidden, &TARGET, &limits()).await;
    assert!(
        ended
            .to_string()
            .starts_with("cannot be started: Permission denied"),
        "{ended:?}"
    );
}

#[tokio::test]
async fn only_the_first_of_the_output_is_kept_and_nobody_waits_for_a_reader() {
    let directory = folder();
    let words = "head -c 1000000 /dev/zero | tr '\\0' x; exit 3";
    let limits = ProgramLimits {
        output_bytes: 100,
        ..limits()
    };
    let ended = run(&script(directory.path(), words), &TARGET, &limits).await;
    let ProgramExit::Exited { code: 3, output } = ended else {
        panic!("{ended:?}");
    };
    assert_eq!(output.bytes, [b'x'; 100]);
    assert!(output.dropped > 900_000, "{}", output.dropped);
}

#[tokio::test]
async fn the_whole_group_is_gone_at_the_time_limit() {
    let directory = folder();
    let child = directory.path().join("child");
    let leader = directory.path().join("leader");
    // The child ignores TERM, HUP and INT, and the group leader waits for it.
    let words = format!(
        "echo $$ > {leader}.new; mv {leader}.new {leader}\n(trap '' TERM HUP INT; sleep 1000) & echo $! > {child}.new; mv {child}.new {child}; echo waiting; wait",
        leader = leader.display(),
        child = child.display(),
    );
    let program = script(directory.path(), &words);
    // The script must reach its `wait` within the limit, even on a busy machine.
    let limits = ProgramLimits::within(Duration::from_secs(5));
    let ended = run_script(&program, &limits).await;
    assert!(
        matches!(&ended, ProgramExit::TimedOut { output } if output.bytes == b"waiting\n"),
        "{ended:?}"
    );
    gone(pid_in(&leader).await).await;
    gone(pid_in(&child).await).await;
}

#[tokio::test]
async fn the_whole_group_is_gone_when_nobody_waits_any_more() {
    let directory = folder();
    let child = directory.path().join("child");
    let words = format!(
        "sleep 1000 & echo $! > {child}.new; mv {child}.new {child}; wait",
        child = child.display()
    );
    let program = script(directory.path(), &words);
    let limits = limits();
    let pid = tokio::select! {
        ended = run_script(&program, &limits) => panic!("{ended:?}"),
        pid = pid_in(&child) => pid,
    };
    gone(pid).await;
}

#[tokio::test]
async fn what_a_check_leaves_behind_is_gone_with_it_and_not_waited_for() {
    let directory = folder();
    // The child keeps the output pipe open.
    let program = script(directory.path(), "sleep 1000 & echo $!");
    let ended = run(&program, &TARGET, &limits()).await;
    let ProgramExit::Exited { code: 0, output } = &ended else {
        panic!("{ended:?}");
    };
    let child = String::from_utf8_lossy(&output.bytes).trim().parse();
    gone(Pid::from_raw(child.unwrap()).unwrap()).await;
}

#[tokio::test]
async fn a_script_may_start_a_daemon_that_goes_on_writing() {
    let directory = folder();
    let words = format!(
        "cd {}; (timeout 60 sh -c 'until [ -e go ]; do sleep 0.01; done' && seq 100000 && \
         echo $$ > wrote) &",
        directory.path().display()
    );
    let ended = run_script(&script(directory.path(), &words), &limits()).await;
    assert!(ended.is_healthy(), "{ended:?}");
    fs::write(directory.path().join("go"), "").unwrap();
    pid_in(&directory.path().join("wrote")).await;
}

#[tokio::test]
async fn a_check_is_nobody_and_cannot_become_more() {
    if !geteuid().is_root() {
        let _ = writeln!(std::io::stderr(), "skipped: only root can become nobody");
        return;
    }
    let directory = folder();
    let words = "id -un; id -G; grep -E '^(Cap(Inh|Prm|Eff|Amb)|NoNewPrivs)' /proc/self/status";
    let ended = run(&script(directory.path(), words), &TARGET, &limits()).await;
    let ProgramExit::Exited { code: 0, output } = &ended else {
        panic!("{ended:?}");
    };
    let printed = String::from_utf8_lossy(&output.bytes);
    let printed: Vec<&str> = printed.split_whitespace().collect();
    let none = "0000000000000000";
    assert_eq!(printed[0], "nobody");
    assert_eq!(
        printed[2..],
        [
            "CapInh:",
            none,
            "CapPrm:",
            none,
            "CapEff:",
            none,
            "CapAmb:",
            none,
            "NoNewPrivs:",
            "1"
        ],
        "one group, and nothing else: {printed:?}"
    );
}

#[tokio::test]
async fn a_program_that_others_can_change_is_not_run() {
    let directory = folder();
    let marks = directory.path().join("ran");
    let program = script(directory.path(), &format!("touch {}", marks.display()));
    fs::set_permissions(&program, fs::Permissions::from_mode(0o777)).unwrap();
    let ended = run_script(&program, &limits()).await.to_string();
    assert!(ended.starts_with("cannot be started: "), "{ended}");
    let way_out = format!("chmod go-w {}", program.display());
    assert!(ended.ends_with(&way_out), "{ended}");
    assert!(!marks.exists());
}

#[tokio::test]
async fn a_user_that_is_not_there_is_named() {
    if !geteuid().is_root() {
        let _ = writeln!(
            std::io::stderr(),
            "skipped: only root can become somebody else"
        );
        return;
    }
    let directory = folder();
    let program = script(directory.path(), "exit 0");
    for rights in [Privileges::Restricted, Privileges::Full] {
        let rights = rights("no-such-user".to_owned());
        let ended =
            program::run_with(&program, &rights, Call::for_target(&TARGET), &limits()).await;
        let message = ended.to_string();
        assert!(message.contains("no user no-such-user"), "{message}");
    }
}
