//! Sets the user and privileges of an external program.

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

/// The search path for programs if this process has no `PATH`.
const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The environment variable that passes the epoch to a program.
pub(super) const EPOCH: &str = "ATM_EPOCH";

/// The user and privileges that a program runs with. The user name applies only if this process is
/// root. Otherwise the program runs as this process's user.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Privileges {
    /// Runs the program with only the user's UID and primary group, with no capabilities and no way
    /// to gain any. Used for health checks. A check that runs as root keeps this process's
    /// capabilities.
    Restricted(String),
    /// Runs the program with the user's full privileges. Used for scripts, which may need to
    /// restart services. Under systemd the script runs in its own unit, outside this process's
    /// sandbox.
    Full(String),
}

impl Privileges {
    /// Builds the command that runs `program` with these privileges for at most `time`. The calling
    /// thread may lose privileges here, and must be the one that spawns the command.
    ///
    /// # Errors
    ///
    /// Fails if the user does not exist on this host.
    pub(super) fn command(
        &self,
        program: &Path,
        time: Duration,
        epoch: Option<u64>,
    ) -> io::Result<Command> {
        let (Self::Restricted(name) | Self::Full(name)) = self;
        let user = match geteuid().is_root() {
            true => Some(find_user(name)?),
            false => None,
        };
        if let Self::Restricted(_) = self {
            drop_privileges()?;
        } else if let Some(systemd_run) = systemd_run() {
            return Ok(unit(&systemd_run, name, program, time, epoch));
        }
        let mut command = Command::new(program);
        if let Some(user) = user.filter(|user| !user.uid.is_root()) {
            // Setting the UID also clears the supplementary groups.
            command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
        }
        Ok(command)
    }
}

/// Returns true if scripts run in their own systemd units, and so may have more privileges than
/// this process.
#[must_use]
pub fn scripts_have_units() -> bool {
    systemd_run().is_some()
}

/// Returns the `PATH` for external programs.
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

/// Stops programs started by this thread from inheriting or gaining capabilities.
fn drop_privileges() -> io::Result<()> {
    // Leave the capability bounding set unchanged. If it were empty, the kernel would refuse to run
    // programs that have file capabilities, such as ping.
    set_no_new_privs(true)?;
    // Clearing the inheritable set also clears the ambient set, which gives a non-root daemon its
    // capabilities.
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

/// Returns the path of `systemd-run` if this process is root and was started by systemd. Otherwise
/// there is no sandbox to leave, and the process may be in a different namespace from systemd.
fn systemd_run() -> Option<PathBuf> {
    // `systemd-run --wait` needs the system bus.
    let needed = ["/run/systemd/system", "/run/dbus/system_bus_socket"];
    let is_unit = geteuid().is_root()
        && env::var_os("INVOCATION_ID").is_some()
        && needed.iter().all(|path| Path::new(path).exists());
    let path = search_path();
    let mut found = env::split_paths(&path).map(|folder| folder.join("systemd-run"));
    found.find(|file| is_unit && file.is_file())
}

/// Builds a command that runs `program` in a transient systemd unit and forwards its output and
/// exit status. Any remaining processes are killed when the unit stops.
fn unit(
    systemd_run: &Path,
    user: &str,
    program: &Path,
    time: Duration,
    epoch: Option<u64>,
) -> Command {
    let mut command = Command::new(systemd_run);
    command
        .args(["--quiet", "--collect", "--wait", "--pipe"])
        .arg(format!("--uid={user}"))
        // The caller cannot kill the unit when it times out, so systemd must enforce the same time
        // limit.
        .arg(format!("--property=RuntimeMaxSec={}ms", time.as_millis()))
        .arg("--property=KillSignal=SIGKILL")
        // Allows the unit to start while the host is shutting down.
        .arg("--property=DefaultDependencies=no")
        // A unit does not inherit the environment of systemd-run.
        .args(epoch.map(|epoch| format!("--setenv={EPOCH}={epoch}")))
        .arg(program);
    command
}

#[cfg(test)]
mod tests {

    use super::super::{ProgramLimits, Running};
    use super::*;

    /// Uses `echo` in place of systemd-run to capture the arguments.
    #[tokio::test]
    async fn a_unit_has_the_user_the_time_limit_and_the_arguments_of_a_script() {
        let time = Duration::from_secs(60);
        let call = crate::program::Call {
            arguments: vec!["192.0.2.7".to_owned()],
            input: String::new(),
            epoch: Some(7),
        };
        let command = unit(
            Path::new("/bin/echo"),
            "pager",
            Path::new("/opt/up"),
            time,
            call.epoch,
        );
        let mut running = Running::spawn(command, &call).unwrap();
        let ended = running.supervise(&ProgramLimits::within(time)).await;
        let output = "--quiet --collect --wait --pipe --uid=pager --property=RuntimeMaxSec=60000ms \
                    --property=KillSignal=SIGKILL --property=DefaultDependencies=no \
                    --setenv=ATM_EPOCH=7 /opt/up 192.0.2.7";
        assert_eq!(ended.to_string(), format!("exit status 0: \"{output}\""));
    }
}
