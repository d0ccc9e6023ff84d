//! Injectors make a daemon's resources fail, using a private disk, preloaded disk and clock
//! libraries, and cgroups.
//!
//! All their state is in the host's directory or in the lab's processes. A fault therefore needs
//! only the host's name, and the state disappears with the lab. A feature that the machine lacks
//! yields [`InjectorError::Unavailable`].

mod cgroup;
mod clock;
#[path = "../../faulty-clock/src/control.rs"]
pub mod clock_control;
#[path = "../../faulty-disk/src/control.rs"]
pub mod control;
mod disk;
mod error;
mod page;
mod programs;
mod raw_page;
mod starvation;
mod unsynced;

use std::fs;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use cgroup::{Controller, Group};
pub use clock::{ClockPage, RATE_MAX};
pub use control::{Class, Mode};
pub use disk::{Disk, DiskKind, HOLDER, image_available};
pub use error::InjectorError;
pub use page::{Count, DiskPage, Effect};
pub use programs::StandIn;
pub use starvation::{Busy, set_idle};
pub use unsynced::{Tail, lose_unsynced};

use crate::lab::{Host, Lab, program};

/// The library that intercepts a daemon's disk operations.
const FAULTY_DISK: &str = "libfaulty_disk.so";

/// The library that fakes a daemon's clocks.
const FAULTY_CLOCK: &str = "libfaulty_clock.so";

/// Drops the capabilities needed to load the BPF egress gate. The gate compares deadlines with the
/// real clock, which differs from the daemon's faked clocks.
const WITHOUT_GATE: [&str; 4] = [
    "setpriv",
    "--bounding-set=-bpf,-sys_admin",
    "--inh-caps=-bpf,-sys_admin",
    "--",
];

/// The injectors that a daemon starts with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Injectors {
    pub disk: DiskKind,
    /// Whether to preload `faulty-disk`.
    pub faulty_disk: bool,
    /// Whether `faulty-disk` saves the data that unsynced writes overwrite. This allows power cuts
    /// without a disk image, but slows writes.
    pub keep_unsynced: bool,
    /// Whether to preload `faulty-clock`. The daemon then runs without the BPF egress gate.
    pub faulty_clock: bool,
}

impl Injectors {
    /// Returns the injectors needed for all disk faults. They use a disk image if the machine can
    /// mount one, and undo records otherwise.
    pub fn for_disk_faults() -> Self {
        let image = image_available().is_ok();
        Self {
            disk: if image {
                DiskKind::Image { mib: 192 }
            } else {
                DiskKind::Directory
            },
            faulty_disk: true,
            keep_unsynced: !image,
            faulty_clock: false,
        }
    }

    /// Sets up the injectors for `host` before its daemon starts. Returns the prefix for the
    /// daemon's command line.
    pub fn install(&self, lab: &Lab, host: &str) -> Result<Vec<String>, InjectorError> {
        let place = lab.host(host)?;
        let dir = injectors_dir(&place);
        let make = |dir: &PathBuf| {
            let what = InjectorError::io(format!("create {}", dir.display()));
            fs::create_dir_all(dir).map_err(what)
        };
        make(&dir)?;
        let mut prefix = Disk::install(lab, host, self.disk)?;
        let mut libraries = Vec::new();
        let mut env = Vec::new();
        if self.faulty_disk || self.keep_unsynced {
            libraries.push(program(FAULTY_DISK)?);
            let page = page_file(&place);
            DiskPage::create(&page)?;
            env.push((control::ENV_CONTROL, page));
            env.push((control::ENV_PREFIX, place.dir().join("data")));
        }
        if self.keep_unsynced {
            make(&undo_dir(&place))?;
            env.push((control::ENV_UNDO, undo_dir(&place)));
        }
        if self.faulty_clock {
            libraries.push(program(FAULTY_CLOCK)?);
            let page = clock_file(&place);
            ClockPage::create(&page)?;
            env.push((clock_control::ENV_CONTROL, page));
            prefix.extend(WITHOUT_GATE.map(str::to_owned));
        }
        if !libraries.is_empty() {
            // Preload only into the daemon, not into the programs that start it.
            let libraries = libraries
                .iter()
                .map(|library| library.display().to_string());
            let libraries = libraries.collect::<Vec<_>>().join(":");
            prefix.extend(["env".to_owned(), format!("LD_PRELOAD={libraries}")]);
            let env = env
                .iter()
                .map(|(name, value)| format!("{name}={}", value.display()));
            prefix.extend(env);
        }
        Ok(prefix)
    }
}

/// Opens the control page of `faulty-disk` for `host`.
pub fn disk_page(lab: &Lab, host: &str) -> Result<DiskPage, InjectorError> {
    let path = page_file(&lab.host(host)?);
    if !path.is_file() {
        return Err(InjectorError::NoInjectors {
            host: host.to_owned(),
            what: "the library between it and its disk",
        });
    }
    DiskPage::open(&path)
}

/// Opens the control page of `faulty-clock` for `host`.
pub fn clock_page(lab: &Lab, host: &str) -> Result<ClockPage, InjectorError> {
    let path = clock_file(&lab.host(host)?);
    if !path.is_file() {
        return Err(InjectorError::NoInjectors {
            host: host.to_owned(),
            what: "clocks of its own",
        });
    }
    ClockPage::open(&path)
}

/// Heals all disk and clock faults of `host`, if it has any.
pub fn heal(lab: &Lab, host: &str) -> Result<(), InjectorError> {
    let place = lab.host(host)?;
    if page_file(&place).is_file() {
        disk_page(lab, host)?.clear_all()?;
    }
    if clock_file(&place).is_file() {
        clock_page(lab, host)?.set_rate(0)?;
    }
    match Disk::at(lab, host)?.make_room() {
        Err(InjectorError::NoInjectors { .. }) => Ok(()),
        other => other,
    }
}

/// Returns the directory of a host's injectors.
fn injectors_dir(host: &Host<'_>) -> PathBuf {
    host.dir().join("injectors")
}

fn page_file(host: &Host<'_>) -> PathBuf {
    injectors_dir(host).join("disk-page")
}

fn clock_file(host: &Host<'_>) -> PathBuf {
    injectors_dir(host).join("clock-page")
}

fn undo_dir(host: &Host<'_>) -> PathBuf {
    injectors_dir(host).join("unsynced")
}
