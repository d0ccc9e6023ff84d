//! Renders the evidence that clients are served.

use proto::admin::v1;
use proto::admin::v1::evidence::State;

use super::format_age;
use crate::output::or_dash;
use crate::table::{Cell, Column, Table, Tone};

/// Returns a row for each service and each probed port of a floating address, problems first.
pub(super) fn table(status: &v1::GetStatusResponse) -> Table<4> {
    let mut rows = Vec::new();
    for host in &status.virtual_hosts {
        for service in &host.services {
            let protocol = service.protocol.as_str();
            rows.extend(
                service
                    .evidence
                    .iter()
                    .map(|it| (&service.vip, protocol, it)),
            );
        }
        for floating in &host.floating {
            rows.extend(
                floating
                    .evidence
                    .iter()
                    .map(|it| (&floating.address, "tcp", it)),
            );
        }
    }
    rows.sort_by_key(|(.., it)| matches!(it.state(), State::Handshake | State::Probe));
    let mut table = Table::new([
        Column::Left("ADDRESS"),
        Column::Left("PORT"),
        Column::Left("EVIDENCE"),
        Column::Right("AGE"),
    ]);
    for (address, protocol, evidence) in rows {
        let port = match evidence.port {
            0 => "-".to_owned(),
            port => format!("{protocol}:{port}"),
        };
        let age = match evidence.atm.as_str() {
            "" => "-".to_owned(),
            _ => format_age(evidence.age_ms),
        };
        table.push([address.into(), port.into(), describe(evidence), age.into()]);
    }
    table
}

/// Lists the probed ports of a floating address, each with a word for its state.
pub(super) fn ports(floating: &v1::FloatingAddressStatus) -> Cell {
    let (mut texts, mut tones) = (Vec::new(), Vec::new());
    for evidence in floating.evidence.iter().filter(|it| it.port != 0) {
        let tone = describe(evidence).tone();
        let closed = floating.closed_ports.iter();
        let closed = closed.filter(|it| it.port == evidence.port);
        let closed = Vec::from_iter(closed.map(|it| it.atm.as_str())).join(" and ");
        let (word, tone) = match tone {
            Tone::Bad => ("down".to_owned(), tone),
            _ if !closed.is_empty() => (format!("closed on {closed}"), Tone::Warning),
            Tone::Good => ("up".to_owned(), tone),
            Tone::Plain | Tone::Warning => ("unverified".to_owned(), tone),
        };
        texts.push(format!("tcp:{} {word}", evidence.port));
        tones.push(tone);
    }
    let worst = tones.into_iter().max().unwrap_or(Tone::Plain);
    Cell::new(or_dash(&texts.join(", ")), worst)
}

fn describe(evidence: &v1::Evidence) -> Cell {
    let atm = &evidence.atm;
    match evidence.state() {
        State::Handshake => Cell::new(format!("a client's handshake through {atm}"), Tone::Good),
        State::Probe if evidence.port == 0 => {
            Cell::new(format!("a ping or ARP request from {atm}"), Tone::Good)
        }
        State::Probe => Cell::new(format!("a probe from {atm}"), Tone::Good),
        State::Accepted => Cell::new("none, which verify= accepts", Tone::Plain),
        State::Unspecified | State::Pending => Cell::new("none yet", Tone::Warning),
        State::NoProbe => Cell::new("none: no probe is possible", Tone::Warning),
        State::ProbeFails => Cell::new(format!("the probes from {atm} fail"), Tone::Warning),
        State::Down => Cell::new(format!("the probes from {atm} no longer pass"), Tone::Bad),
        State::Stalled => Cell::new(
            format!("connections to {} stall", evidence.server),
            Tone::Warning,
        ),
        State::ClientsFail => Cell::new("clients do not get through", Tone::Bad),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_port_of_a_floating_address_has_a_state() {
        let states = [State::Probe, State::Handshake, State::Down, State::Pending];
        let evidence = (1..).zip(states).map(|(port, state)| v1::Evidence {
            port,
            state: state.into(),
            ..Default::default()
        });
        let closed = v1::ClosedPort {
            refused: false,
            atm: "atm2".to_owned(),
            port: 2,
            failure: String::new(),
        };
        let cell = ports(&v1::FloatingAddressStatus {
            evidence: evidence.collect(),
            closed_ports: vec![closed],
            ..Default::default()
        });
        let expected = "tcp:1 up, tcp:2 closed on atm2, tcp:3 down, tcp:4 unverified";
        assert_eq!(
            (cell.paint(false).to_string(), cell.tone()),
            (expected.to_owned(), Tone::Bad)
        );
    }
}
