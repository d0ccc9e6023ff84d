//! The demo's configuration: the tutorial's, with shorter intervals and a service for numbered
//! lines.

/// The file that the tutorial explains.
const EXAMPLE: &str = include_str!("../../../docs/examples/mail-cluster.conf");

/// Replacements applied to the tutorial's text.
const CHANGES: [(&str, &str); 9] = [
    (
        "EndServices",
        "  Service lines  tcp:7000 connect\nEndServices",
    ),
    ("smtp/1 pop-3/1", "smtp/1 pop-3/1 lines/1"),
    ("smtp/1 imap4/1", "smtp/1 imap4/1 lines/1"),
    ("imap4/1 pop-3/1", "imap4/1 pop-3/1 lines/1"),
    ("CheckServerFrequency 30", "CheckServerFrequency 1"),
    ("CheckServerTimeout 10", "CheckServerTimeout 500ms"),
    ("CheckPortFrequency 30", "CheckPortFrequency 1"),
    ("CheckPortTimeout 10", "CheckPortTimeout 500ms"),
    // postfix and dovecot start dozens of processes, and the ATMs share the processors with them.
    ("HeartBeatDelay 1", "HeartBeatDelay 100ms"),
];

/// Returns the configuration. With `combined`, each ATM is also a server.
pub(super) fn configuration(combined: bool) -> String {
    let mut text = EXAMPLE.to_owned();
    for (there, here) in CHANGES {
        text = text.replace(there, here);
    }
    if combined {
        for n in 1..=3 {
            text = text.replace(&format!("serv{n}.my.org"), &format!("atm{n}.my.org"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::{LINES_PORT, Plan, read_configuration};

    #[test]
    fn every_change_is_made_and_six_computers_can_be_three() {
        for (there, _) in CHANGES {
            assert_eq!(EXAMPLE.matches(there).count(), 1, "{there}");
        }
        let seven = ["atm1", "atm2", "atm3", "serv1", "serv2", "serv3", "client"];
        let four = ["atm1", "atm2", "atm3", "client"];
        for (combined, expected) in [(false, &seven[..]), (true, &four[..])] {
            let config = read_configuration("t", &configuration(combined)).unwrap();
            assert_eq!(config.services.last().unwrap().ports, LINES_PORT.into());
            let plan = Plan::new(&config, true).unwrap();
            let names: Vec<_> = plan.hosts.iter().map(|host| host.name.as_str()).collect();
            assert_eq!(names, expected);
            assert_eq!(plan.hosts[0].server, combined);
        }
    }
}
