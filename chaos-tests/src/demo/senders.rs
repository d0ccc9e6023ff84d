//! Clients that send mail continuously, and the final count of their mails.

use std::time::{Duration, Instant};

use super::clients::VIP_NAME;
use super::mails::{Found, Mails, Sent, judge};
use super::program::{Program, python};
use crate::cluster::{ClusterError, SETTLE_MAX, wait_until};
use crate::lab::{Lab, LabError};

const SENDERS_PY: &str = include_str!("../../mail/senders.py");
const COLLECT_PY: &str = include_str!("../../mail/collect.py");

/// Number of clients. Their mailboxes are u1, u2 and so on.
pub(super) const SENDERS: usize = 20;

/// Pause between one client's mails, which gives twenty mails a second in total.
const PAUSE_MS: &str = "1000";

/// Response timeout. A client gives up on a mail after twelve times as long.
const ANSWER_SECONDS: &str = "5";

/// Time limit for the clients to exit. It exceeds the time to give up on a mail.
const FINISH_MAX: Duration = Duration::from_secs(90);

/// Minimum number of mails for a meaningful result: ten per client.
pub(super) const MAILS_MIN: usize = 200;

/// Time limit for delivering the queue that a power cut left behind.
const DELIVERED_MAX: Duration = Duration::from_secs(60);

const FLUSH_EVERY: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Senders<'a> {
    lab: &'a Lab,
    program: Program<'a, Sent>,
}

impl<'a> Senders<'a> {
    pub(super) fn start(lab: &'a Lab) -> Result<Self, ClusterError> {
        let count = SENDERS.to_string();
        let args = [VIP_NAME, &count, PAUSE_MS, ANSWER_SECONDS];
        let program = Program::start(lab, "senders", SENDERS_PY, &args)?;
        Ok(Self { lab, program })
    }

    /// Waits until [`SENDERS`] more mails are accepted, and returns how long that took.
    pub(super) fn flow(&self) -> Result<Duration, ClusterError> {
        let begun = Instant::now();
        self.wait_until_accepted(self.accepted()? + SENDERS)?;
        Ok(begun.elapsed())
    }

    fn accepted(&self) -> Result<usize, ClusterError> {
        let sent = self.program.events()?;
        Ok(sent.iter().filter(|sent| sent.server.is_some()).count())
    }

    fn wait_until_accepted(&self, wanted: usize) -> Result<(), ClusterError> {
        wait_until("mail is accepted", SETTLE_MAX, || {
            std::thread::sleep(POLL_INTERVAL);
            match self.accepted() {
                Ok(count) if count >= wanted => Ok(()),
                Ok(count) => Err(format!("{count} of {wanted} mails")),
                Err(error) => Err(error.to_string()),
            }
        })
    }

    /// Stops the clients after at least [`MAILS_MIN`] mails, and checks that the mails are in the
    /// mailboxes. `killed` names the hosts whose postfix was killed.
    pub(super) fn finish(self, killed: &[&str]) -> Result<Mails, ClusterError> {
        self.wait_until_accepted(MAILS_MIN)?;
        let sent = self.program.finish(FINISH_MAX)?;
        let by = Instant::now() + DELIVERED_MAX;
        loop {
            let mails = judge(&sent, &collect(self.lab)?, killed);
            if mails.lost.is_empty() || Instant::now() > by {
                return Ok(mails);
            }
            // A killed postfix leaves mails locked until its last child exits, and rescans its
            // queue only every five minutes.
            for host in killed {
                self.lab
                    .host(host)?
                    .capture_stdout(["/usr/sbin/postqueue", "-f"])?;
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
    let output = lab.host("client")?.capture_stdout(argv)?;
    let found: Result<_, serde_json::Error> = output.lines().map(serde_json::from_str).collect();
    let cannot = LabError::io("understand collect.py");
    Ok(found.map_err(|error| cannot(error.into()))?)
}
