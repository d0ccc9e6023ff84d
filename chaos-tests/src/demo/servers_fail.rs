//! Mail servers fail and come back, while clients send mail.

use std::time::Instant;

use super::checklist::Checklist;
use super::mail_servers::{DOVECOT, IMAP, Loss, MailServers, POP3, POSTFIX, SMTP, Service};
use super::senders::{SENDERS, Senders};
use crate::cluster::{ClusterError, SETTLE_MAX, Status, wait_until};

/// Each case's label, server, failure, and the services that it takes down.
const FAILURES: [(&str, &str, Loss, &[Service]); 3] = [
    ("serv1: power cut", "serv1", Loss::Power, &[SMTP, POP3]),
    (
        "serv2: postfix killed",
        "serv2",
        Loss::Daemon(POSTFIX),
        &[SMTP],
    ),
    (
        "serv3: dovecot killed",
        "serv3",
        Loss::Daemon(DOVECOT),
        &[IMAP, POP3],
    ),
];

/// The hosts whose postfix these failures kill.
pub(super) const KILLED: [&str; 2] = ["serv1.my.org", "serv2.my.org"];

/// The number of connections per service that must reach the surviving server.
const CONNECTIONS: usize = 6;

pub(super) fn run(
    checklist: &mut Checklist<'_>,
    servers: &MailServers<'_>,
    senders: &Senders<'_>,
) -> Result<(), ClusterError> {
    for (case, name, loss, services) in FAILURES {
        checklist.begin("a mail server fails", case);
        let begun = Instant::now();
        servers.inject(name, loss)?;
        in_rotation(checklist, name, services, false)?;
        checklist.time("gets no new connections after", begun.elapsed());

        checklist.progress("new connections, and mail");
        let greeters = services
            .iter()
            .flat_map(|service| (0..CONNECTIONS).map(|_| servers.greeting_server(*service)));
        let others = greeters.filter(|by| by.as_ref().is_ok_and(|by| by != name));
        let (others, all) = (others.count(), CONNECTIONS * services.len());
        checklist.all_of("new connections served by others", others, all);
        mail_flows(checklist, senders)?;

        checklist.progress("it comes back");
        servers.heal(name, loss, services)?;
        let begun = Instant::now();
        in_rotation(checklist, name, services, true)?;
        checklist.time("gets them again after its return", begun.elapsed());
        let met = services.iter().filter(|service| {
            let met = wait_until(service.name, SETTLE_MAX, || {
                match servers.greeting_server(**service) {
                    Ok(by) if by == name => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            });
            met.is_ok()
        });
        checklist.all_of("its services that serve again", met.count(), services.len());
        checklist.done("out, and back again");
    }
    Ok(())
}

/// Checks that mail is still being accepted.
pub(super) fn mail_flows(
    checklist: &mut Checklist<'_>,
    senders: &Senders<'_>,
) -> Result<(), ClusterError> {
    let took = senders.flow()?;
    checklist.time(&format!("{SENDERS} more mails accepted within"), took);
    Ok(())
}

/// Waits until the health of all `services` on the server equals `wanted`.
fn in_rotation(
    checklist: &Checklist<'_>,
    name: &str,
    services: &[Service],
    wanted: bool,
) -> Result<(), ClusterError> {
    let atms = checklist.cluster.atms();
    let what = format!("{name} in rotation: {wanted}");
    let so = |status: &Status| {
        let server = status.server(name);
        services.iter().all(|service| {
            let offer = server.and_then(|server| server.service(service.name));
            offer.is_some_and(|offer| offer.healthy == wanted)
        })
    };
    checklist.cluster.wait_for(&what, &atms, SETTLE_MAX, so)?;
    Ok(())
}
