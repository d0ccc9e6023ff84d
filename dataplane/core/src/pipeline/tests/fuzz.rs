//! Fuzzes the forwarder with sequences of valid and mutated IPv4 and IPv6 frames. It must not
//! panic, amplify traffic beyond its bounds, or break a valid checksum.

use super::ipv6::{CLIENT6, DIRECT6, DNS, FOUR_IN_SIX, SIX_IN_FOUR, SIX_IN_SIX, VIP6};
use super::local_delivery::{as_frame, table_here};
use super::*;
use crate::testing::{FIN, Packet6, RST, neighbour};
use crate::{Checksum, Gso};

/// The GSO segment size for an MTU of 1,500 and TCP timestamps.
const SEGMENT: u16 = 1448;
/// The length of a sequence, enough for a datagram, its fragments and a commit.
const STEPS_MAX: usize = 24;

/// A valid frame with its offload metadata.
#[derive(Clone)]
struct Input {
    bytes: Vec<u8>,
    offload: Offload,
}

fn input(bytes: Vec<u8>) -> Input {
    Input {
        bytes,
        offload: Offload::default(),
    }
}

fn gso(bytes: Vec<u8>, offload: Offload, gso: Gso) -> Input {
    let offload = Offload { gso, ..offload };
    Input { bytes, offload }
}

/// Returns the valid frames from which sequences are built.
fn inputs() -> Vec<Input> {
    let mut all = Vec::new();
    for port in 1..3 {
        for service in [QUORUM, ASYNC, UNREPLICATED, DIRECT, FOUR_IN_SIX] {
            for flags in [SYN, ACK, FIN | ACK, RST] {
                all.push(input(tcp(port, service, flags, b"odd").frame(ROUTER, ATM)));
            }
            let loose = |p: &mut Packet| p.fragment = 0;
            for big in [2000, 20_001] {
                let data = vec![7; big];
                all.push(input(tcp(port, service, ACK, &data).frame(ROUTER, ATM)));
                let mut cut = tcp(port, service, ACK, &data).with(loose);
                all.push(input(cut.frame(ROUTER, ATM)));
                let offload = cut.set_partial_checksum();
                let segment = Gso::Tcp { segment: SEGMENT };
                all.push(gso(cut.frame(ROUTER, ATM), offload, segment));
            }
        }
        for service in [SIX_IN_SIX, SIX_IN_FOUR, DIRECT6] {
            let six = |flags, data| Packet6::tcp((CLIENT6, port), (VIP6, service), flags, data);
            for flags in [SYN, ACK, FIN | ACK, RST] {
                all.push(input(six(flags, b"odd").frame(ROUTER, ATM)));
            }
            all.push(input(six(ACK, &[7; 1500]).frame(ROUTER, ATM)));
            let mut big = six(ACK, &[7; 9001]);
            let offload = big.set_partial_checksum(16);
            let segment = Gso::Tcp { segment: 1000 };
            all.push(gso(big.frame(ROUTER, ATM), offload, segment));
            // Add a padded destination options header (RFC 8200 §4.6).
            let mut options = six(ACK, b"odd");
            (options.next, options.extensions) = (60, vec![6, 0, 1, 4, 0, 0, 0, 0]);
            all.push(input(options.frame(ROUTER, ATM)));
        }
        all.extend(udp(port));
        all.extend(icmp(port));
    }
    let asker = Ipv4Addr::new(10, 1, 0, 254);
    let to_all = (ROUTER, MacAddr::BROADCAST);
    all.push(input(arp(to_all, 1, (ROUTER, asker), (MacAddr::ZERO, VIP))));
    let asker = "fe80::c".parse().unwrap();
    let (link, group) = (
        (ROUTER, MacAddr([0x33, 0x33, 0xff, 0, 1, 0])),
        "ff02::1:ff00:100".parse().unwrap(),
    );
    let asked = neighbour(link, 135, 0, (asker, group), VIP6, Some(ROUTER));
    all.push(input(asked));
    all
}

/// Returns UDP datagrams: whole, fragmented, in a GSO frame, and without a checksum (IPv4).
fn udp(port: u16) -> Vec<Input> {
    let four = |data: &[u8]| Packet::udp((CLIENT, port), (VIP, DNS), data);
    let six = |data: &[u8]| Packet6::udp((CLIENT6, port), (VIP6, DNS), data);
    let mut all = vec![
        input(four(b"odd").frame(ROUTER, ATM)),
        input(
            four(b"odd")
                .with(|p| p.payload[6..8].fill(0))
                .frame(ROUTER, ATM),
        ),
        input(
            four(b"odd")
                .with(|p| p.options = vec![1; 8])
                .frame(ROUTER, ATM),
        ),
        input(four(&[7; 1600]).frame(ROUTER, ATM)),
        input(six(b"odd").frame(ROUTER, ATM)),
    ];
    for part in fragments::in_three(&four(&[7; 2000]).with(|p| p.id = port)) {
        all.push(input(part.frame(ROUTER, ATM)));
    }
    let whole = six(&[7; 2000]).payload;
    for (at, chunk) in whole.chunks(800).enumerate() {
        let at = u16::try_from(at).unwrap();
        let place = ((at * 100) << 3) | u16::from(at != 2);
        let mut part = Packet6::new(CLIENT6, VIP6, 44, chunk.to_vec());
        part.extensions = [&[17, 0][..], &place.to_be_bytes(), &[0, 0, 0, 9]].concat();
        all.push(input(part.frame(ROUTER, ATM)));
    }
    let mut many = six(&[7; 5001]);
    let offload = many.set_partial_checksum(6);
    let segment = Gso::Udp { segment: 1200 };
    all.push(gso(many.frame(ROUTER, ATM), offload, segment));
    all
}

/// Returns pings, and ICMP errors about packets from the VIP to a client.
fn icmp(port: u16) -> Vec<Input> {
    let quote = Packet::tcp((VIP, ASYNC), (CLIENT, port), ACK, b"said").bytes();
    let quote6 = Packet6::tcp((VIP6, DIRECT6), (CLIENT6, port), ACK, b"said").bytes();
    let (to, to6) = ((CLIENT, VIP), (CLIENT6, VIP6));
    let error = Packet::icmp(to.0, to.1, 3, 4, [0, 0, 5, 0], &quote[..28]);
    let error6 = Packet6::icmp(to6.0, to6.1, 2, 0, [0, 0, 5, 0], &quote6);
    vec![
        input(Packet::icmp(to.0, to.1, 8, 0, [0, 1, 0, 2], b"odd").frame(ROUTER, ATM)),
        input(Packet6::icmp(to6.0, to6.1, 128, 0, [0, 1, 0, 2], b"odd").frame(ROUTER, ATM)),
        input(error.frame(ROUTER, ATM)),
        input(error6.frame(ROUTER, ATM)),
    ]
}

/// Reads choices from the fuzzer's bytes, and yields zeros once they run out.
struct Choices<'a>(&'a [u8]);

impl Choices<'_> {
    fn byte(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or(0)
    }

    fn word(&mut self) -> u16 {
        u16::from_be_bytes([self.byte(), self.byte()])
    }

    fn below(&mut self, end: usize) -> usize {
        usize::from(self.word()) % end.max(1)
    }

    /// Picks an input. Half of the time it mutates, truncates or extends it, and then usually
    /// repairs its checksums.
    fn input(&mut self, all: &[Input]) -> Input {
        let mut input = all[self.below(all.len())].clone();
        let kind = self.byte();
        if kind & 1 == 0 {
            return input;
        }
        for _change in 0..kind >> 1 & 3 {
            // Mostly mutate the headers, where there is most to break.
            let end = if self.byte() & 3 == 0 { usize::MAX } else { 90 };
            let at = self.below(end.min(input.bytes.len()));
            input.bytes[at] = self.byte();
        }
        match kind >> 3 & 7 {
            0 => input.bytes.truncate(self.below(input.bytes.len())),
            1 => input.bytes.extend([self.byte(); 5]),
            2 => input.offload.checksum = Checksum::Complete,
            3 => {
                input.offload.checksum = Checksum::Partial {
                    start: self.word() % 100,
                    offset: self.word() % 30,
                }
            }
            4 => {
                let segment = self.word() % 3000;
                input.offload.gso = [
                    Gso::Tcp { segment },
                    Gso::Udp { segment },
                    Gso::Other(self.byte()),
                ][self.below(3)];
            }
            _ => {}
        }
        if kind >> 6 != 0 && input.offload.checksum == Checksum::Complete {
            checker::reseal(&mut input.bytes);
        }
        input
    }
}

/// Returns how many frames one input may become, through segmentation or fragmentation.
fn frames_max(input: &Input) -> usize {
    /// The smallest segment or fragment payload (`SEGMENT_MIN`; RFC 791 §3.2).
    const PIECE_MIN: usize = 48;
    let bytes = input.bytes.get(14..).unwrap_or_default();
    let Ok(packet) = checker::Packet::read(bytes) else {
        return 1;
    };
    let len = packet.header_len + packet.payload.len();
    let piece = match input.offload.gso {
        Gso::Tcp { segment } => usize::from(segment).max(PIECE_MIN),
        // UDP datagrams may be smaller than TCP segments, but their number per frame has the same
        // limit.
        Gso::Udp { segment } => usize::from(segment).max(len / 1400).max(1),
        // Merged segments become packets of 1280 bytes, with up to 168 of IP and 60 of TCP header.
        Gso::None if packet.protocol.0 == 6 && len > usize::from(MTU) => 1280 - 168 - 60,
        Gso::None | Gso::Merged | Gso::Other(_) => usize::MAX,
    };
    // Subtract up to 40 bytes of tunnel header, 60 each of IP and TCP, and 8 for fragment
    // alignment.
    let least = usize::from(MTU) - 40 - 60 - 60 - 8;
    if !packet.dont_fragment && len > usize::from(MTU) - 40 {
        return len.div_ceil(piece.min(least));
    }
    match piece {
        usize::MAX => 1,
        piece => len.div_ceil(piece),
    }
}

/// The state of a sequence that affects the expected output.
#[derive(Default)]
struct RunState {
    /// The number of output frames that held input may still produce.
    held: usize,
    /// Set if a held frame arrived corrupted.
    held_damaged: bool,
}

fn run(all: &[Input], bytes: &[u8]) -> usize {
    let mut choices = Choices(bytes);
    let mut rig = Rig::active6();
    rig.out.damaged = true;
    // In half of the runs, the ATM is also a server.
    if bytes.first().is_some_and(|first| first & 1 == 1) {
        rig.install(table_here());
    }
    let mut state = RunState::default();
    let mut transmitted = 0;
    for _step in 0..STEPS_MAX.min(bytes.len() / 8) {
        let (max, right) = match choices.byte() {
            0..32 => {
                let open = ConnectionChange::Open(
                    key(u16::from(choices.byte() & 1) + 1, 1),
                    ServerId(u16::from(choices.byte() & 1)).into(),
                );
                rig.commit(&[open]);
                (state.held, !state.held_damaged)
            }
            32..40 => {
                rig.sleep(Duration::from_millis(choices.word().into()));
                everything_sent(&mut rig);
                continue;
            }
            _ => receive(&mut rig, &choices.input(all), &mut state),
        };
        let sent = everything_sent(&mut rig);
        assert!(sent.len() <= max, "{} frames, not {max}", sent.len());
        transmitted += sent.len();
        for frame in &sent {
            // Local delivery allows for an outer header around a full-sized packet.
            let to_local_delivery = frame[..12] == [0; 12];
            let room = if to_local_delivery { 40 } else { 0 };
            assert!(
                frame.len() <= 14 + usize::from(MTU) + room,
                "{} bytes",
                frame.len()
            );
            let judged = if right {
                checker::check(frame)
            } else {
                checker::check_outside(frame)
            };
            assert_eq!(judged, Ok(()), "{frame:02x?}");
        }
    }
    transmitted
}

/// Returns the sent frames, and the locally delivered packets wrapped as frames.
fn everything_sent(rig: &mut Rig) -> Vec<Vec<u8>> {
    let mut sent = rig.sent();
    let delivered = std::mem::take(&mut rig.out.delivered);
    sent.extend(delivered.iter().map(|packet| as_frame(packet)));
    sent
}

/// Passes one input to the forwarder. Returns the maximum number of frames that it may have sent,
/// and whether they must be valid.
fn receive(rig: &mut Rig, input: &Input, state: &mut RunState) -> (usize, bool) {
    let right = checker::is_right(&input.bytes, input.offload);
    let held = state.held;
    let verdict = rig.raw_with(&input.bytes, input.offload);
    let (max, right) = match verdict {
        Verdict::Transmit | Verdict::Deliver => {
            (frames_max(input) + held, right && !state.held_damaged)
        }
        // An echo reply repeats the request's bytes, so it is only as valid as the request.
        Verdict::Replied => (1, right),
        Verdict::FragmentationNeeded | Verdict::TimeExceeded | Verdict::Reset => (1, true),
        Verdict::Held => {
            state.held += frames_max(input);
            state.held_damaged |= !right;
            (0, true)
        }
        // The sender may get a rejection.
        Verdict::Drop(DropReason::NoService | DropReason::NoServer | DropReason::NoConnection) => {
            return (1, true);
        }
        Verdict::Probe | Verdict::Challenge => return (1, true),
        // With no other ATM, nothing can be relayed.
        Verdict::Relayed | Verdict::Host | Verdict::Drop(_) => (0, true),
    };
    assert!(
        max == 0 || !rig.out.frames.is_empty() || !rig.out.delivered.is_empty(),
        "{verdict:?} and silence"
    );
    (max, right)
}

#[test]
fn no_sequence_of_frames_panics_multiplies_or_breaks_a_checksum() {
    let all = inputs();
    fuzzing::bytes!(inputs: 500, len_max: 512, |bytes: &[u8]| {
        run(&all, bytes);
    });
}

/// The fuzz test would find nothing if its unmodified inputs did not reach their servers.
#[test]
fn what_the_sequences_are_made_of_is_sound() {
    let all = inputs();
    let mut rig = Rig::active6();
    let mut state = RunState::default();
    let mut with_output = 0;
    for input in &all {
        assert!(checker::is_right(&input.bytes, input.offload));
        let (max, right) = receive(&mut rig, input, &mut state);
        let sent = rig.sent();
        assert!(right && sent.len() <= max);
        for frame in &sent {
            assert_eq!(checker::check(frame), Ok(()), "{frame:02x?}");
        }
        with_output += usize::from(!sent.is_empty());
    }
    assert!(
        with_output * 4 > all.len() * 3,
        "{with_output} of {}",
        all.len()
    );
}
