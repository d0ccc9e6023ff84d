//! Writes this host's files for `init` and `join`, and removes them on failure or for `leave`.
//!
//! Invariant: `bootstrap = false` is written first, and the key last. If the command is killed, the
//! host therefore either counts as new, or only needs `atmd` to be started.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use rustix::fs::Mode;
use rustix::process::umask;
use serde::Deserialize;
use tokio::signal::unix::{SignalKind, signal};
use toml::{Table, Value};

use super::daemon::Daemon;
use super::{HostArgs, progress};
use crate::args::Global;
use crate::endpoint::{Endpoint, PEER_PORT};
use crate::error::CliError;

const DIRECTORY: &str = "/etc/clusterserver";
const SETTINGS: &str = "/etc/clusterserver/atmd.toml";
/// The lock file for `init` and `join`. Any user with read access could take the lock (flock(2)).
const LOCK: &str = "/run/atmctl-setup.lock";

/// The file in the data directory that records whether the ATM is a member or may bootstrap.
const IDENTITY: &str = "identity.toml";

/// The subdirectories that the data directory can have.
const SUBDIRECTORIES: [&str; 3] = ["log", "former", "lost+found"];

/// The line of atmd.toml that begins the added settings. An empty line ends them.
const ADDED: &str = "# Added by `atmctl init` or `atmctl join`.\n";

/// The paths and the Peer port in atmd.toml, with the defaults of `atmd`.
#[derive(Deserialize)]
#[serde(default)]
pub(super) struct Paths {
    pub(super) cluster_config: PathBuf,
    pub(super) key: PathBuf,
    admin_socket: PathBuf,
    pub(super) peer_listen: SocketAddr,
    data_dir: PathBuf,
    key_state_dir: Option<PathBuf>,
}

impl Default for Paths {
    fn default() -> Self {
        Self {
            cluster_config: Path::new(DIRECTORY).join("clusterserver.conf"),
            key: Path::new(DIRECTORY).join("cluster.key"),
            admin_socket: "/run/atmd/admin.sock".into(),
            peer_listen: (Ipv6Addr::UNSPECIFIED, PEER_PORT).into(),
            data_dir: "/var/lib/atmd".into(),
            key_state_dir: None,
        }
    }
}

impl Paths {
    fn key_state_dir(&self) -> PathBuf {
        self.key_state_dir.clone().unwrap_or_else(|| {
            let mut beside = self.data_dir.components().as_path().as_os_str().to_owned();
            beside.push("-keys");
            beside.into()
        })
    }

    /// Returns the files with the certificates that `atmd` has last used.
    pub(super) fn saved_certificates(&self) -> [PathBuf; 2] {
        ["peer.crt", "server.crt"].map(|name| self.key_state_dir().join(name))
    }
}

/// A host that is being set up.
pub(super) struct Host {
    pub(super) paths: Paths,
    settings: String,
    /// The files written so far, each with its previous contents.
    written: Vec<(PathBuf, Option<Vec<u8>>)>,
    /// The daemon's directories, each with its previous entries, or `None` if it did not exist.
    directories: [(PathBuf, Option<BTreeSet<PathBuf>>); 2],
    daemon: Option<Daemon>,
    _lock: File,
}

impl Host {
    /// Locks this host against another `init`, `join` or `leave`.
    pub(super) fn open() -> Result<Self, CliError> {
        if !rustix::process::geteuid().is_root() {
            return Err(CliError::Usage("run this command as root".to_owned()));
        }
        // The daemon inherits the umask. A stricter one would lock group `atm` out of the socket.
        umask(Mode::from_raw_mode(0o022));
        fs::create_dir_all(DIRECTORY).map_err(unwritable(Path::new(DIRECTORY)))?;
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(0o600);
        let lock = options.open(LOCK).map_err(unwritable(Path::new(LOCK)))?;
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            let why = "another `atmctl init`, `join` or `leave` is running on this host";
            return Err(CliError::Setup(why.to_owned()));
        }
        let settings = read(Path::new(SETTINGS))?.unwrap_or_default();
        let settings = conf::decode(&settings).into_owned();
        let paths: Paths = toml::from_str(&settings).map_err(invalid_settings)?;
        let (data, keys) = (paths.data_dir.clone(), paths.key_state_dir());
        let [data, keys] = [data, keys].map(|path| entries(&path).map(|found| (path, found)));
        Ok(Self {
            directories: [data?, keys?],
            paths,
            settings,
            written: Vec::new(),
            daemon: None,
            _lock: lock,
        })
    }

    /// Returns a file that shows that this host is set up.
    pub(super) fn sign_of_setup(&self) -> Option<PathBuf> {
        let [(data, _), _] = &self.directories;
        let signs = [
            self.paths.key.clone(),
            data.join("log"),
            data.join("server-plan.json"),
        ];
        let mut signs = signs.into_iter().chain(self.paths.saved_certificates());
        signs.find(|path| path.symlink_metadata().is_ok())
    }

    /// Fails if this host is already set up.
    pub(super) fn require_new(&self) -> Result<(), CliError> {
        self.sign_of_setup().map_or(Ok(()), |sign| {
            Err(CliError::Setup(format!(
                "this host is already set up, as {} shows, and nothing was changed; if atmd is not \
                 running, start it with `systemctl enable --now atmd`; to begin anew, run `atmctl \
                 leave`",
                sign.display()
            )))
        })
    }

    /// Returns `global` with this host's own daemon as the endpoint.
    pub(super) fn local_options(&self, global: &Global) -> Global {
        let mut local = global.clone();
        let socket = self.paths.admin_socket.display().to_string();
        (local.endpoints, local.key) = (vec![Endpoint::Socket(socket)], None);
        local
    }

    /// Fails if one of the daemon's directories may hold the files of other programs.
    pub(super) fn check_directories(&self) -> Result<(), CliError> {
        let is_ours = |path: &Path| SUBDIRECTORIES.iter().any(|name| path.ends_with(name));
        let all = self.directories.iter().flat_map(|(_, entries)| entries);
        let foreign = all.flatten().find(|path| path.is_dir() && !is_ours(path));
        foreign.map_or(Ok(()), |path| {
            Err(CliError::Setup(format!(
                "{} is not atmd's, and nothing was changed: move it away",
                path.display()
            )))
        })
    }

    /// Deletes the daemon's data, the added settings and the key. Keeps the configuration under
    /// another name. The daemon must have stopped.
    pub(super) fn forget_cluster(&self) -> Result<(), CliError> {
        for (directory, _) in &self.directories {
            let found = entries(directory)?.into_iter().flatten();
            for path in found.filter(|path| !path.ends_with("lost+found")) {
                remove(&path).map_err(unwritable(&path))?;
            }
        }
        let config = &self.paths.cluster_config;
        if config.exists() {
            let copy = name_of_copy(config);
            fs::rename(config, &copy).map_err(unwritable(&copy))?;
            progress(format_args!("Kept the configuration as {}", copy.display()));
        }
        let added = self.settings.strip_prefix(ADDED);
        if let Some((_, earlier)) = added.and_then(|rest| rest.split_once("\n\n")) {
            let path = Path::new(SETTINGS);
            replace(path, earlier.as_bytes(), 0o644).map_err(unwritable(path))?;
        }
        remove(&self.paths.key).map_err(unwritable(&self.paths.key))
    }

    /// Adds the options to atmd.toml, and stops this host from bootstrapping with other hosts.
    pub(super) fn write_settings(&mut self, options: &HostArgs) -> Result<(), CliError> {
        let text = with_options(&self.settings, options)?;
        self.write(Path::new(SETTINGS), text.as_bytes(), 0o644)?;
        // A killed `init` may have left a file that permits bootstrapping.
        let identity = self.paths.data_dir.join(IDENTITY);
        remove(&identity).map_err(unwritable(&identity))
    }

    /// Writes clusterserver.conf, and backs up a pre-existing file if it differs.
    pub(super) fn write_configuration(&mut self, source: &str) -> Result<(), CliError> {
        let path = self.paths.cluster_config.clone();
        let is_ours = self.written.iter().any(|(written, _)| *written == path);
        if let Some(old) = read(&path)?.filter(|old| !is_ours && old != source.as_bytes()) {
            let copy = name_of_copy(&path);
            self.write(&copy, &old, 0o600)?;
            progress(format_args!(
                "Kept the earlier configuration as {}",
                copy.display()
            ));
        }
        // The file may hold secrets, and an existing one keeps its mode.
        if let Ok(old) = path.metadata() {
            let private = Permissions::from_mode(old.mode() & 0o770);
            fs::set_permissions(&path, private).map_err(unwritable(&path))?;
        }
        self.write(&path, source.as_bytes(), 0o640)
    }

    pub(super) fn write_key(&mut self, key: &str) -> Result<(), CliError> {
        self.write(&self.paths.key.clone(), key.as_bytes(), 0o600)
    }

    pub(super) fn start(&mut self) -> Result<(), CliError> {
        Daemon::start(&mut self.daemon)
    }

    /// Fails if the daemon has exited and will not be restarted.
    pub(super) fn check_running(&mut self) -> Result<(), CliError> {
        match self.daemon.as_mut().is_some_and(Daemon::has_failed) {
            true => Err(CliError::Setup("atmd has exited".to_owned())),
            false => Ok(()),
        }
    }

    /// Like [`undo`](Self::undo), but keeps an ATM that has already been admitted, because the
    /// cluster may need its vote.
    pub(super) fn undo_unless_member(&mut self, cause: &CliError) -> CliError {
        self.give_up(cause, true)
    }

    /// Restores this host after a failure. Returns an error that states the cause and the result.
    pub(super) fn undo(&mut self, cause: &CliError) -> CliError {
        self.give_up(cause, false)
    }

    fn give_up(&mut self, cause: &CliError, keeps_member: bool) -> CliError {
        let result = match self.restore(keeps_member) {
            Ok(true) => "this host is as it was".to_owned(),
            Ok(false) => "the group has admitted this ATM, so it stays set up: see `atmctl status`"
                .to_owned(),
            Err(why) => format!("this host could not be restored: {why}"),
        };
        CliError::Setup(format!("{cause}; {result}"))
    }

    /// Undoes the setup. Returns false if the setup is kept because the host is a cluster member.
    fn restore(&mut self, keeps_member: bool) -> Result<bool, String> {
        if let Some(daemon) = self.daemon.take() {
            daemon.show_log();
            if keeps_member && self.is_member() {
                return Ok(false);
            }
            daemon.stop()?;
            // The cluster may have admitted the ATM while it was stopping.
            if keeps_member && self.is_member() {
                self.start().map_err(|error| error.to_string())?;
                return Ok(false);
            }
        }
        let failed = |path: &Path, error: io::Error| format!("{}: {error}", path.display());
        for (directory, before) in self.directories.iter().filter(|_| !self.written.is_empty()) {
            let is_new = |path: &PathBuf| before.as_ref().is_none_or(|it| !it.contains(path));
            let found = entries(directory).map_err(|error| error.to_string())?;
            for path in found.into_iter().flatten().filter(is_new) {
                remove(&path).map_err(|error| failed(&path, error))?;
            }
            if before.is_none() {
                remove(directory).map_err(|error| failed(directory, error))?;
            }
        }
        while let Some((path, before)) = self.written.pop() {
            let restored = match before {
                Some(bytes) => replace(&path, &bytes, 0o600),
                None => remove(&path),
            };
            restored.map_err(|error| failed(&path, error))?;
        }
        Ok(true)
    }

    /// Returns true if this host is an ATM that a group has admitted.
    pub(super) fn is_member(&self) -> bool {
        let identity = fs::read_to_string(self.paths.data_dir.join(IDENTITY)).ok();
        let identity = identity.and_then(|text| text.parse::<Table>().ok());
        identity.is_some_and(|identity| identity.contains_key("member"))
    }

    fn write(&mut self, path: &Path, bytes: &[u8], mode: u32) -> Result<(), CliError> {
        let before = read(path)?;
        replace(path, bytes, mode).map_err(unwritable(path))?;
        self.written.push((path.to_owned(), before));
        Ok(())
    }
}

/// Runs `work`, but fails on SIGINT, SIGTERM or SIGHUP, so that the caller can restore the host.
pub(super) async fn unless_interrupted<T>(
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    let listen = |kind| signal(kind).map_err(CliError::Runtime);
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let mut hangup = listen(SignalKind::hangup())?;
    tokio::select! {
        outcome = work => return outcome,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
    Err(CliError::Setup("interrupted".to_owned()))
}

/// Returns the addresses on `interfaces` (all, if empty) at which other hosts may reach this one.
pub(super) fn addresses(interfaces: &[String]) -> Result<Vec<IpAddr>, CliError> {
    let all = getifaddrs().map_err(|error| CliError::Runtime(error.into()))?;
    let usable = all.filter_map(|found| {
        let is_wanted = interfaces.is_empty() || interfaces.contains(&found.interface_name);
        let address = found.address.filter(|_| is_wanted)?;
        let v4 = address.as_sockaddr_in().map(|it| it.ip());
        let v6 = address.as_sockaddr_in6().map(|it| it.ip());
        let v4 = v4.filter(|v4| !v4.is_link_local()).map(IpAddr::V4);
        let v6 = v6.filter(|v6| !v6.is_unicast_link_local()).map(IpAddr::V6);
        let is_up = found.flags.contains(InterfaceFlags::IFF_UP);
        v4.or(v6).filter(|address| is_up && !address.is_loopback())
    });
    Ok(usable.collect())
}

/// Prepends the missing settings to the text of atmd.toml. They must come before any table.
fn with_options(text: &str, options: &HostArgs) -> Result<String, CliError> {
    let table: Table = text.parse().map_err(invalid_settings)?;
    let interfaces = Some(options.interfaces.clone()).filter(|it| !it.is_empty());
    let wanted = [
        ("bootstrap", Some(Value::from(false))),
        ("name", options.name.clone().map(Value::from)),
        ("interfaces", interfaces.map(Value::from)),
    ];
    let mut added = String::new();
    for (key, value) in wanted.into_iter().filter_map(|(key, it)| Some((key, it?))) {
        match table.get(key) {
            None => added += &format!("{key} = {value}\n"),
            Some(old) if *old == value => {}
            Some(old) => {
                let why = format!("{SETTINGS} has `{key} = {old}`, not {value}: remove that line");
                return Err(CliError::Usage(why));
            }
        }
    }
    if added.is_empty() {
        return Ok(text.to_owned());
    }
    Ok(format!("{ADDED}{added}\n{text}"))
}

/// Returns an unused backup name: `PATH.old` or `PATH.old.N`. Backups are never overwritten,
/// because a killed command may have left the only copy of the operator's file there.
fn name_of_copy(path: &Path) -> PathBuf {
    let (mut copy, mut number) = (path.with_added_extension("old"), 0);
    while copy.symlink_metadata().is_ok() {
        number += 1;
        copy = path.with_added_extension(format!("old.{number}"));
    }
    copy
}

/// Replaces a file atomically and durably. An existing file keeps its owner and its mode.
fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let path = &path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let old = path.metadata().ok();
    atomic_file::write_with(path, mode, |file| {
        if let Some(old) = &old {
            fchown(&*file, Some(old.uid()), Some(old.gid()))?;
            file.set_permissions(old.permissions())?;
        }
        file.write_all(bytes)
    })
}

fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

/// Returns `None` if the file does not exist.
fn read(path: &Path) -> Result<Option<Vec<u8>>, CliError> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(|source| CliError::File {
            path: path.to_owned(),
            source,
        }),
    }
}

/// Returns `None` if the directory does not exist. An unreadable one may hold a member's data.
fn entries(directory: &Path) -> Result<Option<BTreeSet<PathBuf>>, CliError> {
    match fs::read_dir(directory) {
        Ok(entries) => Ok(Some(entries.flatten().map(|it| it.path()).collect())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        // Root in a container lacks CAP_DAC_OVERRIDE.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(CliError::Setup(format!(
                "cannot read atmd's data in {}; to remove a container from its cluster, delete its \
                 line with `atmctl config edit`, then run `docker compose down --volumes` and \
                 delete the directory clusterserver",
                directory.display()
            )))
        }
        Err(source) => Err(CliError::File {
            path: directory.to_owned(),
            source,
        }),
    }
}

fn unwritable(path: &Path) -> impl Fn(io::Error) -> CliError {
    move |source| CliError::Write {
        path: path.to_owned(),
        source,
    }
}

fn invalid_settings(error: toml::de::Error) -> CliError {
    CliError::Usage(format!("{SETTINGS}: {}", error.message()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_file_keeps_its_mode_and_a_copy_never_replaces_another() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.conf");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, PermissionsExt::from_mode(0o666)).unwrap();
        replace(&path, b"new", 0o600).unwrap();
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o666);
        for name in ["a.conf.old", "a.conf.old.1", "a.conf.old.2"] {
            assert_eq!(name_of_copy(&path), directory.path().join(name));
            fs::write(name_of_copy(&path), "copy").unwrap();
        }
    }

    #[test]
    fn options_are_added_before_the_tables_and_never_override_a_setting() {
        let options = HostArgs {
            interfaces: vec!["eth1".to_owned()],
            name: Some("atm2".to_owned()),
            no_start: false,
        };
        let text = with_options("interfaces = ['eth1']\n[bgp]\nasn = 1\n", &options).unwrap();
        let table: Table = text.parse().unwrap();
        assert_eq!(table["bootstrap"], Value::from(false));
        assert_eq!(table["name"], Value::from("atm2"));
        assert_eq!(text.matches("interfaces").count(), 1);
        assert_eq!(with_options(&text, &options).unwrap(), text);
        for conflict in ["bootstrap = true", "name = 'atm3'", "interfaces = ['eth0']"] {
            assert!(with_options(conflict, &options).is_err(), "{conflict}");
        }
    }
}
