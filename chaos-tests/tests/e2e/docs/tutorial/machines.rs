//! Builds the hosts of the tutorials: namespaces that look like fresh Debian machines.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use chaos_tests::demo::builder;
use chaos_tests::lab::{Lab, LabError, MachineSpec, program};

use super::document::{Block, Kind};
use super::player::has_nfs;

/// A stand-in for systemd, which cannot run as the first process of a namespace here.
const SYSTEMCTL: &str = include_str!("systemctl.sh");

/// Gives the machine a TUN device node with the mode that udev sets, which the unprivileged daemon
/// needs. The node of the machine that runs the tests is left as it is.
const OPEN_TUN: &str = "if [ \"$(stat -c %a /dev/net/tun)\" != 666 ]; then\n\
    mount -t tmpfs tmpfs /dev/net\nmknod -m 666 /dev/net/tun c 10 200\nfi\n";

/// The mount point of `packaging/` on each machine.
const PACKAGING: &str = "/mnt/packaging";

/// The cluster configuration, from which the lab takes its hosts.
const CONFIGURATION: &str = "/etc/clusterserver/clusterserver.conf";

pub(crate) fn hosts(lab: &Lab) -> Vec<String> {
    let hosts = lab.hosts();
    hosts.iter().map(|host| host.name().to_owned()).collect()
}

/// Starts the hosts of the mail tutorial, with ATM not yet installed.
pub(crate) fn start(part: Option<&str>) -> Result<Lab, LabError> {
    let lab = builder(false).without_daemons().start()?;
    let mailboxes = lab.dir().join("mailboxes");
    fs::create_dir_all(&mailboxes).unwrap();
    for host in hosts(&lab) {
        let mut binds = Vec::new();
        let shares = host.starts_with("serv") || (host == "atm1" && part.is_some());
        if host == "serv4" {
            binds.push((mailboxes.clone(), PathBuf::from("/srv/mail")));
        } else if shares && !has_nfs() {
            binds.push((mailboxes.clone(), PathBuf::from("/var/mail")));
        }
        start_machine(&lab, &host, binds, "")?;
    }
    Ok(lab)
}

/// Starts the hosts of the configuration in `blocks`, on a public and a private network.
pub(crate) fn start_between_networks(blocks: &[Block]) -> Result<Lab, LabError> {
    let lab = Lab::builder()
        .conf(find_configuration(blocks))
        .client()
        .networks(2)
        .without_daemons()
        .start()?;
    for (host, private) in hosts(&lab).iter().zip(2..) {
        let mut network = String::new();
        if host.starts_with("atm") {
            // Replace the address that the lab assigned on the private network.
            network += &format!(
                "ip -4 addr flush dev eth1\nip addr add 192.168.7.{private}/24 dev eth1\n"
            );
        }
        if host == "atm3" {
            network += "ip link set eth0 down\n";
        }
        start_machine(&lab, host, Vec::new(), &network)?;
    }
    Ok(lab)
}

/// Starts the hosts of the configuration in `blocks`, plus two hosts that the how-to pages add.
pub(crate) fn start_web_farm(blocks: &[Block]) -> Result<Lab, LabError> {
    let lab = Lab::builder()
        .conf(find_configuration(blocks))
        .client()
        .further_host("serv3")
        .further_host("atm4")
        .without_daemons()
        .start()?;
    for host in hosts(&lab) {
        start_machine(&lab, &host, Vec::new(), "")?;
    }
    Ok(lab)
}

/// Starts the hosts of the configuration in `blocks` around a router, without routing daemons.
pub(crate) fn start_routed(blocks: &[Block]) -> Result<Lab, LabError> {
    let builder = Lab::builder().conf(find_configuration(blocks)).client();
    let lab = builder.routed(None).without_daemons().start()?;
    for host in hosts(&lab) {
        start_machine(&lab, &host, Vec::new(), "")?;
    }
    Ok(lab)
}

pub(crate) fn find_configuration(blocks: &[Block]) -> &str {
    let is_configuration = |block: &&Block| block.kind == Kind::File(CONFIGURATION.to_owned());
    &blocks.iter().find(is_configuration).unwrap().text
}

/// Stands in for apt, so that no release build is needed: the package's own scripts install the
/// programs of this build. `acceptance/test_package.py` installs the real package.
pub(crate) fn install_command(lab: &Lab) -> String {
    let programs = stripped_programs(lab);
    let programs = programs.display();
    // Under a real systemd, postinst restarts the daemon itself.
    format!(
        "{PACKAGING}/install '{programs}' /\n{PACKAGING}/debian/postinst configure\n\
         systemctl try-restart atmd"
    )
}

/// Returns a directory with stripped copies of the package's programs. Each machine gets its own
/// copy, and unstripped copies would not fit in the memory of `guest/run`.
fn stripped_programs(lab: &Lab) -> PathBuf {
    let dir = lab.dir().join("programs");
    if !dir.exists() {
        fs::create_dir(&dir).unwrap();
        for name in ["atmd", "atmctl", "atm-agent"] {
            let mut strip = Command::new("strip");
            strip
                .arg(program(name).unwrap())
                .arg("-o")
                .arg(dir.join(name));
            assert!(strip.status().unwrap().success(), "{strip:?}");
        }
    }
    dir
}

/// Starts one machine. `network` holds shell commands that adjust its network first.
pub(crate) fn start_machine(
    lab: &Lab,
    host: &str,
    mut binds: Vec<(PathBuf, PathBuf)>,
    network: &str,
) -> Result<(), LabError> {
    let packaging = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging");
    binds.push((PathBuf::from(packaging), PathBuf::from(PACKAGING)));
    // The package also installs admin.proto.
    let proto = concat!(env!("CARGO_MANIFEST_DIR"), "/../proto");
    binds.push((PathBuf::from(proto), PathBuf::from("/mnt/proto")));
    let spec = MachineSpec {
        hostname: format!("{host}.my.org"),
        binds,
        setup: format!(
            "set -eu\n{network}{OPEN_TUN}mkdir -p /usr/local/sbin\n\
             cat > /usr/local/sbin/systemctl <<'END-OF-FILE'\n{SYSTEMCTL}END-OF-FILE\n\
             chmod 755 /usr/local/sbin/systemctl\n\
             ln -sf systemctl /usr/local/sbin/journalctl\n"
        ),
    };
    lab.start_machine(host, &spec)
}
