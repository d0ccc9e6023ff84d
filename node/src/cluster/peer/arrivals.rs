//! Receives snapshots from the leader, one at a time and with limits on size and duration.

use std::mem;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use parking_lot::Mutex;
use prost::bytes::{Bytes, BytesMut};
use proto::peer::v1;
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::cluster::raft::SNAPSHOT_TIMEOUT;

/// The size limit of a snapshot, enough for four million connections and their configurations.
const BYTES_MAX: u64 = 256 * 1024 * 1024;

/// A lock that is held while a snapshot is decoded and installed.
pub(super) type Turn = OwnedMutexGuard<()>;

/// Coordinates the incoming snapshot transfers of one ATM.
#[derive(Default)]
pub(super) struct SnapshotReceiver {
    /// Cancels the most recent transfer.
    newest: Mutex<CancellationToken>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl SnapshotReceiver {
    /// Receives a snapshot, then waits until the previous snapshot has been installed.
    ///
    /// Cancels any transfer in progress, because its sender has either restarted it or is no longer
    /// the leader.
    pub(super) async fn receive(
        &self,
        first: v1::SnapshotRequest,
        rest: impl Stream<Item = Result<v1::SnapshotRequest, Status>> + Unpin,
    ) -> Result<(Bytes, Turn), Status> {
        let total = first.total;
        if total > BYTES_MAX {
            return Err(Status::resource_exhausted(format!(
                "snapshot of {total} bytes exceeds the limit of {BYTES_MAX}"
            )));
        }
        let newer = CancellationToken::new();
        let last = {
            let mut newest = self.newest.lock();
            mem::replace(&mut *newest, newer.clone())
        };
        last.cancel();
        let arrives = async {
            let bytes = join(first, rest).await?;
            Ok((bytes, Arc::clone(&self.turn).lock_owned().await))
        };
        tokio::select! {
            () = newer.cancelled() => Err(Status::aborted("a newer snapshot is on its way")),
            arrived = tokio::time::timeout(SNAPSHOT_TIMEOUT, arrives) => {
                let late = || Status::deadline_exceeded("the snapshot took too long");
                arrived.unwrap_or_else(|_| Err(late()))
            }
        }
    }
}

async fn join(
    first: v1::SnapshotRequest,
    mut rest: impl Stream<Item = Result<v1::SnapshotRequest, Status>> + Unpin,
) -> Result<Bytes, Status> {
    let total = first.total;
    let mut bytes = BytesMut::new();
    let mut part = Some(first);
    while let Some(v1::SnapshotRequest { offset, data, .. }) = part {
        if offset != bytes.len() as u64 || bytes.len() as u64 + data.len() as u64 > total {
            return Err(Status::invalid_argument(format!(
                "invalid chunk at offset {offset}, expected offset {}",
                bytes.len()
            )));
        }
        bytes.extend_from_slice(&data);
        part = rest.next().await.transpose()?;
    }
    if bytes.len() as u64 != total {
        return Err(Status::data_loss(format!(
            "snapshot of {total} bytes ended after {}",
            bytes.len()
        )));
    }
    Ok(bytes.freeze())
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use tonic::Code;

    use super::*;

    fn part(offset: u64, data: &'static [u8]) -> v1::SnapshotRequest {
        v1::SnapshotRequest {
            offset,
            data: Bytes::from_static(data),
            total: 6,
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn parts_are_joined_and_a_gap_is_refused() {
        let arrivals = SnapshotReceiver::default();
        for (what, second, expected) in [
            ("whole", part(3, b"def"), Ok(&b"abcdef"[..])),
            ("with a gap", part(4, b"ef"), Err(Code::InvalidArgument)),
            ("too long", part(3, b"defg"), Err(Code::InvalidArgument)),
            ("cut short", part(3, b"de"), Err(Code::DataLoss)),
        ] {
            let rest = stream::iter([Ok(second)]);
            let arrived = arrivals.receive(part(0, b"abc"), rest).await;
            let arrived = arrived.map(|(bytes, _turn)| bytes);
            let arrived = arrived.as_ref().map(|bytes| &bytes[..]);
            assert_eq!(arrived.map_err(Status::code), expected, "{what}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_sender_that_stops_is_given_up_and_a_newer_one_ends_it_at_once() {
        let arrivals = SnapshotReceiver::default();
        let stuck = || arrivals.receive(part(0, b"abc"), stream::pending());
        let code = |arrived: Result<(Bytes, Turn), Status>| arrived.map(drop).unwrap_err().code();
        assert_eq!(code(stuck().await), Code::DeadlineExceeded);
        let newer = arrivals.receive(part(0, b"abcdef"), stream::empty());
        let (older, newer) = tokio::join!(stuck(), newer);
        assert_eq!(code(older), Code::Aborted);
        assert_eq!(&newer.unwrap().0[..], b"abcdef");
    }
}
