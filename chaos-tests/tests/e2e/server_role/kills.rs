//! Cleaning up after a server role that was killed.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use chaos_tests::lab::skipped;
use node::real_server::role::{ServerRoleError, clean_up, start};

use super::hosts::{Hosts, VIP, VIP6};
use super::{plan, plan_in};
use crate::bare_lab::block_on;
use crate::common::{lacks_decapsulation, retry};

#[test]
fn without_tun_the_start_fails_half_way_and_leaves_nothing() {
    let Some(lab) = Hosts::start() else { return };
    let before = lab.snapshot();
    let hidden = "mount -t tmpfs none /dev/net && exec \"$@\"";
    let mut child = role_in_a_child(&lab, &["unshare", "-m", "sh", "-c", hidden, "sh"]);
    let output = child.first_line();
    if output == "ready" {
        skipped("this kernel has ipip and needs no TUN");
        return;
    }
    assert!(
        output.contains("modprobe tun") && output.ends_with("(exit code 69)"),
        "{output}"
    );
    lab.assert_unchanged(&before, "at the end");
}

#[test]
fn after_a_kill_the_host_is_put_back_by_a_clean_up_or_by_the_next_role() {
    let Some(lab) = Hosts::start() else { return };
    if lacks_decapsulation() {
        return;
    }
    let before = lab.snapshot();
    let mut child = role_in_a_child(&lab, &[]);
    assert_eq!(child.first_line(), "ready");
    child.kill();
    assert_ne!(lab.snapshot(), before, "the killed role left its changes");
    let done = clean_up_after_kill(&lab);
    for vip in [VIP, VIP6] {
        assert!(
            done.contains(&format!("VIP {vip} taken off lo")),
            "{done:?}"
        );
    }
    lab.assert_unchanged(&before, "at the end");

    let mut child = role_in_a_child(&lab, &[]);
    assert_eq!(child.first_line(), "ready");
    child.kill();
    lab.on_server(async || start(plan(&lab)).await.unwrap().undo().await.unwrap());
    lab.assert_unchanged(&before, "at the end");
}

#[test]
fn a_kill_at_any_moment_of_the_start_is_put_back() {
    const MOMENTS: u32 = 16;
    let Some(lab) = Hosts::start() else { return };
    if lacks_decapsulation() {
        return;
    }
    let before = lab.snapshot();
    let mut child = role_in_a_child(&lab, &[]);
    child.wait_for_begin();
    let begun = Instant::now();
    assert_eq!(child.next_line(), "ready");
    let whole = begun.elapsed();
    child.kill();
    for moment in 0..=MOMENTS {
        clean_up_after_kill(&lab);
        lab.assert_unchanged(
            &before,
            &format!("killed at {moment} of {MOMENTS} of {whole:?}"),
        );
        let mut child = role_in_a_child(&lab, &[]);
        child.wait_for_begin();
        std::thread::sleep(whole * moment / MOMENTS);
        child.kill();
    }
    clean_up_after_kill(&lab);
    lab.assert_unchanged(&before, "killed at the end of the start");
}

/// An `nft` child of the killed role holds the journal's lock until it exits. On a busy machine,
/// that can exceed the timeout of [`clean_up`].
fn clean_up_after_kill(lab: &Hosts) -> Vec<String> {
    let attempt = || match lab.on_server(async || clean_up(&lab.state_dir()).await) {
        Err(busy @ ServerRoleError::Busy(_)) => Err(busy.to_string()),
        done => Ok(done.unwrap()),
    };
    retry("the journal's lock", attempt)
}

const STATE: &str = "SERVER_ROLE_TEST_STATE";
const BEGIN: &str = "begin";

/// A child process that runs the role until it is killed.
struct Killable {
    child: Child,
    lines: std::io::Lines<BufReader<std::process::ChildStdout>>,
}

/// Runs [`child_server_role`] on the server in a child process, through the command `wrapper`.
fn role_in_a_child(lab: &Hosts, wrapper: &[&str]) -> Killable {
    let mut command = Command::new("env");
    command
        .args(wrapper)
        .arg(std::env::current_exe().unwrap())
        .args(["--ignored", "--exact", "--nocapture"])
        .arg("server_role::kills::child_server_role")
        .env(STATE, lab.state_dir())
        .stdout(Stdio::piped());
    let mut child = lab.on("serv1", || command.spawn().unwrap());
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    Killable { child, lines }
}

impl Killable {
    fn wait_for_begin(&mut self) {
        while !self.lines.next().unwrap().unwrap().ends_with(BEGIN) {}
    }

    fn first_line(&mut self) -> String {
        self.wait_for_begin();
        self.next_line()
    }

    fn next_line(&mut self) -> String {
        self.lines.next().unwrap().unwrap()
    }

    fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Killable {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "the process that the other tests start in a namespace and kill"]
fn child_server_role() {
    let Some(state_dir) = std::env::var_os(STATE) else {
        return;
    };
    println!("{BEGIN}");
    block_on(async {
        match start(plan_in(state_dir.into())).await {
            Ok(_role) => {
                println!("ready");
                tokio::time::sleep(Duration::from_secs(60)).await;
            }
            Err(error) => println!("{error} (exit code {})", error.exit_code()),
        }
    });
}
