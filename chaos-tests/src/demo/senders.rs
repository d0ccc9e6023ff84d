//! Clients that send mail all the time, and the count at the end.

use std::time::{Duration, Instant};

use super::clients::VIP_NAME;
use super::mails::{Found, Mails, Sent, judge};
use super::program::{Program, python};
use crate::cluster::{ClusterError, wait_until};
use crate::lab::{Lab, LabError};

const SENDERS_PY: &str = include_str!("../../mail/senders.py");
const COLLECT_PY: &str = include_str!("../../mail/collect.py");

/// So many, each with a mailbox of its own: u1, u2, …
pub(super) const SENDERS: usize = 20;

/// Between two mails of one client, in milliseconds: twenty mails a second in all.
const PAUSE_MS: &str = "1000";

/// A client waits so many seconds for an answer; it gives a mail up after twelve times as long, a
/// minute.
const ANSWER_SECONDS: &str = "5";

/// So a client that has given up has ended.
const FINISH_MAX: Duration = Duration::from_secs(90);

/// Mail flows again by then: a failover, and the clients' patience with a connection of before.
pub(super) const FLOW_MAX: Duration = Duration::from_secs(20);

/// A queue that was left by a power cut is delivered by then.
const DELIVERED_MAX: Duration = Duration::from_secs(60);

/// Between two tries to have what is left in the queues delivered.
const FLUSH_EVERY: Duration = Duration::from_secs(1);

/// Between two looks at what they have told.
const LOOK: Duration = Duration::from_millis(50);

/// The clients.
pub(super) struct Senders<'a> {
    lab: &'a Lab,
    program: Program<'a, Sent>,
}

impl<'a> Senders<'a> {
    /// Starts them all.
    pub(super) fn start(lab: &'a Lab) -> Result<Self, ClusterError> {
        let count = SENDERS.to_string();
        let args = [VIP_NAME, &count, PAUSE_MS, ANSWER_SECONDS];
        let program = Program::start(lab, "senders", SENDERS_PY, &args)?;
        Ok(Self { lab, program })
    }

    /// Waits until as many mails were accepted as there are clients, and tells how long that took.
    pub(super) fn flow(&self) -> Result<Duration, ClusterError> {
        let accepted = || {
            let sent = self.program.events()?;
            Ok::<_, ClusterError>(sent.iter().filter(|sent| sent.server.is_some()).count())
        };
        let (begun, before) = (Instant::now(), accepted()?);
        wait_until("mail is accepted", FLOW_MAX, || {
            std::thread::sleep(LOOK);
            match accepted().map(|now| now - before) {
                Ok(more) if more >= SENDERS => Ok(()),
                Ok(more) => Err(format!("{more} mails")),
                Err(error) => Err(error.to_string()),
            }
        })?;
        Ok(begun.elapsed())
    }

    /// Lets each end with the mail it is at, and looks for all of them in the mailboxes; postfix
    /// was `killed` on these hosts.
    pub(super) fn finish(self, killed: &[&str]) -> Result<Mails, ClusterError> {
        let sent = self.program.finish(FINISH_MAX)?;
        let by = Instant::now() + DELIVERED_MAX;
        loop {
            let mails = judge(&sent, &collect(self.lab)?, killed);
            if mails.lost.is_empty() || Instant::now() > by {
                return Ok(mails);
            }
            // What a killed postfix was delivering is locked until its last child has ended, and
            // postfix looks at its queue every five minutes only.
            for host in killed {
                self.lab.host(host)?.said(["/usr/sbin/postqueue", "-f"])?;
            }
            std::thread::sleep(FLUSH_EVERY);
        }
    }
}

/// Reads all mailboxes of the senders through the VIP.
fn collect(lab: &Lab) -> Result<Vec<Found>, ClusterError> {
    let users: Vec<String> = (1..=SENDERS).map(|n| format!("u{n}")).collect();
    let mut argv = vec![python(), "-c", COLLECT_PY, VIP_NAME];
    argv.extend(users.iter().map(String::as_str));
    let said = lab.host("client")?.said(argv)?;
    let found: Result<_, serde_json::Error> = said.lines().map(serde_json::from_str).collect();
    let cannot = LabError::io("understand collect.py");
    Ok(found.map_err(|error| cannot(error.into()))?)
}
