//! Whose rights a program gets, and how it comes to them.

use std::env;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::User;
use rustix::process::geteuid;
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, set_capabilities, set_no_new_privs,
};
use tokio::process::Command;

/// Where programs are looked for by a program that is started by something without a PATH.
const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Whose rights a program gets. Only root can give it those of the named user; any other process
/// gives it those of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rights {
    /// For a check: this user, its own group and no other, no capabilities, and no way to gain any.
    /// A check that runs as root keeps the capabilities of this process.
    Least(String),
    /// For a script, which may have services to restart: nothing is taken from this user. Under
    /// systemd it runs in a unit of its own, so that what this process may not do does not bind it.
    Whole(String),
}

impl Rights {
    /// The command that runs `program` with these rights for at most `time`. To be started by the
    /// calling thread, which may lose rights of its own here.
    ///
    /// # Errors
    /// This host has no such user.
    pub(super) fn command(&self, program: &Path, time: Duration) -> io::Result<Command> {
        let (Self::Least(name) | Self::Whole(name)) = self;
        let user = match geteuid().is_root() {
            true => Some(find_user(name)?),
            false => None,
        };
        if let Self::Least(_) = self {
            give_up()?;
        } else if let Some(systemd_run) = systemd_run() {
            return Ok(unit(&systemd_run, name, program, time));
        }
        let mut command = Command::new(program);
        if let Some(user) = user.filter(|user| !user.uid.is_root()) {
            // Other groups end with this, too.
            command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
        }
        Ok(command)
    }
}

/// Whether scripts run in units of their own, and so with more than this process may have.
#[must_use]
pub fn scripts_have_units() -> bool {
    systemd_run().is_some()
}

/// Where programs are looked for.
pub(super) fn search_path() -> OsString {
    env::var_os("PATH").unwrap_or_else(|| PATH_DEFAULT.into())
}

fn find_user(name: &str) -> io::Result<User> {
    User::from_name(name)?.ok_or_else(|| {
        let why = format!(
            "this host has no user {name}: make one with `useradd --system {name}`, or name another with user="
        );
        io::Error::new(io::ErrorKind::NotFound, why)
    })
}

/// Gives up what this thread could pass on to a program besides the rights of its user.
fn give_up() -> io::Result<()> {
    // The bounding set stays as it is. Without it, the kernel would not even start a program like
    // ping, whose file has capabilities.
    set_no_new_privs(true)?;
    // With these go the ambient ones, by which a daemon that is not root has its own.
    let inheritable = CapabilitySet::empty();
    let held = capabilities(None)?;
    set_capabilities(
        None,
        CapabilitySets {
            inheritable,
            ..held
        },
    )?;
    Ok(())
}

/// What starts a unit. None unless systemd obeys this process and has started it itself: elsewhere
/// no unit binds it, and in a namespace its host is not that of systemd.
fn systemd_run() -> Option<PathBuf> {
    // To wait for a unit takes the system bus (systemd-run(1) connects to it with `--wait`).
    let needed = ["/run/systemd/system", "/run/dbus/system_bus_socket"];
    let is_unit = geteuid().is_root()
        && env::var_os("INVOCATION_ID").is_some()
        && needed.iter().all(|path| Path::new(path).exists());
    let path = search_path();
    let mut found = env::split_paths(&path).map(|folder| folder.join("systemd-run"));
    found.find(|file| is_unit && file.is_file())
}

/// Runs `program` as a unit, which ends with everything that is in it, and passes on its output and
/// exit status.
fn unit(systemd_run: &Path, user: &str, program: &Path, time: Duration) -> Command {
    let mut command = Command::new(systemd_run);
    command
        .args(["--quiet", "--collect", "--wait", "--pipe"])
        .arg(format!("--uid={user}"))
        // At the same time limit nobody waits any more, and systemd alone can end the unit.
        .arg(format!("--property=RuntimeMaxSec={}ms", time.as_millis()))
        .arg("--property=KillSignal=SIGKILL")
        // Else it would not start while the host shuts down.
        .arg("--property=DefaultDependencies=no")
        .arg(program);
    command
}

#[cfg(test)]
mod tests {

    use super::super::{Limits, Running};
    use super::*;

    /// `echo` stands in for systemd-run, and says what it was given.
    #[tokio::test]
    async fn a_unit_has_the_user_the_time_limit_and_the_arguments_of_a_script() {
        let time = Duration::from_secs(60);
        let call = crate::program::Call {
            arguments: vec!["192.0.2.7".to_owned()],
            input: String::new(),
        };
        let command = unit(Path::new("/bin/echo"), "pager", Path::new("/opt/up"), time);
        let mut running = Running::begin(command, &call).unwrap();
        let ended = running.attend(&Limits::within(time)).await;
        let said = "--quiet --collect --wait --pipe --uid=pager --property=RuntimeMaxSec=60000ms \
                    --property=KillSignal=SIGKILL --property=DefaultDependencies=no /opt/up 192.0.2.7";
        assert_eq!(ended.to_string(), format!("exit status 0: \"{said}\""));
    }
}
