//! The tutorial's mail servers: Debian's postfix and dovecot on three machines with shared
//! mailboxes, and a mail sink on serv4 for the rest of my.org.

use std::fs;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::configuration::configuration;
use crate::cluster::{ClusterError, wait_until};
use crate::lab::{Builder, Lab, LabError, MachineSpec, Privileges, available, tool_path};
use crate::nemesis::Fault;

/// Required programs or files, each with its Debian package.
const NEEDED: [(&str, &str); 7] = [
    ("postfix", "postfix"),
    ("/usr/lib/dovecot/imap", "dovecot-imapd"),
    ("/usr/lib/dovecot/pop3", "dovecot-pop3d"),
    ("swaks", "swaks"),
    ("curl", "curl"),
    ("python3", "python3"),
    ("hostname", "hostname"),
];

const SERVER_SH: &str = include_str!("../../mail/server.sh");

/// User id that owns all mailboxes.
const VMAIL: u32 = 5000;

/// The host that is neither an ATM nor a server in the cluster.
const REST_OF_MY_ORG: &str = "serv4";

/// Time limit for a daemon to start serving. It takes a second on an idle machine.
const SERVE_MAX: Duration = Duration::from_secs(90);

/// Time limit for a running daemon's greeting.
const GREETING_MAX: Duration = Duration::from_secs(10);

/// A service of the mail cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Service {
    /// The service's name in the configuration.
    pub(super) name: &'static str,
    port: u16,
}

pub(super) const SMTP: Service = Service {
    name: "smtp",
    port: 25,
};
pub(super) const POP3: Service = Service {
    name: "pop-3",
    port: 110,
};
pub(super) const IMAP: Service = Service {
    name: "imap4",
    port: 143,
};

/// Each server with its services and its dovecot protocols.
const SERVERS: [(&str, [Service; 2], &str); 3] = [
    ("serv1", [SMTP, POP3], "pop3"),
    ("serv2", [SMTP, IMAP], "imap"),
    ("serv3", [IMAP, POP3], "imap pop3"),
];

pub(super) fn servers_of(service: Service) -> Vec<&'static str> {
    let offering = SERVERS.iter().filter(|(_, all, _)| all.contains(&service));
    offering.map(|(name, _, _)| *name).collect()
}

/// A daemon of a mail server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Daemon {
    name: &'static str,
    pid_file: &'static str,
    start: &'static str,
}

pub(super) const POSTFIX: Daemon = Daemon {
    name: "postfix",
    pid_file: "/var/spool/postfix/pid/master.pid",
    // Start postfix the same way as Debian's systemd unit.
    start: "/usr/lib/postfix/configure-instance.sh - && postfix start",
};
pub(super) const DOVECOT: Daemon = Daemon {
    name: "dovecot",
    pid_file: "/run/dovecot/master.pid",
    start: "dovecot",
};

impl Daemon {
    /// Returns the shell line that starts the daemon. Output goes to a file, because the daemon's
    /// children would keep a pipe open.
    fn start(self) -> String {
        let Self { name, start, .. } = self;
        let log = format!("/var/log/start-{name}.log");
        format!("{{ {start}; }} </dev/null >{log} 2>&1 || {{ cat {log} >&2; exit 1; }}\n")
    }
}

/// A failure of a mail server.
#[derive(Clone, Copy, Debug)]
pub(super) enum Loss {
    /// A power cut: all processes die and the link goes down. The disk survives.
    Power,
    /// SIGKILL for the daemon's main process.
    Daemon(Daemon),
}

/// Returns the reason why the mail daemons cannot run here, if any.
pub fn mail_lacks() -> Option<String> {
    if available() != Ok(Privileges::Root) {
        return Some("real mail daemons need root".to_owned());
    }
    let there = |what: &str| match what.starts_with('/') {
        true => Path::new(what).is_file(),
        false => tool_path(what).is_some(),
    };
    let missing = NEEDED.iter().filter(|(what, _)| !there(what));
    let missing: Vec<&str> = missing.map(|(_, package)| *package).collect();
    let list = missing.join(" ");
    (!missing.is_empty()).then(|| format!("packages are missing; as root: apt-get install {list}"))
}

/// Returns a builder for the tutorial's hosts, without mail daemons. With `combined`, each ATM is
/// also a server.
pub fn builder(combined: bool) -> Builder {
    let mut builder = Lab::builder()
        .conf_named("mail-cluster.conf", configuration(combined))
        .client()
        .further_host(REST_OF_MY_ORG)
        .name(REST_OF_MY_ORG, "serv4.my.org")
        .name("client", "client.my.org");
    if combined {
        for n in 1..=3 {
            builder = builder.name(format!("atm{n}"), format!("serv{n}.my.org"));
        }
    }
    builder
}

/// The mail servers of a lab.
pub struct MailServers<'a> {
    pub(super) lab: &'a Lab,
    combined: bool,
}

impl<'a> MailServers<'a> {
    /// Starts the mail servers and the sink, and waits until they serve.
    pub fn start(lab: &'a Lab, combined: bool) -> Result<Self, ClusterError> {
        let servers = Self { lab, combined };
        let mailboxes = servers.mailboxes();
        let cannot = || LabError::io(format!("make {}", mailboxes.display()));
        // Remove mail left by an earlier lab in this directory.
        let _ = fs::remove_dir_all(&mailboxes);
        fs::create_dir_all(&mailboxes).map_err(cannot())?;
        chown(&mailboxes, Some(VMAIL), Some(VMAIL)).map_err(cannot())?;
        let relayed = servers.relayed();
        let argv = [
            "smtp-sink",
            "-u",
            "root",
            "-h",
            "serv4.my.org",
            "-D",
            &relayed.to_string_lossy(),
            "0.0.0.0:25",
            "100",
        ];
        lab.host(REST_OF_MY_ORG)?.spawn("smtp-sink", argv, &[])?;
        for (name, _, _) in SERVERS {
            servers.start_machine(name)?;
        }
        for (name, services, _) in SERVERS {
            servers.await_greetings(name, &services)?;
        }
        Ok(servers)
    }

    /// Returns the directory that all servers mount as /var/mail.
    fn mailboxes(&self) -> PathBuf {
        self.lab.dir().join("mailboxes")
    }

    /// The file with the mail that was passed on to serv4.
    pub(super) fn relayed(&self) -> PathBuf {
        self.lab.dir().join(REST_OF_MY_ORG).join("mail")
    }

    fn host_of(&self, name: &str) -> String {
        if self.combined {
            name.replace("serv", "atm")
        } else {
            name.to_owned()
        }
    }

    fn start_machine(&self, name: &str) -> Result<(), LabError> {
        let server = SERVERS.iter().find(|(known, _, _)| *known == name);
        let protocols = server.map_or("", |(_, _, protocols)| protocols);
        let mut setup = format!("set -eu -- {name} '{protocols}'\n{SERVER_SH}");
        if servers_of(SMTP).contains(&name) {
            setup += &POSTFIX.start();
        }
        setup += &DOVECOT.start();
        let spec = MachineSpec {
            hostname: format!("{name}.my.org"),
            binds: vec![(self.mailboxes(), PathBuf::from("/var/mail"))],
            setup,
        };
        self.lab.start_machine(&self.host_of(name), &spec)
    }

    /// Injects `loss` into the server `name`.
    pub(super) fn inject(&self, name: &str, loss: Loss) -> Result<(), ClusterError> {
        let host = self.host_of(name);
        match loss {
            Loss::Power => {
                self.lab.inject(Fault::LINK_DOWN, &host)?;
                self.lab.inject(Fault::KILL, &host)?;
                self.lab.power_off(&host)?;
            }
            Loss::Daemon(daemon) => {
                let kill = format!("kill -9 $(head -n 1 {})", daemon.pid_file);
                self.lab.host(&host)?.capture_stdout(["sh", "-c", &kill])?;
            }
        }
        Ok(())
    }

    /// Heals `loss` and waits until the services send their greetings.
    pub(super) fn heal(
        &self,
        name: &str,
        loss: Loss,
        services: &[Service],
    ) -> Result<(), ClusterError> {
        let host = self.host_of(name);
        match loss {
            Loss::Power => {
                self.lab.heal_link(&host)?;
                self.lab.inject(Fault::RESTART, &host)?;
                self.start_machine(name)?;
            }
            Loss::Daemon(daemon) => {
                let start = daemon.start();
                self.lab.host(&host)?.capture_stdout(["sh", "-c", &start])?;
            }
        }
        self.await_greetings(name, services)
    }

    /// Waits until the server sends a greeting on its own address.
    fn await_greetings(&self, name: &str, services: &[Service]) -> Result<(), ClusterError> {
        let address = self.lab.host(&self.host_of(name))?.address();
        for service in services {
            let what = format!("{} on {name} greets", service.name);
            wait_until(&what, SERVE_MAX, || {
                let greeting = self.greeting(address, *service);
                greeting.map(drop).map_err(|error| error.to_string())
            })?;
        }
        Ok(())
    }

    /// Connects to the VIP and returns the server name from the greeting.
    pub(super) fn greeting_server(&self, service: Service) -> io::Result<String> {
        let vip = self.lab.vips().first().copied();
        let line = self.greeting(vip.unwrap_or(Ipv4Addr::UNSPECIFIED), service)?;
        let named = server_named(&line).map(str::to_owned);
        named.ok_or_else(|| io::Error::other(format!("a greeting without a name: {line}")))
    }

    /// Returns the first line that the service sends.
    fn greeting(&self, address: Ipv4Addr, service: Service) -> io::Result<String> {
        let to = SocketAddr::from((IpAddr::from(address), service.port));
        let connect = || TcpStream::connect_timeout(&to, GREETING_MAX);
        let connected = self.lab.in_netns("client", connect);
        let stream = connected.map_err(io::Error::other)??;
        stream.set_read_timeout(Some(GREETING_MAX))?;
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        if line.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(line)
    }
}

/// Returns the first server name in `output`.
pub(super) fn server_named(output: &str) -> Option<&str> {
    let words = output.split_ascii_whitespace();
    let mut names = words.filter_map(|word| word.strip_suffix(".my.org"));
    names.find(|name| name.starts_with("serv"))
}
