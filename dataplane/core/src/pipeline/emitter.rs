//! The last stage of the pipeline: applies NAT, finishes checksums, encapsulates and sends.

use dataplane_wire::icmp::Quote;
use dataplane_wire::ip::Ip;

use super::FlowLabels;
use crate::frame::Packet;
use crate::gate::TxPermit;
use crate::nat::translate::{self, Translation};
use crate::rewrite::{self, PlanError, SendPlan};
use crate::routing::Path;
use crate::verdict::Outcome;
use crate::{Counters, DropReason, Offload, Sink};

/// The size of the IP and TCP headers, which the MSS excludes (RFC 9293 §3.7.1).
const V4_HEADERS: u16 = 40;
const V6_HEADERS: u16 = 60;

/// Whether a packet has a transport header for NAT to rewrite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Piece {
    /// A whole packet or a first fragment.
    WithHeader,
    /// A fragment other than the first.
    Later,
}

/// Sends packets along a [`Path`].
#[derive(Debug, Default)]
pub(crate) struct Emitter {
    /// The IP identification used for the most recent tunnel packet. An IPv6 fragment header uses
    /// all 32 bits. An IPv4 header uses the low 16 (RFC 791 §3.1), which is sufficient (RFC 6864
    /// §4.1).
    identification: u32,
}

impl Emitter {
    /// Translates a packet if its path requires that, and sends it according to `plan`.
    // Inlined to avoid store-forwarding stalls; see `pipeline`.
    #[inline(always)]
    pub(super) fn send<S: Sink>(
        &mut self,
        packet: &mut Ip<&mut [u8]>,
        plan: SendPlan,
        offload: Offload,
        path: &Path,
        piece: Piece,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<(), DropReason> {
        if let Some(translation) = path.translation {
            if !translate::decrement_ttl(packet) {
                return Err(DropReason::TtlExpired);
            }
            if piece == Piece::WithHeader {
                let headers = match packet {
                    Ip::V4(_) => V4_HEADERS,
                    Ip::V6(_) => V6_HEADERS,
                };
                let mss = path.egress.mtu.saturating_sub(headers);
                translate::clamp_mss(packet, mss, offload.checksum);
            }
            let ports = piece == Piece::WithHeader;
            translate::translate(packet, translation, ports, offload.checksum);
        }
        if let SendPlan::Segments(size) = plan {
            if rewrite::send_tso(packet, size, offload.checksum, &path.egress, permit) {
                return Ok(());
            }
        } else {
            rewrite::finish(packet, offload)?;
        }
        rewrite::send(packet, plan, &path.egress, &mut self.identification, permit);
        Ok(())
    }

    /// Forwards an ICMP error, never generating another error in response (RFC 1812 §4.3.2.7).
    /// `translation` holds the rewrites for the outer header and for the quoted packet.
    pub(super) fn send_error<S: Sink>(
        &mut self,
        quote: &Quote,
        packet: &mut Packet<'_>,
        egress: rewrite::Egress,
        translation: Option<(Translation, Translation)>,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let offload = packet.frame.offload;
        let plan = rewrite::plan(packet, offload, &egress).map_err(PlanError::reason)?;
        rewrite::finish(packet, offload)?;
        if let Some((outer, inner)) = translation {
            if !translate::decrement_ttl(packet) {
                return Err(DropReason::TtlExpired);
            }
            translate::translate_error(packet, quote, outer, inner);
        }
        rewrite::send(packet, plan, &egress, &mut self.identification, permit);
        Ok(egress.verdict())
    }

    /// Sends a packet that was held. Its `SendPlan` is recomputed, because an older sync record may
    /// have been committed first and assigned a different server.
    pub(super) fn send_held<S: Sink>(
        &mut self,
        bytes: &mut [u8],
        offload: Offload,
        path: &Path,
        permit: &mut TxPermit<'_, S>,
    ) -> Result<(), DropReason> {
        let mut packet = Ip::parse_mut(bytes).map_err(DropReason::Malformed)?;
        let plan = rewrite::plan(&packet, offload, &path.egress).map_err(PlanError::reason)?;
        self.send(&mut packet, plan, offload, path, Piece::WithHeader, permit)
    }

    /// Sends a fragment other than the first.
    pub(super) fn send_later_fragment<S: Sink>(
        &mut self,
        packet: &mut Ip<&mut [u8]>,
        path: &Path,
        permit: &mut TxPermit<'_, S>,
    ) -> Outcome {
        let offload = Offload::default();
        // Send no ICMP error if this fragment is too big: the first fragment already triggered one.
        let plan = rewrite::plan(packet, offload, &path.egress).map_err(PlanError::reason)?;
        self.send(packet, plan, offload, path, Piece::Later, permit)?;
        Ok(path.egress.verdict())
    }

    pub(crate) fn send_fragments<S: Sink>(
        &mut self,
        counters: &mut Counters,
        parts: Vec<Box<[u8]>>,
        labels: FlowLabels,
        path: Result<Path, DropReason>,
        permit: &mut TxPermit<'_, S>,
    ) {
        for mut part in parts {
            let sent = Ip::parse_mut(&mut part)
                .map_err(DropReason::Malformed)
                .and_then(|mut packet| {
                    let path = path.as_ref().map_err(|reason| *reason)?;
                    self.send_later_fragment(&mut packet, path, permit)
                });
            match sent {
                Ok(_left) => counters.count_held_released(labels),
                Err(reason) => counters.count_held_dropped(reason, labels),
            }
        }
    }
}
