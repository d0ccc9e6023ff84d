//! Remembers how this ATM last became active. An ATM that has served alone goes on in a new epoch
//! without a gap, and that is no takeover.

use failover::takeover::Timeline;
use model::Instant;
use model::lease::LeaderEpoch;
use proto::admin::v1::failover_timeline::Kind;

use crate::cluster::Node;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LastTakeover {
    /// Its epoch is the latest one in which this ATM has served.
    pub(crate) timeline: Timeline,
    pub(crate) kind: Kind,
    /// The first frames of the earlier epochs since the takeover.
    earlier: FirstFrames,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FirstFrames {
    pub(crate) arp: Option<Instant>,
    pub(crate) routes: Option<Instant>,
    pub(crate) forwarded: Option<Instant>,
}

impl LastTakeover {
    /// `before` is the epoch that the log had until then.
    pub(super) fn new(node: &Node, timeline: Timeline, before: Option<&LeaderEpoch>) -> Self {
        let was_heard = timeline.last_heard > Instant::BOOT;
        let kind = match before.filter(|it| it.node != node.id && was_heard) {
            Some(before) if before.ended => Kind::Switchover,
            Some(_) => Kind::Failover,
            None => Kind::Start,
        };
        let earlier = FirstFrames::default();
        Self {
            timeline,
            kind,
            earlier,
        }
    }

    /// Returns when this ATM first sent each kind of frame after the takeover.
    pub(crate) fn first_frames(&self, node: &Node) -> FirstFrames {
        let (stats, epoch) = (node.engine.stats(), self.timeline.epoch);
        // Until the engine sends a frame in this epoch, its timestamps refer to an earlier epoch.
        let current = |at: Option<Instant>| at.filter(|_| stats.epoch() == Some(epoch));
        let routes = node.routes_sent.borrow().filter(|it| it.0 == epoch);
        let FirstFrames { arp, forwarded, .. } = self.earlier;
        FirstFrames {
            arp: arp.or(current(stats.first_gratuitous_arp_of_epoch_at())),
            routes: self.earlier.routes.or(routes.map(|it| it.1)),
            forwarded: forwarded.or(current(stats.first_transmit_of_epoch_at())),
        }
    }

    /// Keeps the first frames, because the engine forgets them when the next epoch begins.
    pub(super) fn keep_first_frames(&mut self, node: &Node) {
        self.earlier = self.first_frames(node);
    }
}
