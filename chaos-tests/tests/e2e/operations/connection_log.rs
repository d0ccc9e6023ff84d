//! The connection log, and the commands and metrics that tell who uses a service.

use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use chaos_tests::lab::{LINES_PORT, ready};
use chaos_tests::nemesis::Fault;
use conf::Scheduler;
use proto::admin::v1::{ListTopClientsResponse, LoggedConnection};
use tempfile::TempDir;

use super::monitoring::expect;
use crate::common::{ensure, retry, slow_tests, wait};
use crate::fixture::{Spec, TestCluster};

const PAGE: &str = include_str!("../../../../docs/how-to/connection-log.md");
const PORT: u16 = 9000;
const FULL_NAT: &str = " nat source=10.1.0.50";

/// Three ATMs that log to one file, and a server with a listener of the test's own.
struct Site {
    cluster: TestCluster,
    listener: TcpListener,
    directory: TempDir,
}

impl Site {
    fn start(method: &str, scheduler: Scheduler, offload: &str) -> Option<Self> {
        ready().then_some(())?;
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(&directory, Permissions::from_mode(0o777)).unwrap();
        let file = directory.path().join("connections.log");
        let settings = format!(
            "offload = '{offload}'\nconnection_log = '{}'\n",
            file.display()
        );
        let spec = Spec::healthy(3, 1).only_lines().scheduler(scheduler);
        let spec = spec.replace(" tunnel", method).edit(|config| {
            let service = &mut config.services[0];
            service.ports = [LINES_PORT..=LINES_PORT, PORT..=PORT].into_iter().collect();
            service.logs_one_in = Some(1);
        });
        let cluster = spec.lab(|lab| lab.settings(settings)).start();
        let listener = cluster.inside("serv1", || TcpListener::bind(("0.0.0.0", PORT)).unwrap());
        Some(Self {
            cluster,
            listener,
            directory,
        })
    }

    fn file(&self) -> PathBuf {
        self.directory.path().join("connections.log")
    }

    /// Returns the client's and the server's end of a new connection.
    fn connect(&self) -> (TcpStream, TcpStream) {
        let to = SocketAddr::from((self.cluster.vip(), PORT));
        let open = || TcpStream::connect_timeout(&to, Duration::from_secs(20)).unwrap();
        let client = self.cluster.inside("client", open);
        (&client).write_all(b"?").unwrap();
        let is_ours = |it: &TcpStream| {
            it.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            (&*it).read(&mut [0]).is_ok_and(|len| len == 1)
        };
        // Health checks connect too, and send nothing.
        let server = self.listener.incoming().flatten().find(is_ours).unwrap();
        (client, server)
    }

    /// Waits for the line of this client, which must be its only one.
    fn line_of(&self, client: SocketAddr) -> LoggedConnection {
        retry("a line", || {
            let text = fs::read_to_string(self.file()).map_err(|it| it.to_string())?;
            let all = text.lines().filter_map(|it| serde_json::from_str(it).ok());
            let own = all.filter(|it: &LoggedConnection| it.client == client.to_string());
            let [line] = Vec::from_iter(own).try_into().map_err(|_| text.clone())?;
            Ok(line)
        })
    }
}

fn count_bytes(method: &str, scheduler: Scheduler, offload: &str) {
    let Some(site) = Site::start(method, scheduler, offload) else {
        return;
    };
    let mut measured = 0;
    // On a loaded machine, a connection may last too long for its bytes to be known.
    retry("ten lines with bytes", || {
        let (mut client, mut server) = site.connect();
        let (from, mut answer) = (client.local_addr().unwrap(), [0; 5000]);
        let questions = 1 + usize::from(from.port() % 7);
        client.write_all(&vec![0; questions]).unwrap();
        server.write_all(&answer).unwrap();
        client.read_exact(&mut answer).unwrap();
        drop(client);
        let received = 1 + server.read_to_end(&mut Vec::new()).unwrap() as u64;
        let line = site.line_of(from);
        assert_eq!((&*line.outcome, &*line.server), ("closed", "serv1"));
        if line.bytes_in.is_some() {
            assert_eq!([line.bytes_in, line.bytes_out], [received, 5000].map(Some));
            measured += 1;
        }
        ensure(measured == 10, format!("{line:?}"))
    });
}

fn stall_follower() {
    let Some(site) = Site::start(" direct", Scheduler::Maglev, "auto") else {
        return;
    };
    let (cluster, (active, _)) = (&site.cluster, site.cluster.active());
    // The lines fill the pipe, whose reader sleeps through the daemon's keepalive pings.
    let follow = "timeout 90 atmctl -o json connections --follow --limit 600 2>follow.log";
    let follow = format!("{follow} | (sleep 15; wc -l)");
    let count = thread::scope(|scope| {
        let count = scope.spawn(|| cluster.run_script(&active, &follow));
        expect(cluster, &active, "cat follow.log", "following");
        (0..300).for_each(|_| drop(site.connect()));
        thread::sleep(Duration::from_secs(8));
        (0..300).for_each(|_| drop(site.connect()));
        count.join().unwrap()
    });
    assert_eq!(count.trim(), "600");
}

fn block_destination() {
    let Some(site) = Site::start(" direct", Scheduler::Maglev, "auto") else {
        return;
    };
    let (cluster, (active, _)) = (&site.cluster, site.cluster.active());
    let file = site.file().display().to_string();
    cluster.run_script(
        &active,
        &format!("mkfifo -m 666 {file}.new; mv {file}.new {file}"),
    );
    wait("a warning", || {
        drop(site.connect());
        let status = cluster.run_script(&active, "atmctl status || true");
        status.contains("its destination is blocked")
    });
}

#[test]
fn a_connection_that_the_kernel_opens_is_logged_with_its_bytes() {
    count_bytes(" direct", Scheduler::Maglev, "auto");
}

slow_tests! {
    bytes_by_the_engine: count_bytes(" tunnel", Scheduler::Wrr, "off");
    a_follower_outlasts_a_stalled_pager: stall_follower();
    a_blocked_destination_is_a_warning: block_destination();
    bytes_with_notes_of_the_kernel: count_bytes(FULL_NAT, Scheduler::Wlc, "auto");
}

#[test]
fn an_abuse_report_is_traced_while_the_connection_is_open_and_after_a_failover() {
    let Some(site) = Site::start(FULL_NAT, Scheduler::Wrr, "auto") else {
        return;
    };
    let cluster = &site.cluster;
    let (active, backup) = cluster.active_and_backup();
    let [(other, _), (client, server)] = [(); 2].map(|()| site.connect());
    let (from, seen) = (client.local_addr().unwrap(), server.peer_addr().unwrap());
    let now = cluster.run_script(&backup, "date -u +%FT%TZ");
    // Runs one of the page's commands, with this report in place of its example.
    let follow_page = |word: &str| {
        let blocks = PAGE.split("```sh\n").skip(1);
        let mut blocks = blocks.filter_map(|it| it.split("```").next());
        let command = blocks.find(|it| it.contains(word)).unwrap();
        let command = command.replace("10.1.0.250:15503", &seen.to_string());
        let command = command.replace("2027-01-09T14:03:07Z", now.trim());
        let directory = site.directory.path().to_str().unwrap();
        cluster.run_script(&backup, &command.replace("/var/log/atmd", directory))
    };
    let names_client = |text: String| {
        let other = other.local_addr().unwrap().to_string();
        assert!(
            text.contains(&from.to_string()) && !text.contains(&other),
            "{text}"
        );
    };
    names_client(follow_page("--translated"));

    let follow = format!("atmctl connections --follow --translated {seen} --limit 1");
    let follow = format!("timeout 60 {follow} 2>follow.log");
    let followed = thread::scope(|scope| {
        let followed = scope.spawn(|| cluster.run_script(&backup, &follow));
        expect(cluster, &backup, "cat follow.log", "following");
        cluster.inject(Fault::KILL, &active);
        cluster.wait_for_successor(&active);
        drop(client);
        followed.join().unwrap()
    });
    names_client(followed);
    let line = site.line_of(from);
    assert!(
        line.inherited && line.translated == seen.to_string(),
        "{line:?}"
    );
    names_client(follow_page(".translated"));
}

#[test]
#[ignore = "slow: make test-full"]
fn a_reset_by_a_direct_server_is_logged_within_a_minute() {
    let Some(site) = Site::start(" direct", Scheduler::Wrr, "auto") else {
        return;
    };
    let [(client, server), _open] = [(); 2].map(|()| site.connect());
    (&client).write_all(b"unread").unwrap();
    server.peek(&mut [0]).unwrap();
    drop(server);
    let has_line = || fs::read_to_string(site.file()).is_ok_and(|it| it.contains("gone-at-server"));
    chaos_tests::cluster::eventually("a line", Duration::from_secs(60), has_line).unwrap();
    let line = site.line_of(client.local_addr().unwrap());
    assert_eq!((&*line.outcome, &*line.server), ("gone-at-server", "serv1"));
}

#[test]
fn the_log_and_the_metrics_name_a_server_that_resets_and_a_client_that_is_refused() {
    let Some(site) = Site::start(FULL_NAT, Scheduler::Wrr, "auto") else {
        return;
    };
    let (cluster, (active, backup)) = (&site.cluster, site.cluster.active_and_backup());
    let [(client, server), _open] = [(); 2].map(|()| site.connect());
    // A close with unread data is a reset.
    (&client).write_all(b"unread").unwrap();
    server.peek(&mut [0]).unwrap();
    drop(server);
    let line = site.line_of(client.local_addr().unwrap());
    assert_eq!(line.outcome, "reset-by-server");
    let metrics = |text: &str| expect(cluster, &active, "curl -s 127.0.0.1:9410/metrics", text);
    let labels = r#"server="serv1",service="lines",vip="10.1.0.100"}"#;
    metrics(&format!(
        "atm_service_resets_total{{by=\"server\",{labels} 1\n"
    ));
    metrics(&format!("atm_service_connects_total{{{labels} 2\n"));
    metrics("process_resident_memory_bytes ");

    cluster.admin("server disable serv1 --force");
    let to = SocketAddr::from((cluster.vip(), PORT));
    let connect = || TcpStream::connect_timeout(&to, Duration::from_secs(20)).is_err();
    wait("a refusal", || cluster.inside("client", connect));
    metrics(r#"atm_service_refusals_total{reason="no-server",service="lines",vip="10.1.0.100"} 1"#);
    let top: ListTopClientsResponse = cluster.atmctl_json(&backup, &["client", "top"]);
    let first = &top.clients[0];
    assert_eq!(first.client, client.local_addr().unwrap().ip().to_string());
    assert_eq!((first.refusals, &*first.reason), (1, "no-server"));
    assert!(first.connections >= 1, "{first:?}");
    let log = format!("cat {}", site.file().display());
    expect(
        cluster,
        &active,
        &log,
        r#""outcome":"refused","reason":"no-server""#,
    );
}

#[test]
fn a_log_that_cannot_be_written_is_a_warning_and_disturbs_no_client() {
    let Some(site) = Site::start(" direct", Scheduler::Maglev, "auto") else {
        return;
    };
    let (cluster, (active, _)) = (&site.cluster, site.cluster.active());
    wait("no directory", || {
        fs::remove_dir_all(&site.directory).is_ok()
    });
    drop(site.connect());
    cluster.wait_for_verdict(&active, 1, "cannot write its connection log");
    let dropped = r#"atm_connection_log_lines_total{result="dropped"} 1"#;
    expect(cluster, &active, "curl -s 127.0.0.1:9410/metrics", dropped);
    // As on a full disk, the next polls succeed while they have nothing to write.
    fs::create_dir(&site.directory).unwrap();
    fs::set_permissions(&site.directory, Permissions::from_mode(0o777)).unwrap();
    wait("the file", || site.file().exists());
    cluster.wait_for_verdict(&active, 1, "cannot write its connection log");
}
