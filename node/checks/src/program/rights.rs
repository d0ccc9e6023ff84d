//! Sets the user and privileges of an external program.

use std::env;
use std::ffi::OsString;
use std::io;
use std::path::Path;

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
    /// to gain any. A program that runs as root keeps this process's capabilities. No process of
    /// its process group outlives it.
    Restricted(String),
    /// Runs the program with the user's full privileges. It may restart services, and leave a
    /// daemon running when it exits.
    Full(String),
}

impl Privileges {
    /// Builds the command that runs `program` with these privileges. The calling thread may lose
    /// privileges here, and must be the one that spawns the command.
    ///
    /// # Errors
    ///
    /// Fails if the user does not exist on this host.
    pub(super) fn command(&self, program: &Path) -> io::Result<Command> {
        let (Self::Restricted(name) | Self::Full(name)) = self;
        let user = match geteuid().is_root() {
            true => Some(find_user(name)?),
            false => None,
        };
        if let Self::Restricted(_) = self {
            drop_privileges()?;
        }
        let mut command = Command::new(program);
        if let Some(user) = user.filter(|user| !user.uid.is_root()) {
            // Setting the UID also clears the supplementary groups.
            command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
        }
        Ok(command)
    }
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
