//! FTP with a real server and clients. Each transfer uses a separate connection, which must reach
//! the session's server.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use chaos_tests::cluster::{SETTLE_MAX, wait_until};
use chaos_tests::lab::{Host, skipped, tool_path};
use chaos_tests::services::content;

use super::scenario::{Method, Scenario};
use crate::fixture::TestCluster;

/// The service's ports and check, as written in the configuration.
pub(super) const SERVICE: &str = "tcp:20,21,30000-30100 ftpAgent sticky";

/// Size of the test file: hundreds of segments.
const FILE_BYTES: usize = 1 << 20;

/// An FTP client. With `active`, the server opens the data connections.
struct Client {
    name: &'static str,
    active: bool,
    argv: &'static [&'static str],
}

/// Each client uploads with `-T FILE URL`, and downloads to standard output with `URL`.
const CLIENTS: [Client; 4] = [
    Client {
        name: "curl, passive",
        active: false,
        argv: &["curl", "-sS", "--max-time", "20"],
    },
    Client {
        name: "curl, active",
        active: true,
        argv: &["curl", "-sS", "--max-time", "20", "--ftp-port", "-"],
    },
    Client {
        name: "ftplib, passive",
        active: false,
        argv: &["python3", "-c", FTPLIB, "passive"],
    },
    Client {
        name: "ftplib, active",
        active: true,
        argv: &["python3", "-c", FTPLIB, "active"],
    },
];

/// A Python FTP client. The first argument selects active or passive mode, and the rest are the
/// same as curl's.
const FTPLIB: &str = "
import ftplib, sys, urllib.parse
mode, *send, url = sys.argv[1:]
url = urllib.parse.urlsplit(url)
ftp = ftplib.FTP(timeout=20)
ftp.connect(url.hostname)
ftp.login()
ftp.set_pasv(mode == 'passive')
if send:
    ftp.storbinary('STOR ' + url.path[1:], open(send[1], 'rb'))
else:
    ftp.retrbinary('RETR ' + url.path[1:], sys.stdout.buffer.write)
ftp.quit()
";

fn vsftpd() -> Option<PathBuf> {
    tool_path("vsftpd")
}

/// Starts vsftpd, if it is installed. It serves a file called `name` that contains the host's name.
pub(super) fn start(host: &Host<'_>, method: Method, vips: &[IpAddr]) {
    let Some(program) = vsftpd() else { return };
    let root = host.dir().join("ftp");
    let mut text = format!(
        "listen=NO\nlisten_ipv6=YES\nbackground=NO\nseccomp_sandbox=NO\nxferlog_enable=NO\n\
         anonymous_enable=YES\nno_anon_password=YES\nrun_as_launching_user=YES\nanon_root={}\n\
         write_enable=YES\nanon_upload_enable=YES\nanon_other_write_enable=YES\nanon_umask=022\n\
         connect_from_port_20=YES\npasv_min_port=30000\npasv_max_port=30100\n",
        root.display()
    );
    // A server behind NAT would otherwise advertise its own address for passive mode.
    if let (Method::Nat | Method::NatSource, Some(IpAddr::V4(vip))) = (method, vips.first()) {
        text += &format!("pasv_address={vip}\n");
    }
    let file = host.dir().join("vsftpd.conf");
    fs::create_dir_all(&root).unwrap();
    fs::write(root.join("name"), host.name()).unwrap();
    fs::write(&file, text).unwrap();
    let argv = [program, file].map(|path| path.display().to_string());
    host.spawn("ftp", argv, &[]).unwrap();
}

/// Transfers files both ways, in each mode that the forwarding method allows.
pub(super) fn check(cluster: &TestCluster, scenario: &Scenario) {
    if vsftpd().is_none() {
        return skipped("vsftpd is not installed; `.ci/install vsftpd` installs it");
    }
    let (file, sent) = (cluster.path("sent"), content(3, FILE_BYTES));
    fs::write(&file, &sent).unwrap();
    // A server behind NAT cannot open data connections from the VIP.
    let has_nat = scenario.has(Method::Nat) || scenario.has(Method::NatSource);
    for target in cluster.lab().virtual_addresses() {
        let session = |client: &Client| exchange(cluster, client, target, &file, &sent);
        // The health check may not have passed yet.
        let server = wait_until("FTP", SETTLE_MAX * 2, || session(&CLIENTS[0])).unwrap();
        for client in CLIENTS.iter().filter(|it| !(it.active && has_nat)) {
            assert_eq!(session(client).unwrap(), server, "{}", client.name);
        }
    }
}

/// Uploads and downloads the file, and returns the server's name.
fn exchange(
    cluster: &TestCluster,
    client: &Client,
    target: IpAddr,
    file: &Path,
    sent: &[u8],
) -> Result<String, String> {
    let url = match target {
        IpAddr::V4(v4) => format!("ftp://{v4}"),
        IpAddr::V6(v6) => format!("ftp://[{v6}]"),
    };
    let run = |arguments: &[&str]| {
        let argv = [client.argv, arguments].concat();
        let output = cluster.host("client").exec(argv).unwrap();
        if output.status.success() {
            return Ok(output.stdout);
        }
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        Err(format!(
            "{} at {target}: {arguments:?}: {printed}",
            client.name
        ))
    };
    let path = file.display().to_string();
    run(&["-T", &path, &format!("{url}/sent")])?;
    if run(&[&format!("{url}/sent")])? != sent {
        return Err(format!("{} at {target}: the file changed", client.name));
    }
    let name = run(&[&format!("{url}/name")])?;
    Ok(String::from_utf8_lossy(&name).into_owned())
}
