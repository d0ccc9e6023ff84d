//! Our side: the very core that forwards, offline.

use std::collections::BTreeMap;
use std::net::IpAddr;

use dataplane::IfaceId;
use dataplane_replay::{Captured, Offline, Setup};

use crate::cases::Case;
use crate::traffic::{FIRST_FRAME, FRAME_INTERVAL};
use crate::world::{ROUTER4, ROUTER6, configuration};

/// What leaves us on account of each step of the cases, in their order.
pub(crate) fn answers(cases: &[Case]) -> Result<Vec<Vec<Vec<u8>>>, String> {
    let setup = Setup {
        source: configuration(),
        hosts: BTreeMap::new(),
        own: vec![IpAddr::from(ROUTER4).into(), IpAddr::from(ROUTER6).into()],
        neighbours: BTreeMap::new(),
        ..Setup::default()
    };
    let mut atm = Offline::new(setup).map_err(|error| format!("our side: {error}"))?;
    let (mut steps, mut frames) = (Vec::new(), 0);
    for step in cases.iter().flat_map(|case| &case.steps) {
        let mut sent = Vec::new();
        for frame in &step.frames {
            let mut bytes = frame.clone();
            frames += 1;
            let captured = Captured {
                index: frames,
                time: FIRST_FRAME + frames * FRAME_INTERVAL,
                length: u32::try_from(bytes.len()).map_err(|error| error.to_string())?,
            };
            let mut keep = |_, frame: &[u8]| {
                sent.push(frame.to_vec());
                Ok(())
            };
            atm.frame(IfaceId::FIRST, captured, &mut bytes, &mut keep)
                .map_err(|error| format!("our side: {error}"))?;
        }
        steps.push(without_neighbourhood(sent));
    }
    Ok(steps)
}

/// Without ARP, neighbour discovery and multicast listeners: what hosts of a link say to each other is not compared.
pub(crate) fn without_neighbourhood(mut frames: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    frames.retain(|frame| !is_neighbourhood(frame));
    frames
}

fn is_neighbourhood(frame: &[u8]) -> bool {
    match frame.get(12..14) {
        Some([0x08, 0x06]) => true,
        Some([0x86, 0xdd]) => {
            let icmp = match (frame.get(20), frame.get(54)) {
                // A listener's report comes behind hop-by-hop options (RFC 3810 §5).
                (Some(0), Some(58)) => frame.get(62),
                (Some(58), _) => frame.get(54),
                _ => None,
            };
            // RFC 2710, RFC 4861, RFC 3810.
            matches!(icmp, Some(130..=137 | 143))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cases::cases;
    use crate::packet::deliveries;
    use crate::world::{Method, WAYS};

    #[test]
    fn our_side_forwards_every_first_packet() {
        let cases = cases(&WAYS);
        let answers = answers(&cases).unwrap();
        let steps: usize = cases.iter().map(|case| case.steps.len()).sum();
        assert_eq!(answers.len(), steps);
        let firsts = cases.iter().scan(0, |at, case| {
            let first = *at;
            *at += case.steps.len();
            Some((case, first))
        });
        for (case, first) in firsts.filter(|(case, _)| case.name == "connection") {
            let [delivery] = deliveries(&answers[first]).unwrap().try_into().unwrap();
            let tunnel = delivery.outer.is_some();
            assert_eq!(
                tunnel,
                case.way.method == Method::Tunnel,
                "{}",
                case.way.name
            );
        }
    }
}
