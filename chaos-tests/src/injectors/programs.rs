//! Stand-ins for the programs that a daemon runs, which can be made to hang or fail on one host.
//!
//! All hosts share the programs. Each looks for flag files in `/run/atmd`, which is a different
//! directory on every host.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::lab::{Lab, LabError, tool_path, write_program};

/// The flag that makes the script fail.
const FAILS: &str = "script-fails";

/// A program that has a stand-in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StandIn {
    /// Runs the real `nft`. A daemon finds it through [`StandIn::search_path`].
    Nft,
    /// A script that succeeds. It replaces a tracked check or a `Notify` program.
    Script,
}

impl StandIn {
    /// Writes both programs into the directory of `lab`.
    pub fn install_all(lab: &Lab) -> Result<(), LabError> {
        let nft = tool_path("nft").ok_or(LabError::MissingPackage("nftables"))?;
        for (program, action) in [
            (Self::Nft, format!("exec '{}' \"$@\"", nft.display())),
            (Self::Script, format!("[ ! -e /run/atmd/{FAILS} ]")),
        ] {
            let (flag, path) = (program.hang_flag(), program.path(&lab.dir()));
            let text =
                format!("#!/bin/sh\nwhile [ -e /run/atmd/{flag} ]; do sleep 0.2; done\n{action}\n");
            write_program(&path, text.as_bytes())
                .map_err(LabError::io(format!("write {}", path.display())))?;
        }
        Ok(())
    }

    /// Returns the program's path in a lab whose directory is `lab_dir`.
    pub fn path(self, lab_dir: &Path) -> PathBuf {
        lab_dir.join(self.name())
    }

    /// Returns the variable `PATH` for a daemon in a lab whose directory is `lab_dir`.
    pub fn search_path(lab_dir: &Path) -> (String, String) {
        let inherited = std::env::var("PATH").unwrap_or_default();
        let path = format!("{}:{inherited}:/usr/sbin:/sbin", lab_dir.display());
        ("PATH".to_owned(), path)
    }

    /// Makes every run of the program on `host` hang, or releases the hung runs.
    pub fn set_hanging(self, lab: &Lab, host: &str, hangs: bool) -> Result<(), LabError> {
        set_flag(lab, host, &self.hang_flag(), hangs)
    }

    /// Makes the script fail on `host`, or succeed again.
    pub fn set_failing(lab: &Lab, host: &str, fails: bool) -> Result<(), LabError> {
        set_flag(lab, host, FAILS, fails)
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Nft => "nft",
            Self::Script => "script",
        }
    }

    fn hang_flag(self) -> String {
        format!("{}-hangs", self.name())
    }
}

fn set_flag(lab: &Lab, host: &str, flag: &str, is_set: bool) -> Result<(), LabError> {
    let dir = lab.record().sockets(host);
    let path = dir.join(flag);
    let changed = match is_set {
        true => fs::create_dir_all(&dir).and_then(|()| fs::write(&path, "")),
        false if path.exists() => fs::remove_file(&path),
        false => Ok(()),
    };
    changed.map_err(LabError::io(format!("change {}", path.display())))
}
