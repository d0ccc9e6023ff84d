//! Restricts which local programs and files the replicated configuration can use.
//!
//! Invariant: only this module runs or reads a path from the configuration, and only if atmd.toml
//! allows it. The check runs in the privileged process, which is the helper if there is one
//! (ADR-0028). A file of root certificates needs no permission, because the daemon reads it with
//! its own rights, and shows or sends nothing of it.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use checks::program::{Call, Privileges, ProgramExit, ProgramLimits};
use checks::{Login, Roots};
use conf::{Config, Program, TrackedCheck, is_built_in_program};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use super::processes::{self, ProcessState};
use super::{Host, Linux, helper};
use crate::settings::Settings;

/// The limit on a program's arguments, in bytes. It is well above what `args=` allows.
const ARGUMENTS_BYTES_MAX: usize = 4096;

/// The limit on a program's standard input, which is the default capacity of a pipe (pipe(7)).
const INPUT_BYTES_MAX: usize = 65_536;

/// One run of a program that the configuration names.
#[derive(Debug, Serialize, Deserialize)]
pub struct Run {
    pub path: String,
    pub rights: Privileges,
    pub call: Call,
    pub limits: ProgramLimits,
}

/// Runs the programs and reads the login files that the configuration names.
#[derive(Clone)]
pub(crate) struct Programs {
    host: Arc<dyn Host>,
    programs: Arc<[PathBuf]>,
    logins: Arc<[PathBuf]>,
    /// False if all programs run as the daemon's own user, and can therefore read the daemon's
    /// keys.
    can_change_user: bool,
}

impl Programs {
    /// Creates the program runner for the local machine.
    pub(crate) fn new(settings: &Settings) -> Self {
        Self::on_host(Arc::new(Linux), settings)
    }

    pub(crate) fn on_host(host: Arc<dyn Host>, settings: &Settings) -> Self {
        Self {
            host,
            programs: settings.programs.as_slice().into(),
            logins: settings.logins.as_slice().into(),
            can_change_user: geteuid().is_root() || helper::exists(),
        }
    }

    /// Runs a program if atmd.toml allows it. Dropping the future kills the program.
    pub(crate) async fn run(&self, run: Run) -> ProgramExit {
        if helper::exists() {
            return helper::run(run).await;
        }
        match self.rights_for(&run) {
            Ok(rights) => self.host.run_program(Run { rights, ..run }).await,
            Err(why) => ProgramExit::NotStarted(refused(why)),
        }
    }

    /// Reads a file with a user name and password, if atmd.toml allows it.
    pub(crate) async fn read_login(&self, path: &str) -> io::Result<Login> {
        if helper::exists() {
            return helper::read_login(path).await;
        }
        self.check_login(path).map_err(refused)?;
        let path = PathBuf::from(path);
        let login = tokio::task::spawn_blocking(move || Login::read(&path)).await?;
        login.map_err(io::Error::other)
    }

    /// Reads the file that `verify=` names.
    pub(crate) async fn read_roots(path: &str) -> io::Result<Roots> {
        let path = PathBuf::from(path);
        let roots = tokio::task::spawn_blocking(move || Roots::read(&path)).await?;
        roots.map_err(io::Error::other)
    }

    /// Looks for a process of this host by its name.
    pub(crate) async fn find_process(name: &str) -> io::Result<ProcessState> {
        if helper::exists() {
            return helper::find_process(name).await;
        }
        let name = name.to_owned();
        tokio::task::spawn_blocking(move || processes::find(&name)).await?
    }

    /// Lists the paths in `config` that atmd.toml does not allow, each as `PATH: REMEDY`.
    pub(crate) fn refusals(&self, config: &Config) -> BTreeSet<String> {
        let checks = config.user_checks.iter().map(|block| &block.check);
        let checks = checks.filter(|check| !is_built_in_program(&check.path));
        let scripts = config.user_checks.iter();
        let scripts = scripts.flat_map(|block| block.up.iter().chain(&block.down));
        let mut calls: Vec<(&Program, &[String])> = Vec::new();
        calls.extend(checks.chain(scripts).map(|program| (program, &[][..])));
        calls.extend(config.all_notify().map(|it| (&it.program, &it.args[..])));
        let claims = config.virtual_hosts.iter().flat_map(|it| &it.claim);
        calls.extend(claims.map(|it| (&it.program, &it.args[..])));
        for track in config.all_tracks() {
            if let TrackedCheck::Program { program, args } = &track.check {
                calls.push((program, args));
            }
        }
        let programs = calls.into_iter().map(|(Program { path, user }, args)| {
            (path, self.check_program(path, user, args).map(drop))
        });
        let lines = config.services.iter().flat_map(conf::Service::check_lines);
        let logins = lines.filter_map(|line| line.options.login.as_ref());
        let all = programs.chain(logins.map(|path| (path, self.check_login(path))));
        all.filter_map(|(path, checked)| Some(format!("{path}: {}", checked.err()?)))
            .collect()
    }

    /// Returns a program's effective privileges, or the reason why it must not run.
    fn rights_for(&self, run: &Run) -> Result<Privileges, String> {
        let (Privileges::Restricted(user) | Privileges::Full(user)) = &run.rights;
        let is_allowed = self.check_program(&run.path, user, &run.call.arguments)?;
        // The configuration syntax enforces these limits, but the helper cannot trust its caller.
        let bytes: usize = run.call.arguments.iter().map(|word| word.len() + 1).sum();
        if !is_plain(user) || bytes > ARGUMENTS_BYTES_MAX || run.call.input.len() > INPUT_BYTES_MAX
        {
            return Err("its user is no plain word, or its arguments or input too long".to_owned());
        }
        Ok(match is_allowed {
            // The host's administrator trusts this program, so it runs as it would from a shell.
            true if self.can_change_user && user != Program::CHECK_USER => {
                Privileges::Full(user.clone())
            }
            true => run.rights.clone(),
            false => Privileges::Restricted(user.clone()),
        })
    }

    /// Returns true if atmd.toml allows a call, and false if the program may only run as `nobody`.
    ///
    /// Unlisted programs are restricted because any program could be a shell, and any user except
    /// `nobody` might own files or be able to become root. Options and path arguments must also be
    /// listed, because they can make a listed program do anything.
    fn check_program(&self, path: &str, user: &str, arguments: &[String]) -> Result<bool, String> {
        let are_plain = |words: &[String]| words.iter().all(|word| is_plain(word));
        let lists_call = |listed: &PathBuf| {
            let mut words = listed.to_str().unwrap_or_default().split(' ');
            let is_same = words.next() == Some(path);
            let fixed: Vec<String> = words.map(str::to_owned).collect();
            is_same && arguments.strip_prefix(&fixed[..]).is_some_and(are_plain)
        };
        let is_program_listed = is_listed(path, &self.programs);
        if (is_program_listed && are_plain(arguments)) || self.programs.iter().any(lists_call) {
            return Ok(true);
        }
        if self.can_change_user && user == Program::CHECK_USER {
            return Ok(false);
        }
        let remedy = match arguments.iter().rposition(|word| !is_plain(word)) {
            None => remedy("programs", &self.programs),
            Some(last) => format!(
                "it has options or paths as arguments; add it with the first {} of them, as one \
                 string, to `programs` in atmd.toml, or call it from a script",
                last + 1
            ),
        };
        Err(match self.can_change_user {
            true => format!("it may run only with user=nobody, not as {user}: {remedy}"),
            false => format!("it would run as the user of atmd: {remedy}"),
        })
    }

    fn check_login(&self, path: &str) -> Result<(), String> {
        if is_listed(path, &self.logins) {
            return Ok(());
        }
        let remedy = remedy("logins", &self.logins);
        Err(format!("it may not be sent to servers: {remedy}"))
    }
}

/// Returns true if `path` is in `list`, or is directly inside a directory in `list`.
///
/// Subdirectories are excluded, so `..` and directory links cannot be used to escape. An entry that
/// is a symbolic link is accepted, because only the host's administrator can have created it.
fn is_listed(path: &str, list: &[PathBuf]) -> bool {
    let path = Path::new(path);
    let lists = |listed: &PathBuf| path == listed || path.parent() == Some(listed.as_path());
    path.file_name().is_some() && list.iter().any(lists)
}

/// Returns true for a name, a number or an IP address. A program cannot mistake such a word for an
/// option, a path or shell syntax.
fn is_plain(word: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_-.+:".contains(c);
    !word.is_empty() && !word.starts_with(['-', '+', '.']) && word.chars().all(is_allowed)
}

fn remedy(key: &str, list: &[PathBuf]) -> String {
    format!("atmd.toml has `{key} = {list:?}`; move it there, or add it")
}

fn refused(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn programs(settings: &str) -> Programs {
        Programs {
            can_change_user: true,
            ..Programs::new(&toml::from_str(settings).unwrap())
        }
    }

    fn script(path: &str, user: &str, argument: &str) -> Run {
        Run {
            path: path.to_owned(),
            rights: Privileges::Full(user.to_owned()),
            call: Call {
                arguments: vec![argument.to_owned()],
                ..Call::default()
            },
            limits: ProgramLimits::within(Duration::from_secs(30)),
        }
    }

    #[test]
    fn only_listed_programs_run_as_anybody_but_nobody() {
        let usual = programs("");
        let own = programs("programs = ['/opt/atm/', '/usr/bin/page']");
        for (programs, path, is_allowed) in [
            (&usual, "/etc/clusterserver/programs/up", true),
            (&usual, "/bin/sh", false),
            (&usual, "/etc/clusterserver/programs/../../../bin/sh", false),
            (&usual, "/etc/clusterserver/programs/..", false),
            (&usual, "/etc/clusterserver/programs/link/sh", false),
            (&usual, "/etc/clusterserver/programs-old/up", false),
            (
                &usual,
                "/proc/self/root/etc/clusterserver/programs/up",
                false,
            ),
            (&usual, "etc/clusterserver/programs/up", false),
            (&own, "/etc/clusterserver/programs/up", false),
            (&own, "/opt/atm/up", true),
            (&own, "/usr/bin/page", true),
            (&own, "/usr/bin/pager", false),
        ] {
            for user in ["root", "postgres", "atmd"] {
                let rights = programs.rights_for(&script(path, user, "::1")).ok();
                let expected = is_allowed.then(|| Privileges::Full(user.to_owned()));
                assert_eq!(rights, expected, "{path} as {user}");
            }
        }
    }

    #[test]
    fn other_programs_run_as_nobody_without_a_way_to_more() {
        let run = script("/bin/sh", "nobody", "INSTANCE");
        let restricted = Privileges::Restricted("nobody".to_owned());
        assert_eq!(programs("").rights_for(&run), Ok(restricted));
        let never_root = Programs {
            can_change_user: false,
            ..programs("")
        };
        assert!(never_root.rights_for(&run).is_err());
    }

    #[test]
    fn arguments_are_never_options_paths_or_shell_syntax() {
        for argument in ["-c", "+x", "/etc/shadow", "..", "a b", "$(id)", "a\n", ""] {
            let run = script("/etc/clusterserver/programs/up", "root", argument);
            assert!(programs("").rights_for(&run).is_err(), "{argument:?}");
        }
    }

    #[test]
    fn options_and_paths_need_a_listed_command_or_run_as_nobody() {
        let programs = programs("programs = ['/opt/alive --socket /run/db', '/opt/other']");
        let rights = |command: &str, user| {
            let mut words = command.split(' ');
            let mut run = script(words.next().unwrap(), user, "");
            run.call.arguments = words.map(str::to_owned).collect();
            programs.rights_for(&run)
        };
        for (command, is_allowed) in [
            ("/opt/alive --socket /run/db", true),
            ("/opt/alive --socket /run/db INSTANCE ATMs MASTER 100", true),
            ("/opt/alive --socket /run/db --log /etc/shadow", false),
            ("/opt/alive --socket /run/db2", false),
            ("/opt/alive --socket", false),
            ("/opt/alive", false),
            ("/opt/other --socket /run/db", false),
        ] {
            assert_eq!(rights(command, "root").is_ok(), is_allowed, "{command}");
            let restricted = Privileges::Restricted("nobody".to_owned());
            assert_eq!(rights(command, "nobody") != Ok(restricted), is_allowed);
        }
        let error = rights("/opt/other -q INSTANCE", "root").unwrap_err();
        assert!(error.contains("with the first 1 of them"), "{error}");
        assert!(!error.contains("-q"), "an argument may be a secret");
    }

    #[tokio::test]
    async fn a_private_file_is_no_login_unless_it_is_listed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "db:secret\n").unwrap();
        let path = file.path().to_str().unwrap();
        let error = programs("").read_login(path).await.unwrap_err();
        assert!(
            error.to_string().contains("/etc/clusterserver/logins"),
            "{error}"
        );
        let listed = programs(&format!("logins = [{path:?}]"));
        listed.read_login(path).await.unwrap();
    }
}
