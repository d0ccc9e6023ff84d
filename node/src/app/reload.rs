//! Applies clusterserver.conf on SIGHUP, and raises a notice while the file differs from the
//! cluster's current configuration.

use model::ids::ConfigNumber;
use proto::admin::v1;
use proto::admin::v1::admin_service_server::AdminService as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tonic::{Code, Request};
use tracing::{info, warn};

use crate::api::AdminService;
use crate::cluster::Node;

const POLL_INTERVAL: Duration = Duration::from_secs(10);

struct Reload {
    node: Arc<Node>,
    path: PathBuf,
    admin: AdminService,
    /// Receives a message for each SIGHUP.
    requests: mpsc::Receiver<()>,
}

/// Watches the file at `path` until shutdown, and applies it on request.
pub(crate) async fn run(
    node: Arc<Node>,
    path: PathBuf,
    admin: AdminService,
    requests: mpsc::Receiver<()>,
) {
    let reload = Reload {
        node,
        path,
        admin,
        requests,
    };
    reload.run().await;
}

/// The result of comparing the file with the current version, ignoring comments and layout.
enum FileState {
    Unchanged,
    /// The file differs from the current version. Contains the file's text.
    Changed(String),
    /// The file is invalid. Contains the formatted error messages.
    Invalid(String),
    Unreadable(io::Error),
}

impl Reload {
    async fn run(mut self) {
        let mut state_watches = self.node.state_machine.watch();
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // `basis` is the last version that the file matched, and `compared` the last one checked.
        let (mut basis, mut compared) = (None, None);
        loop {
            let in_force = state_watches.borrow_and_update().config;
            if compared != Some(in_force) {
                self.compare(&mut basis);
                compared = Some(in_force);
            }
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                changed = state_watches.changed() => if changed.is_err() { return },
                _ = poll.tick() => compared = None,
                Some(()) = self.requests.recv() => {
                    self.compare(&mut basis);
                    self.reload(basis).await;
                    compared = None;
                }
            }
        }
    }

    /// Compares the file with the current version. Returns `None` if there is no version yet.
    fn read_file(&self) -> Option<(ConfigNumber, FileState)> {
        let (number, in_force) = self.node.read(|state| {
            let current = state.current()?;
            Some((current.number, Arc::clone(&current.config)))
        })?;
        let bytes = match fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(error) => return Some((number, FileState::Unreadable(error))),
        };
        let name = self.path.display().to_string();
        let checked = conf::check_bytes(&name, &bytes);
        let source = String::from_utf8_lossy(&bytes).into_owned();
        let file_state = match checked.config {
            Some(config) if conf::print(&config) == conf::print(&in_force) => FileState::Unchanged,
            Some(_) => FileState::Changed(source),
            None => FileState::Invalid(conf::render(&checked.diagnostics, &name, &source, false)),
        };
        Some((number, file_state))
    }

    /// Raises or clears the notice about the file, and updates `basis` if the file matches.
    fn compare(&self, basis: &mut Option<ConfigNumber>) {
        let (path, name) = (self.path.display(), &self.node.local.name);
        let notice = match self.read_file() {
            None => None,
            Some((number, FileState::Unchanged)) => {
                *basis = Some(number);
                None
            }
            Some((number, FileState::Changed(_))) => Some(format!(
                "{path} on {name} differs from version {number} in force: `atmctl config diff {path}` shows how"
            )),
            Some((number, FileState::Invalid(_))) => Some(format!(
                "{path} on {name} has errors (`atmctl config check` shows them); version {number} stays in force"
            )),
            Some((number, FileState::Unreadable(_))) => Some(format!(
                "{path} on {name} cannot be read; version {number} stays in force"
            )),
        };
        self.node
            .local
            .readiness
            .notice("file", notice.into_iter().collect());
    }

    /// Applies the file, but only if it matched the current version before it was edited.
    /// Otherwise, reloading on all hosts could bring back one host's outdated file.
    async fn reload(&self, basis: Option<ConfigNumber>) {
        let path = self.path.display();
        let (number, source) = match self.read_file() {
            None => return warn!(%path, "not reloaded: no version is in force yet"),
            Some((_, FileState::Unchanged)) => {
                return info!(%path, "nothing to reload: the file matches the version in force");
            }
            Some((_, FileState::Invalid(errors))) => {
                return warn!(%path, "not reloaded: the file has errors\n{errors}");
            }
            Some((_, FileState::Unreadable(error))) => {
                return warn!(%path, %error, "not reloaded: the file cannot be read");
            }
            Some((number, FileState::Changed(source))) => (number, source),
        };
        let stale = || {
            warn!(
                %path, in_force = number.0,
                "not reloaded: the file is not based on the version in force; `atmctl config diff {path}` shows what it \
                 would change, and `atmctl config apply {path}` takes it in"
            );
        };
        if basis != Some(number) {
            return stale();
        }
        let request = v1::ApplyConfigRequest {
            source,
            expected_version: number.0,
            comment: format!("reload on {}", self.node.local.name),
            ..Default::default()
        };
        match self.admin.apply_config(Request::new(request)).await {
            Ok(applied) => {
                let applied = applied.into_inner();
                info!(%path, version = applied.version, "reloaded");
            }
            Err(status) if status.code() == Code::Aborted => stale(),
            Err(status) => warn!(%path, "not reloaded: {}", status.message()),
        }
    }
}
