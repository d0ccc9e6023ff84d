//! Limits or freezes one process with cgroups, version 1 or 2.
//!
//! A cgroup's name contains the lab's prefix and the host. The cgroup is removed when its fault is
//! healed. If the harness was killed, it is removed when the next cgroup is created.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use super::error::InjectorError;

/// Prefix of the names of the lab's groups.
const NAME: &str = "atm-lab-";

/// The CPU quota period; this is the kernel's default.
const PERIOD_US: u64 = 100_000;

/// How long the kernel may take to freeze a process that is in a system call.
const FREEZE_MAX: Duration = Duration::from_secs(5);

/// The resource that a group limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Controller {
    Cpu,
    Memory,
    /// Suspends the processes entirely.
    Freezer,
}

impl Controller {
    fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::Freezer => "freezer",
        }
    }

    fn what(self) -> &'static str {
        match self {
            Self::Cpu => "a control group for processor time",
            Self::Memory => "a control group for memory",
            Self::Freezer => "a control group that freezes",
        }
    }
}

/// The mount point of a controller.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Hierarchy {
    /// cgroup-v1: each controller has its own hierarchy.
    One(PathBuf),
    /// cgroup-v2.
    Two(PathBuf),
}

/// A group with one process in it.
#[derive(Debug)]
pub struct Group {
    hierarchy: Hierarchy,
    dir: PathBuf,
}

impl Group {
    /// Creates the lab's cgroup `name`, and moves the process `pid` with all its threads into it.
    pub fn for_process(
        controller: Controller,
        name: &str,
        pid: u32,
    ) -> Result<Self, InjectorError> {
        let group = Self::make(controller, name)?;
        group.write("cgroup.procs", &pid.to_string())?;
        Ok(group)
    }

    fn make(controller: Controller, name: &str) -> Result<Self, InjectorError> {
        let unavailable = |why: String| InjectorError::Unavailable {
            what: controller.what(),
            why,
        };
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let controllers = |dir: &Path| {
            let path = dir.join("cgroup.controllers");
            fs::read_to_string(path).unwrap_or_default()
        };
        let hierarchy = find(&mounts, controller.name(), controllers).ok_or_else(|| {
            unavailable(format!(
                "no hierarchy with the controller {} is mounted",
                controller.name()
            ))
        })?;
        let root = match &hierarchy {
            Hierarchy::One(root) => root,
            Hierarchy::Two(root) => {
                if controller != Controller::Freezer {
                    let file = root.join("cgroup.subtree_control");
                    fs::write(&file, format!("+{}", controller.name()))
                        .map_err(|error| unavailable(format!("{}: {error}", file.display())))?;
                }
                root
            }
        };
        sweep(root);
        let dir = root.join(format!("{NAME}{name}-{}", controller.name()));
        fs::create_dir_all(&dir)
            .map_err(|error| unavailable(format!("{}: {error}", dir.display())))?;
        Ok(Self { hierarchy, dir })
    }

    /// Limits the group to `thousandths` of one CPU. Values below 10 are raised to 10.
    pub fn limit_cpu(&self, thousandths: u32) -> Result<(), InjectorError> {
        let quota = PERIOD_US * u64::from(thousandths.max(10)) / 1000;
        match &self.hierarchy {
            Hierarchy::One(_) => {
                self.write("cpu.cfs_period_us", &PERIOD_US.to_string())?;
                self.write("cpu.cfs_quota_us", &quota.to_string())
            }
            Hierarchy::Two(_) => self.write("cpu.max", &format!("{quota} {PERIOD_US}")),
        }
    }

    /// Limits the group's memory. The kernel enforces this by reclaiming, then by killing.
    pub fn limit_memory(&self, bytes: u64) -> Result<(), InjectorError> {
        match &self.hierarchy {
            Hierarchy::One(_) => self.write("memory.limit_in_bytes", &bytes.to_string()),
            Hierarchy::Two(_) => {
                // Disable swap. Otherwise the process would slow down instead of being killed.
                let _ = self.write("memory.swap.max", "0");
                self.write("memory.max", &bytes.to_string())
            }
        }
    }

    /// Freezes the group's processes without a signal, and waits until they have stopped.
    pub fn freeze(&self) -> Result<(), InjectorError> {
        let (file, frozen) = match &self.hierarchy {
            Hierarchy::One(_) => {
                self.write("freezer.state", "FROZEN")?;
                ("freezer.state", "FROZEN")
            }
            Hierarchy::Two(_) => {
                self.write("cgroup.freeze", "1")?;
                ("cgroup.events", "frozen 1")
            }
        };
        let by = Instant::now() + FREEZE_MAX;
        while !self.read(file)?.lines().any(|line| line == frozen) {
            if Instant::now() >= by {
                return Err(InjectorError::Late {
                    what: format!("{} frozen", self.dir.display()),
                    limit_ms: FREEZE_MAX.as_millis(),
                });
            }
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    fn write(&self, file: &str, text: &str) -> Result<(), InjectorError> {
        let path = self.dir.join(file);
        let what = InjectorError::io(format!("write {text} to {}", path.display()));
        fs::write(&path, text).map_err(what)
    }

    fn read(&self, file: &str) -> Result<String, InjectorError> {
        let path = self.dir.join(file);
        fs::read_to_string(&path).map_err(InjectorError::io(format!("read {}", path.display())))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        dissolve(&self.hierarchy, &self.dir);
    }
}

/// Moves the processes out of the group and removes it.
fn dissolve(hierarchy: &Hierarchy, dir: &Path) {
    let (Hierarchy::One(root) | Hierarchy::Two(root)) = hierarchy;
    let _ = fs::write(dir.join("freezer.state"), "THAWED");
    if let Hierarchy::Two(_) = hierarchy {
        let _ = fs::write(dir.join("cgroup.freeze"), "0");
    }
    let pids = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    for pid in pids.lines() {
        // This fails if the process has exited.
        let _ = fs::write(root.join("cgroup.procs"), pid);
    }
    let _ = fs::remove_dir(dir);
}

/// Removes empty lab groups that a killed harness left behind.
fn sweep(root: &Path) {
    for entry in fs::read_dir(root).into_iter().flatten().flatten() {
        let ours = entry.file_name().to_string_lossy().starts_with(NAME);
        let age = entry.metadata().and_then(|m| m.modified()).ok();
        // Skip recent groups, because a newly created group is also empty.
        let old = age
            .and_then(|time| time.elapsed().ok())
            .is_some_and(|age| age > Duration::from_secs(60));
        if ours && old {
            // The kernel refuses to remove a group that still has processes.
            let _ = fs::remove_dir(entry.path());
        }
    }
}

/// Finds the first mounted hierarchy with this controller. `two` reads the controllers of a
/// cgroup-v2 mount.
fn find(mounts: &str, controller: &str, two: impl Fn(&Path) -> String) -> Option<Hierarchy> {
    let mut second = None;
    for line in mounts.lines() {
        let mut fields = line.split(' ').skip(1);
        let (Some(place), Some(kind), Some(options)) =
            (fields.next(), fields.next(), fields.next())
        else {
            continue;
        };
        let place = PathBuf::from(place);
        match kind {
            "cgroup" if options.split(',').any(|option| option == controller) => {
                return Some(Hierarchy::One(place));
            }
            "cgroup2" => {
                let has = controller == "freezer"
                    || two(&place).split_whitespace().any(|c| c == controller);
                if has {
                    second = Some(Hierarchy::Two(place));
                }
            }
            _ => {}
        }
    }
    second
}
