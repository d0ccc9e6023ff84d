//! Compares this host's clusterserver.conf with the current version, and applies the file if it has
//! been edited.
//!
//! Invariant: a file is never applied if that would undo a change made through another ATM.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures_util::future::OptionFuture;
use model::ids::ConfigNumber;
use model::state::State;
use model::state::origin::Origin;
use proto::admin::v1;
use proto::admin::v1::admin_service_server::AdminService as _;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Status};
use tracing::{info, warn};

use super::{AdminService, errors, stale_file};
use crate::cluster::Node;
use crate::cluster::monitor::Kind;
use crate::cluster::peer::local_node::LocalNode;
use crate::cluster_file::{ConfigDigest, digest_of, for_log};
use crate::host::{self, Host};
use crate::settings::Settings;
use crate::timing::{FILE_POLL, next_poll};

/// The interval between two reads of the file while it may yet be applied, or the version is
/// unknown.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A reload retries for this long. That covers an election, and lets the other ATMs notice a file
/// that was copied to all of them a moment ago.
const RETRY_FOR: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The name of the file in the data directory that holds the [`Baseline`].
const BASELINE: &str = "file-baseline";

/// Tracks the configuration file of one ATM.
pub(crate) struct Reloader {
    settings: Settings,
    host: Arc<dyn Host>,
    local: Arc<LocalNode>,
    tracked: Mutex<Tracked>,
}

#[derive(Default)]
struct Tracked {
    baseline: Option<Baseline>,
    /// The bytes that were last read, so that an unchanged file is not parsed again.
    file: Option<(Vec<u8>, Result<ValidFile, FileError>)>,
    in_force: Option<(ConfigNumber, ConfigDigest)>,
}

/// The file as it was before any pending edit. It is stored, so that an edit survives a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Baseline {
    /// The last version that the file matched. `None` if the ATM started with this file and has
    /// never seen it applied.
    version: Option<ConfigNumber>,
    file: ValidFile,
}

/// The stored form of a [`Baseline`]. It holds the text, because another release may print the same
/// configuration differently and so compute another digest.
#[derive(Serialize, Deserialize)]
struct StoredBaseline {
    version: Option<ConfigNumber>,
    source: Arc<str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ValidFile {
    source: Arc<str>,
    digest: ConfigDigest,
}

#[derive(Clone, Debug, thiserror::Error)]
enum FileError {
    #[error("the file has errors\n{0}")]
    Invalid(String),
    #[error("the file cannot be read: {0}")]
    Unreadable(String),
}

/// The relation between a valid file and the version in force. Comments and layout are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileState {
    InForce,
    /// The file has not been edited, but a different version is in force.
    Outdated,
    /// The file has been edited, and is not in force.
    Edited,
}

impl Baseline {
    fn compare(&self, file: ConfigDigest, in_force: ConfigDigest) -> FileState {
        if file == in_force {
            FileState::InForce
        } else if file == self.file.digest {
            FileState::Outdated
        } else {
            FileState::Edited
        }
    }

    /// Returns `None` if the baseline is missing or damaged. The file then counts as not edited.
    fn load(directory: &Path) -> Option<Self> {
        let bytes = fs::read(directory.join(BASELINE)).ok()?;
        let StoredBaseline { version, source } = serde_json::from_slice(&bytes).ok()?;
        let file = parse(BASELINE, source.as_bytes()).ok()?;
        Some(Self { version, file })
    }
}

impl StoredBaseline {
    fn save(&self, directory: &Path) -> io::Result<()> {
        fs::write(directory.join(BASELINE), serde_json::to_vec(self)?)
    }
}

impl Reloader {
    pub(crate) fn new(settings: Settings, host: Arc<dyn Host>, local: Arc<LocalNode>) -> Self {
        Self {
            settings,
            host,
            local,
            tracked: Mutex::default(),
        }
    }

    /// Keeps the notice about the file up to date, and reloads for each message on `hangups`. Never
    /// returns.
    ///
    /// If the file was edited before this process started, it is applied only once the other ATMs
    /// have the same file. A rolling restart therefore applies a file that was copied to all hosts,
    /// but rebooting one host does not apply an unfinished edit. The pending file is not applied if
    /// a newer version is committed first.
    pub(crate) async fn run(&self, admin: &AdminService, mut hangups: mpsc::Receiver<()>) {
        let mut at_start = self.read().await.ok().map(|(file, _)| file.digest);
        let mut first_version = None;
        loop {
            let mut settled = None;
            if let Ok(api) = admin.api()
                && let Some((number, compared)) = self.compare(&api.node).await
            {
                let edited = compared.ok().filter(|(file, state)| {
                    *state == FileState::Edited
                        && at_start == Some(file.digest)
                        && *first_version.get_or_insert(number) == number
                });
                at_start = edited.as_ref().map(|(file, _)| file.digest);
                if let Some((file, _)) = edited
                    && !api.node.serves_alone()
                    && is_on_all_atms(&api.node, file.digest).await
                {
                    let outcome = match self.check_edit(&api.node, &file).await {
                        Ok(()) => self.apply(admin, &file, number, "restart").await,
                        Err(refusal) => Err(refusal),
                    };
                    if !outcome.as_ref().is_err_and(is_transient) {
                        self.log(&outcome);
                        at_start = None;
                    }
                }
                settled = at_start.is_none().then(|| (Arc::clone(&api.node), number));
            }
            let pause = settled.as_ref().map_or(POLL_INTERVAL, |_| FILE_POLL);
            let replaced = settled.map(async |(node, number)| {
                let mut states = node.state_machine.watch();
                while node.read(|state| state.config_number()) == number
                    && states.changed().await.is_ok()
                {}
            });
            tokio::select! {
                () = next_poll(&*self.host.clock(), pause) => {}
                Some(()) = OptionFuture::from(replaced) => {}
                // Discard the result: it is already logged, and a signal cannot be replied to.
                Some(()) = hangups.recv() => drop(self.reload(admin).await),
            }
        }
    }

    /// Applies the file. Succeeds only if it then matches the current version, or if the file is
    /// unchanged since startup and this ATM is still waiting to join a cluster.
    pub(super) async fn reload(
        &self,
        admin: &AdminService,
    ) -> Result<v1::ReloadConfigResponse, Status> {
        let deadline = Instant::now() + RETRY_FOR;
        let outcome = loop {
            match self.try_reload(admin).await {
                Err(status) if is_transient(&status) && Instant::now() < deadline => {}
                outcome => break outcome,
            }
            sleep(RETRY_INTERVAL).await;
        };
        self.log(&outcome);
        outcome
    }

    async fn try_reload(&self, admin: &AdminService) -> Result<v1::ReloadConfigResponse, Status> {
        let refused = |error: FileError| Status::failed_precondition(error.to_string());
        self.check_settings().await?;
        let (file, _) = self.read().await.map_err(refused)?;
        let Ok(api) = admin.api() else {
            if file.digest == self.local.digest {
                return Ok(unchanged(ConfigNumber(0)));
            }
            let why = "no version is in force yet; restart atmd instead";
            return Err(errors::try_again(why));
        };
        // This read is linearizable, whereas the local replica may be behind.
        let latest = admin.get_config(Request::new(Default::default())).await?;
        let compared = self.compare(&api.node).await;
        let compared = compared.filter(|(number, _)| number.0 >= latest.get_ref().version);
        let (number, compared) =
            compared.ok_or_else(|| errors::try_again("this ATM has not caught up yet"))?;
        let (file, state) = compared.map_err(refused)?;
        match state {
            FileState::InForce => Ok(unchanged(number)),
            FileState::Edited => {
                let checked = self.check_edit(&api.node, &file).await;
                checked.map_err(|refusal| Status::aborted(refusal.message()))?;
                self.apply(admin, &file, number, "reload").await
            }
            FileState::Outdated => {
                let path = self.settings.cluster_config.display();
                Err(Status::aborted(format!(
                    "the file is not based on the version in force ({number}), and was not edited; \
                     `atmctl config diff {path}` shows how they differ"
                )))
            }
        }
    }

    /// Fails if the edited `file` would undo a change that was made since its baseline.
    async fn check_edit(&self, node: &Node, file: &ValidFile) -> Result<(), Status> {
        let baseline = self.tracked.lock().await.baseline.clone();
        baseline.map_or(Ok(()), |it| {
            refuse_losses(&node.state_machine.state().0, &it, file)
        })
    }

    /// Returns this ATM's file if `request` applies an edit of it. Its base is then known, so this
    /// fails wherever a reload would.
    pub(super) async fn check_own_file(
        &self,
        admin: &AdminService,
        request: &mut v1::ApplyConfigRequest,
    ) -> Result<Option<ValidFile>, Status> {
        let (Ok(api), Ok((file, baseline))) = (admin.api(), self.read().await) else {
            return Ok(None);
        };
        if *file.source != request.source || file.digest == baseline.file.digest {
            return Ok(None);
        }
        let state = api.node.state_machine.state().0;
        let number = state.config_number();
        let is_known = baseline.version.is_some_and(|it| it <= number);
        let names_version = request.expected_version != 0 || request.from_version != 0;
        if is_known && !names_version && !request.force {
            refuse_losses(&state, &baseline, &file)?;
            // The leader would take the last file for the base, and protect edits that this file
            // has had.
            if state.origin(number) == Some(Origin::Edit) {
                (request.expected_version, request.is_file) = (number.0, true);
            }
        }
        Ok(Some(file))
    }

    /// Updates the baseline at once, because the file may be edited again before the next poll.
    pub(super) async fn note_applied(&self, file: &ValidFile, version: u64) {
        let tracked = &mut *self.tracked.lock().await;
        self.set_baseline(tracked, Some(ConfigNumber(version)), file)
            .await;
    }

    /// Fails if atmd.toml has changed, because a reload cannot apply it.
    async fn check_settings(&self) -> Result<(), Status> {
        let Some(path) = self.settings.path.clone() else {
            return Ok(());
        };
        let loaded = host::blocking(&*self.host, move || Settings::load(&path)).await?;
        let mut now = loaded.map_err(|error| Status::failed_precondition(error.to_string()))?;
        // `--name` may have overridden the name, and a member cannot change its name anyway.
        now.name.clone_from(&self.settings.name);
        if now.interfaces.is_empty() && self.settings.has_chosen_interfaces {
            now.interfaces.clone_from(&self.settings.interfaces);
            now.has_chosen_interfaces = true;
        }
        if now == self.settings {
            return Ok(());
        }
        let why = "atmd.toml has changed, and is read only at startup; restart atmd instead";
        Err(Status::failed_precondition(why))
    }

    async fn apply(
        &self,
        admin: &AdminService,
        file: &ValidFile,
        expected: ConfigNumber,
        cause: &str,
    ) -> Result<v1::ReloadConfigResponse, Status> {
        let request = v1::ApplyConfigRequest {
            source: file.source.to_string(),
            expected_version: expected.0,
            is_file: true,
            comment: format!("{cause} on {}", self.local.name),
            ..Default::default()
        };
        let applied = admin.apply_config(Request::new(request)).await?;
        let applied = applied.into_inner();
        self.note_applied(file, applied.version).await;
        Ok(v1::ReloadConfigResponse {
            version: applied.version,
            unchanged: applied.unchanged,
            warnings: applied.warnings,
        })
    }

    fn log(&self, outcome: &Result<v1::ReloadConfigResponse, Status>) {
        let path = self.settings.cluster_config.display();
        match outcome {
            Ok(done) if done.unchanged => info!(%path, "nothing to reload: the file is unchanged"),
            Ok(done) => info!(%path, version = done.version, "reloaded"),
            Err(status) => warn!(%path, "not reloaded: {}", status.message()),
        }
    }

    /// Compares the file with the version in force, and publishes the result to operators and to
    /// the other ATMs. Returns `None` while the local replica may be arbitrarily old.
    async fn compare(
        &self,
        node: &Node,
    ) -> Option<(ConfigNumber, Result<(ValidFile, FileState), FileError>)> {
        let read = self.read().await;
        let current = node.read(|state| state.current().cloned());
        let current = current.filter(|_| node.has_caught_up())?;
        let mut tracked = self.tracked.lock().await;
        tracked.in_force.take_if(|(it, _)| *it != current.number);
        // Read the version as this release reads a file, whose defaults may be other ones.
        let in_force = || {
            let source = node.read(|it| Some(it.versions().get(&current.number)?.source.clone()));
            let file = source.and_then(|it| parse("", it.as_bytes()).ok());
            let digest = file.map_or_else(|| digest_of(&current.file), |it| it.digest);
            (current.number, digest)
        };
        let (number, digest) = *tracked.in_force.get_or_insert_with(in_force);
        let mut unapplied = None;
        let compared = read.map(|(file, baseline)| {
            let state = baseline.compare(file.digest, digest);
            let was_in_force = file.digest == baseline.file.digest && baseline.version.is_some();
            unapplied = (state != FileState::InForce && !was_in_force).then_some(file.digest);
            (file, state)
        });
        *self.local.unapplied_file.lock() = unapplied;
        let (path, name) = (self.settings.cluster_config.display(), &self.local.name);
        let notice = match &compared {
            Ok((file, FileState::InForce)) => {
                self.set_baseline(&mut tracked, Some(number), file).await;
                None
            }
            Ok((_, FileState::Outdated)) => None,
            Ok((_, FileState::Edited)) => Some(format!(
                "{path} on {name} was edited and differs from version {number} in force: \
                     `atmctl config diff {path}` shows how, and `atmctl config apply {path}` \
                     applies it"
            )),
            Err(FileError::Invalid(_)) => Some(format!(
                "{path} on {name} has errors (`atmctl config check {path}` shows them); version \
                 {number} stays in force"
            )),
            Err(FileError::Unreadable(_)) => Some(format!(
                "{path} on {name} cannot be read; version {number} stays in force"
            )),
        };
        let (monitor, notice) = (&self.local.monitor, notice.as_ref());
        monitor.set(Kind::FileEdited, notice.filter(|_| compared.is_ok()));
        monitor.set(Kind::FileNotInForce, notice.filter(|_| compared.is_err()));
        Some((number, compared))
    }

    /// Reads and parses the file. The first valid file becomes the baseline if none is stored.
    async fn read(&self) -> Result<(ValidFile, Baseline), FileError> {
        let mut tracked = self.tracked.lock().await;
        let path = self.settings.cluster_config.clone();
        let name = path.display().to_string();
        let bytes = host::blocking(&*self.host, move || host::helper::read_file(&path)).await;
        let bytes = bytes.flatten();
        let bytes = bytes.map_err(|error| FileError::Unreadable(error.to_string()))?;
        tracked.file.take_if(|(known, _)| *known != bytes);
        let (_, file) = tracked.file.get_or_insert_with(|| {
            let file = parse(&name, &bytes);
            (bytes, file)
        });
        let file = file.clone()?;
        if tracked.baseline.is_none() {
            let directory = self.settings.data_dir.clone();
            let stored = host::blocking(&*self.host, move || Baseline::load(&directory));
            tracked.baseline = stored.await.ok().flatten();
        }
        let baseline = match tracked.baseline.clone() {
            Some(baseline) => baseline,
            None => self.set_baseline(&mut tracked, None, &file).await,
        };
        Ok((file, baseline))
    }

    async fn set_baseline(
        &self,
        tracked: &mut Tracked,
        version: Option<ConfigNumber>,
        file: &ValidFile,
    ) -> Baseline {
        let (file, source) = (file.clone(), Arc::clone(&file.source));
        let baseline = Baseline { version, file };
        if tracked.baseline.replace(baseline.clone()).as_ref() != Some(&baseline) {
            let stored = StoredBaseline { version, source };
            let directory = self.settings.data_dir.clone();
            let saved = host::blocking(&*self.host, move || stored.save(&directory));
            if let Err(error) = saved.await.flatten() {
                warn!(%error, "cannot save which version the configuration file is based on");
            }
        }
        baseline
    }
}

/// Fails if `file`, which is an edit of `baseline`, would undo a later change.
fn refuse_losses(state: &State, baseline: &Baseline, file: &ValidFile) -> Result<(), Status> {
    // The cluster may have added the names of ATMs, and former defaults. Those are no changes.
    let atms = state.current().map_or(&[][..], |it| &it.file.atm_pool.atms);
    let [base, source] = [&baseline.file, file].map(|it| {
        let document = conf::Document::parse(&it.source, [].into());
        document.map_or_else(
            || it.source.to_string(),
            |it| it.keep_atm_names(atms, false),
        )
    });
    let is_former = baseline
        .version
        .is_some_and(|it| state.origin(it).is_none());
    let base = match is_former && state.origin(state.config_number()) == Some(Origin::Edit) {
        true => conf::keep_former_defaults(&base, &base),
        false => base,
    };
    let since = baseline.version.unwrap_or(ConfigNumber(0));
    stale_file::refuse_losses(state, (since, &base), &source)
}

fn parse(name: &str, bytes: &[u8]) -> Result<ValidFile, FileError> {
    let checked = conf::check_bytes(name, bytes);
    let source = conf::decode(bytes);
    let Some(config) = &checked.config else {
        return Err(FileError::Invalid(for_log(&checked.diagnostics, &source)));
    };
    Ok(ValidFile {
        digest: digest_of(config),
        source: source.into(),
    })
}

/// Returns true if a majority of the ATMs respond, and all that respond have this same file waiting
/// to be applied. Stopped ATMs count although they have no vote, because the last ATM's file alone
/// does not show that an edit is finished.
async fn is_on_all_atms(node: &Node, file: ConfigDigest) -> bool {
    let responses = node.query_peers().await;
    let mut hellos = responses.iter().filter_map(|(_, it)| it.as_ref().ok());
    (hellos.clone().count() + 1) * 2 > responses.len() + 1
        && hellos.all(|hello| *hello.unapplied_file == file)
}

/// Returns true if a retry may succeed shortly. Concurrent reloads on several hosts conflict: the
/// first wins, and the others then find their file already applied.
fn is_transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Aborted | Code::Unavailable | Code::DeadlineExceeded | Code::NotFound
    )
}

fn unchanged(version: ConfigNumber) -> v1::ReloadConfigResponse {
    v1::ReloadConfigResponse {
        version: version.0,
        unchanged: true,
        warnings: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::FileState::{Edited, InForce, Outdated};
    use super::*;

    #[test]
    fn a_file_counts_as_edited_only_if_it_differs_from_its_baseline() {
        let [a, b, c] = [[1; 32], [2; 32], [3; 32]];
        let file = ValidFile {
            source: "".into(),
            digest: a,
        };
        let version = None;
        let baseline = Baseline { version, file };
        for (file, in_force, expected) in [
            (a, a, InForce),
            (b, b, InForce),
            (a, b, Outdated),
            (b, a, Edited),
            (c, b, Edited),
        ] {
            assert_eq!(baseline.compare(file, in_force), expected);
        }
    }
}
