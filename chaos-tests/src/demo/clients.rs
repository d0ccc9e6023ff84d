//! Uses the cluster with ordinary mail clients: swaks, curl and Python's standard library.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::time::{Duration, Instant};

use super::checklist::Checklist;
use super::mail_servers::{IMAP, MailServers, POP3, SMTP, Service, server_named, servers_of};
use super::program::python;
use crate::cluster::{ClusterError, SETTLE_MAX, wait_until};
use crate::lab::{Lab, LabError};

pub(super) const VIP_NAME: &str = "mail.my.org";

const CLIENTS_PY: &str = include_str!("../../mail/clients.py");

/// Time limit for one client, including its own timeouts.
const CLIENT_MAX: Duration = Duration::from_secs(60);

/// Maximum attempts to reach both servers. Two may not be enough, because health checks disturb the
/// round-robin order.
const TRIES: usize = 8;

/// Runs one client and returns the name of the server that handled it.
type Client = fn(&Lab) -> Result<String, ClusterError>;

/// Sends mail, reads it back through every server, and checks relaying.
pub(super) fn run(
    checklist: &mut Checklist<'_>,
    servers: &MailServers<'_>,
) -> Result<(), ClusterError> {
    let rows: [(&str, Service, [Client; 2]); 3] = [
        (
            "swaks and smtplib deliver by SMTP",
            SMTP,
            [
                |lab| swaks(lab, "somebody@mail.my.org", "from-swaks"),
                |lab| python_client(lab, &["send", "me@my.org", "somebody@mail.my.org"]),
            ],
        ),
        (
            "curl and imaplib read it by IMAP",
            IMAP,
            [
                |lab| curl(lab, "imap://mail.my.org/INBOX;MAILINDEX=1"),
                |lab| python_client(lab, &["imap", "somebody"]),
            ],
        ),
        (
            "curl and poplib read it by POP3",
            POP3,
            [
                |lab| curl(lab, "pop3://mail.my.org/1"),
                |lab| python_client(lab, &["pop3", "somebody"]),
            ],
        ),
    ];
    for (what, service, clients) in rows {
        checklist.progress(what);
        served(checklist, what, service, &clients)?;
    }
    relayed(checklist, servers)
}

/// Checks that each of `clients` reaches every server of `service` and no other.
fn served(
    checklist: &mut Checklist<'_>,
    what: &str,
    service: Service,
    clients: &[Client],
) -> Result<(), ClusterError> {
    let lab = checklist.cluster.lab();
    let wanted: BTreeSet<String> = servers_of(service).into_iter().map(str::to_owned).collect();
    let (mut counts, mut ok) = (BTreeMap::<String, usize>::new(), true);
    for client in clients {
        if service != SMTP {
            // An accepted mail may not be delivered yet.
            wait_until(what, SETTLE_MAX, || {
                client(lab).map_err(|error| error.to_string())
            })?;
        }
        let mut by = BTreeSet::new();
        for _ in 0..TRIES {
            let server = client(lab)?;
            *counts.entry(server.clone()).or_default() += 1;
            by.insert(server);
            if by == wanted {
                break;
            }
        }
        ok &= by == wanted;
    }
    let counts = counts.iter().map(|(name, count)| format!("{name} {count}"));
    let counts = counts.collect::<Vec<_>>().join(", ");
    checklist.row(what, counts, "every server, no other", ok);
    Ok(())
}

/// Checks that mail for other hosts in my.org is relayed to serv4.
fn relayed(checklist: &mut Checklist<'_>, servers: &MailServers<'_>) -> Result<(), ClusterError> {
    checklist.progress("mail for the rest of my.org");
    let begun = Instant::now();
    swaks(servers.lab, "else@my.org", "relayed")?;
    let arrived = wait_until("the mail for my.org is on serv4", SETTLE_MAX, || {
        let there = fs::read_to_string(servers.relayed()).unwrap_or_default();
        if there.contains("<else@my.org>") {
            Ok(())
        } else {
            Err(there)
        }
    });
    checklist.row(
        "mail for else@my.org goes on to serv4",
        format!("after {} ms", begun.elapsed().as_millis()),
        "arrives",
        arrived.is_ok(),
    );
    Ok(())
}

/// Sends a mail with swaks.
pub(super) fn swaks(lab: &Lab, to: &str, subject: &str) -> Result<String, ClusterError> {
    let subject = format!("Subject: {subject}");
    let argv = [
        "swaks",
        "--server",
        VIP_NAME,
        "--helo",
        "client.my.org",
        "--from",
        "me@my.org",
        "--to",
        to,
        "--header",
        &subject,
        "--body",
        "One line.\n.\nAnother one.\n",
        "--timeout",
        "30",
    ];
    run_client(lab, &argv, "Ok: queued as")
}

fn curl(lab: &Lab, url: &str) -> Result<String, ClusterError> {
    let argv = [
        "curl",
        "-sSv",
        "--max-time",
        "30",
        "-u",
        "somebody:secret",
        url,
    ];
    run_client(lab, &argv, "Another one.")
}

fn python_client(lab: &Lab, args: &[&str]) -> Result<String, ClusterError> {
    let client = [python(), "-c", CLIENTS_PY, VIP_NAME];
    run_client(lab, &[&client, args, &["from-smtplib"]].concat(), "done")
}

/// Runs a client, which must succeed and print `word`. Returns the first server named in its
/// output.
fn run_client(lab: &Lab, argv: &[&str], word: &str) -> Result<String, ClusterError> {
    let output = lab.host("client")?.exec_within(CLIENT_MAX, argv)?;
    let printed = [&output.stderr[..], &output.stdout[..]].concat();
    let printed = String::from_utf8_lossy(&printed);
    if output.status.success()
        && printed.contains(word)
        && let Some(server) = server_named(&printed)
    {
        return Ok(server.to_owned());
    }
    // Leave inline scripts out of the error message.
    let shown = argv.iter().filter(|word| !word.contains('\n'));
    let shown = shown.copied().collect::<Vec<_>>().join(" ");
    // The last lines of the output explain the failure.
    let lines: Vec<&str> = printed.lines().collect();
    let end = lines[lines.len().saturating_sub(5)..].join(" | ");
    let cannot = LabError::io(format!("run `{shown}`"));
    Err(cannot(io::Error::other(format!("{}: {end}", output.status))).into())
}
