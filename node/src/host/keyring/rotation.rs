//! The keyring's part in replacing the CA (ADR-0048).

use std::sync::atomic::Ordering;

use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use trust::{Authority, Stage};

use super::Keyring;
use crate::host::helper;

impl Keyring {
    /// Returns the stage of the certificates in use, once it is certain to outlast a restart.
    pub(crate) fn saved_stage(&self) -> Stage {
        Stage(self.0.saved_stage.load(Ordering::Relaxed))
    }

    /// Records that an ATM claims to be at `stage`. A host without the CA then asks for a renewal.
    pub(crate) fn learn_stage(&self, stage: Stage) {
        if self.now().is_some_and(|keys| keys.stage() < stage) {
            self.0.behind.notify_one();
        }
    }

    /// Completes when [`learn_stage`](Self::learn_stage) has found this host behind an ATM.
    pub(crate) async fn behind(&self) {
        self.0.behind.notified().await;
    }

    /// Returns a token that is cancelled when this host stops trusting one of its current CAs. Call
    /// this before [`now`](Self::now), so that the token covers the certificates in use.
    pub(crate) fn distrust(&self) -> CancellationToken {
        self.0.distrust.lock().clone()
    }

    /// Reads the CA from the key file, which may be a step ahead of the certificates in use.
    pub(crate) async fn read_authority(&self) -> Result<Authority, String> {
        let path = self.0.path.clone();
        let read = move || {
            let read = Authority::read_opened(helper::open_file(&path), &path);
            read.map_err(|error| error.in_file(&path))
        };
        let read = spawn_blocking(read).await;
        read.map_err(|error| error.to_string())?
    }

    /// Writes a sealed CA to the key file, if it is the next step of the one in that file.
    /// [`keep`](Self::keep) then loads it.
    pub(crate) async fn follow(&self, sealed: &[u8]) -> Result<(), String> {
        let (keyring, sealed) = (self.clone(), sealed.to_vec());
        // The task keeps the lock until the write has ended, even if the caller gives up.
        let task = tokio::spawn(async move {
            let _turn = keyring.0.rotation_turn.lock().await;
            let path = &keyring.0.path;
            let next = keyring.read_authority().await?.follow(&sealed);
            let Some(next) = next.map_err(|error| error.in_file(path))? else {
                return Ok(());
            };
            let written = helper::replace_authority(path, next).await;
            written.map_err(|error| format!("cannot save the new authority: {error}"))
        });
        task.await.map_err(|error| error.to_string())?
    }
}
