//! Limits the programs and files of this host that the replicated configuration can use.
//!
//! Invariant: a path from the configuration is run or read only here, and only as far as atmd.toml
//! allows. The process that has the rights makes the decision, so with a helper it is made there
//! (ADR-0028).

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use agents::Login;
use agents::program::{self, Call, Privileges, ProgramExit, ProgramLimits};
use conf::{Config, Program, is_built_in_program};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use super::helper;
use crate::settings::Settings;

/// The most arguments that any kind of program gets. `Notify` programs have four.
const ARGUMENTS_MAX: usize = 4;

/// The limit on a program's standard input, which is the default capacity of a pipe (pipe(7)).
const INPUT_BYTES_MAX: usize = 65_536;

/// One run of a program that the configuration names.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) path: String,
    pub(crate) rights: Privileges,
    pub(crate) call: Call,
    pub(crate) limits: ProgramLimits,
}

/// Runs the programs and reads the login files that the configuration names.
#[derive(Clone)]
pub(crate) struct Programs {
    programs: Arc<[PathBuf]>,
    logins: Arc<[PathBuf]>,
    /// False if every program runs as the daemon's own user, and so can read its keys.
    can_change_user: bool,
}

impl Programs {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            programs: settings.programs.as_slice().into(),
            logins: settings.logins.as_slice().into(),
            can_change_user: geteuid().is_root() || helper::connection().is_some(),
        }
    }

    /// Runs a program if atmd.toml allows it. Dropping the future kills the program.
    pub(crate) async fn run(&self, run: Run) -> ProgramExit {
        if let Some(helper) = helper::connection() {
            return helper.run(run).await;
        }
        match self.rights_for(&run) {
            Ok(rights) => {
                program::run_with(Path::new(&run.path), &rights, run.call, &run.limits).await
            }
            Err(why) => ProgramExit::NotStarted(refused(why)),
        }
    }

    /// Reads a file with a user name and password, if atmd.toml allows it.
    pub(crate) async fn read_login(&self, path: &str) -> io::Result<Login> {
        if let Some(helper) = helper::connection() {
            return helper.read_login(path).await;
        }
        self.check_login(path).map_err(refused)?;
        let path = PathBuf::from(path);
        let login = tokio::task::spawn_blocking(move || Login::read(&path)).await?;
        login.map_err(io::Error::other)
    }

    /// Lists what `config` names and atmd.toml does not allow, each as `PATH: REMEDY`.
    pub(crate) fn refusals(&self, config: &Config) -> BTreeSet<String> {
        let checks = config.user_checks.iter().map(|block| &block.check);
        let checks = checks.filter(|check| !is_built_in_program(&check.path));
        let scripts = config.user_checks.iter();
        let scripts = scripts.flat_map(|block| block.up.iter().chain(&block.down));
        let notify = config.notify.iter().map(|line| &line.program);
        let programs = checks.chain(scripts).chain(notify);
        let programs =
            programs.map(|Program { path, user }| (path, self.check_program(path, user)));
        let logins = config.services.iter();
        let logins = logins.filter_map(|service| service.agent_options.login.as_ref());
        let all = programs.chain(logins.map(|path| (path, self.check_login(path))));
        all.filter_map(|(path, checked)| Some(format!("{path}: {}", checked.err()?)))
            .collect()
    }

    /// Returns the rights that a program really gets, or the reason why it must not run.
    fn rights_for(&self, run: &Run) -> Result<Privileges, String> {
        let (Privileges::Restricted(user) | Privileges::Full(user)) = &run.rights;
        self.check_program(&run.path, user)?;
        // The configuration's syntax ensures this, but the helper cannot rely on its caller.
        let Call { arguments, input } = &run.call;
        let are_words = arguments.iter().chain([user]).all(|word| is_plain(word));
        if !are_words || arguments.len() > ARGUMENTS_MAX || input.len() > INPUT_BYTES_MAX {
            return Err("its arguments are not plain words, or its input is too long".to_owned());
        }
        Ok(match is_listed(&run.path, &self.programs) {
            true => run.rights.clone(),
            false => Privileges::Restricted(user.clone()),
        })
    }

    /// Any program may be a shell, and any user but `nobody` may own files or have a way to root.
    fn check_program(&self, path: &str, user: &str) -> Result<(), String> {
        if is_listed(path, &self.programs) || (self.can_change_user && user == Program::CHECK_USER)
        {
            return Ok(());
        }
        let remedy = remedy("programs", &self.programs);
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

/// Returns true if `path` is in `list`, or is an entry of a directory in `list`.
///
/// Subdirectories do not count, so neither `..` nor a link to a directory leads anywhere else. An
/// entry that is a symbolic link counts, because only the host's administrator can have made it.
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
                input: String::new(),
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
