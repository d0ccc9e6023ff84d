//! A host's disk: a plain directory, a small tmpfs, or a disk image.
//!
//! The lab process `disk` keeps the file system mounted in a private mount namespace, and the
//! daemon starts in that namespace. The file system therefore outlives the daemon, is invisible
//! elsewhere, and disappears with the lab.
//!
//! A power cut kills the daemon and copies the image. The copy lacks any data that the kernel has
//! not written back. The journal commits only every ten minutes, so the copy contains only synced
//! data. It is then compared with the image to verify that it is a consistent snapshot.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, statvfs, syncfs};
use serde::{Deserialize, Serialize};

use super::error::InjectorError;
use super::unsynced::{Tail, lose_unsynced};
use super::{injectors_dir, undo_dir};
use crate::lab::{ATMD, Condition, Lab, LabError, Privileges, available, tool};

/// Name of the process that keeps a file system mounted.
pub const HOLDER: &str = "disk";

/// Time limit for mounting on a busy machine, including journal replay.
const MOUNT_MAX: Duration = Duration::from_secs(15);

/// Maximum attempts to copy an image while it is being written.
const COPIES_MAX: usize = 10;

/// Name of the file used to fill a disk.
const FILLER: &str = "filler";

/// The storage behind a data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum DiskKind {
    /// A directory of the machine's own file system.
    #[default]
    Directory,
    /// A resizable tmpfs.
    Memory {
        /// The size in MiB, at least 1.
        mib: u32,
    },
    /// An ext4 image, which loses unsynced data in a power cut.
    Image {
        /// The size in MiB, at least 16.
        mib: u32,
    },
}

/// A lab host's disk.
pub struct Disk<'a> {
    lab: &'a Lab,
    host: String,
    dir: PathBuf,
    data: PathBuf,
}

impl<'a> Disk<'a> {
    /// Creates and mounts the disk. Returns the prefix for the daemon's command line.
    pub(super) fn install(
        lab: &'a Lab,
        host: &str,
        kind: DiskKind,
    ) -> Result<Vec<String>, InjectorError> {
        let disk = Self::at(lab, host)?;
        fs::create_dir_all(&disk.data)
            .map_err(InjectorError::io(format!("create {}", disk.data.display())))?;
        let script = match kind {
            DiskKind::Directory => return Ok(Vec::new()),
            DiskKind::Memory { mib } => {
                let bytes = u64::from(mib.max(1)) << 20;
                fs::write(disk.size_file(), bytes.to_string())
                    .map_err(InjectorError::io("write the size of a disk"))?;
                format!("mount -t tmpfs -o size={}m tmpfs \"$1\"", mib.max(1))
            }
            DiskKind::Image { mib } => {
                image_available()?;
                disk.make_image(mib.max(16))?;
                disk.image_script()
            }
        };
        disk.hold(&script)?;
        // Read the holder process's pid from a file, because it may change before the daemon
        // restarts.
        let enter = "exec nsenter --target \"$(cat \"$0\")\" --mount -- \"$@\"";
        let holder = disk.holder_file();
        Ok(["sh", "-c", enter, &holder.to_string_lossy()]
            .map(str::to_owned)
            .to_vec())
    }

    pub fn at(lab: &'a Lab, host: &str) -> Result<Self, InjectorError> {
        let place = lab.host(host)?;
        Ok(Self {
            lab,
            host: host.to_owned(),
            dir: injectors_dir(&place),
            data: place.dir().join("data"),
        })
    }

    /// Returns the path at which the harness can access the data directory. The path is valid until
    /// the next power cut.
    pub fn data(&self) -> Result<PathBuf, InjectorError> {
        if !self.is_mounted() {
            return Ok(self.data.clone());
        }
        let pid = self.lab.record().process(&self.host, HOLDER)?.identity.pid;
        let root = PathBuf::from(format!("/proc/{pid}/root"));
        let inside = self.data.strip_prefix("/").unwrap_or(&self.data);
        Ok(root.join(inside))
    }

    /// Bytes that can still be written.
    pub fn free_bytes(&self) -> Result<u64, InjectorError> {
        let data = self.data()?;
        let stat = statvfs(&data).map_err(|e| e.into());
        let stat = stat.map_err(InjectorError::io(format!("ask {}", data.display())))?;
        Ok(stat.f_bfree.saturating_mul(stat.f_frsize))
    }

    /// Leaves only `left` bytes free, by shrinking a tmpfs or filling an image.
    pub fn fill(&self, left: u64) -> Result<(), InjectorError> {
        let data = self.data()?;
        if self.is_memory() {
            let stat = statvfs(&data).map_err(|e| e.into());
            let stat = stat.map_err(InjectorError::io(format!("ask {}", data.display())))?;
            let used = stat.f_blocks.saturating_sub(stat.f_bfree);
            return self.resize(used.saturating_mul(stat.f_frsize).saturating_add(left));
        }
        self.mounted()?;
        let bytes = self.free_bytes()?.saturating_sub(left);
        let path = data.join(FILLER);
        let fill = || -> std::io::Result<()> {
            let file = fs::File::options().create(true).append(true).open(&path)?;
            if bytes > 0 {
                let begin = file.metadata()?.len();
                rustix::fs::fallocate(&file, FallocateFlags::empty(), begin, bytes)?;
            }
            Ok(())
        };
        match fill() {
            // The file's own metadata, or the daemon, has taken the last blocks.
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => Ok(()),
            filled => filled.map_err(InjectorError::io(format!("fill {}", data.display()))),
        }
    }

    /// Undoes [`Self::fill`]. Succeeds even if the disk was not filled.
    pub fn make_room(&self) -> Result<(), InjectorError> {
        if self.is_memory() {
            let size = fs::read_to_string(self.size_file());
            let size = size.ok().and_then(|text| text.parse().ok());
            return size.map_or(Ok(()), |bytes| self.resize(bytes));
        }
        self.mounted()?;
        let path = self.data()?.join(FILLER);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(InjectorError::io(
                format!("remove {}", path.display()),
            )(error)),
            _ => Ok(()),
        }
    }

    /// Resizes a tmpfs. The kernel refuses a size below the current usage.
    fn resize(&self, bytes: u64) -> Result<(), InjectorError> {
        let pid = self.lab.record().process(&self.host, HOLDER)?.identity.pid;
        let mut command = tool("nsenter");
        command
            .args(["--target", &pid.to_string(), "--mount", "--", "mount", "-o"])
            .arg(format!("remount,size={bytes}"))
            .arg(&self.data);
        run(&mut command)
    }

    /// Applies a power cut to the disk. The daemon must be dead, and can be restarted afterwards.
    pub fn cut_power(&self, tail: Tail) -> Result<(), InjectorError> {
        if self.lab.condition(&self.host, ATMD)? != Condition::Dead {
            return Err(InjectorError::Late {
                what: format!("the end of {ATMD} on {}", self.host),
                limit_ms: 0,
            });
        }
        let undo = undo_dir(&self.lab.host(&self.host)?);
        if undo.is_dir() {
            return lose_unsynced(&undo, &self.data()?, tail).map(drop);
        }
        if !self.image().is_file() {
            return Err(InjectorError::NoInjectors {
                host: self.host.clone(),
                what: "a disk image, or records of unsynced writes",
            });
        }
        if let Tail::Torn(_) = tail {
            // Write back the killed process's partial writes, as the kernel might at any time.
            let data = self.data()?;
            let file = fs::File::open(&data).and_then(|dir| syncfs(&dir).map_err(Into::into));
            file.map_err(InjectorError::io(format!("sync {}", data.display())))?;
        }
        let copy = self.dir.join("disk.img.copy");
        self.copy_image(&copy)?;
        // This unlinks the old image, so any writes that the old mount still flushes are lost.
        fs::rename(&copy, self.image())
            .map_err(InjectorError::io(format!("rename {}", copy.display())))?;
        match self.lab.kill(&self.host, HOLDER) {
            Ok(()) | Err(LabError::NotRunning { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        self.hold(&self.image_script())
    }

    fn copy_image(&self, copy: &Path) -> Result<(), InjectorError> {
        for _ in 0..COPIES_MAX {
            run(Command::new("cp")
                .args(["--sparse=always", "--reflink=never"])
                .arg(self.image())
                .arg(copy))?;
            if run(Command::new("cmp").arg("-s").arg(self.image()).arg(copy)).is_ok() {
                return Ok(());
            }
        }
        Err(InjectorError::Late {
            what: format!("{} at rest", self.image().display()),
            limit_ms: 0,
        })
    }

    fn make_image(&self, mib: u32) -> Result<(), InjectorError> {
        let image = self.image();
        fs::File::create(&image)
            .and_then(|file| file.set_len(u64::from(mib) << 20))
            .map_err(InjectorError::io(format!("create {}", image.display())))?;
        // Use a small journal and no background initialization.
        run(tool("mkfs.ext4")
            .args(["-q", "-F", "-m", "0", "-J", "size=4"])
            .args(["-E", "nodiscard,lazy_itable_init=0,lazy_journal_init=0"])
            .arg(&image))
    }

    fn image_script(&self) -> String {
        "mount -t ext4 -o loop,commit=600,errors=remount-ro \"$2\" \"$1\"".to_owned()
    }

    /// Starts the holder process, in which `script` mounts the disk at `$1`. Waits for the mount.
    fn hold(&self, script: &str) -> Result<(), InjectorError> {
        let ready = self.dir.join("disk-ready");
        let _ = fs::remove_file(&ready);
        let script = format!("{script} && : > \"$3\" && exec sleep infinity");
        let image = self.image();
        let [data, image, mark] = [&self.data, &image, &ready].map(|p| p.to_string_lossy());
        let argv = ["sh", "-c", &script, HOLDER, &data, &image, &mark].map(str::to_owned);
        let process = self.lab.spawn(&self.host, HOLDER, &argv, &[])?;
        let by = Instant::now() + MOUNT_MAX;
        while !ready.exists() {
            let dead = self.lab.condition(&self.host, HOLDER)? == Condition::Dead;
            if dead || Instant::now() >= by {
                let log = self.lab.host(&self.host)?.log(HOLDER);
                return Err(InjectorError::Command {
                    command: script,
                    diagnostics: fs::read_to_string(log).unwrap_or_default(),
                });
            }
            thread::sleep(Duration::from_millis(2));
        }
        fs::write(self.holder_file(), process.identity.pid.to_string()).map_err(InjectorError::io(
            format!("write {}", self.holder_file().display()),
        ))
    }

    fn mounted(&self) -> Result<(), InjectorError> {
        if self.is_mounted() {
            return Ok(());
        }
        Err(InjectorError::NoInjectors {
            host: self.host.clone(),
            what: "a disk of its own",
        })
    }

    fn is_mounted(&self) -> bool {
        self.holder_file().is_file()
    }

    fn is_memory(&self) -> bool {
        self.is_mounted() && !self.image().is_file()
    }

    fn image(&self) -> PathBuf {
        self.dir.join("disk.img")
    }

    /// Returns the file that stores the original size of a tmpfs.
    fn size_file(&self) -> PathBuf {
        self.dir.join("disk-size")
    }

    fn holder_file(&self) -> PathBuf {
        self.dir.join("disk-holder")
    }
}

/// Fails unless disk images can be mounted.
pub fn image_available() -> Result<(), InjectorError> {
    let unavailable = |why: String| InjectorError::Unavailable {
        what: "a disk image that loses what was not synced",
        why,
    };
    if !matches!(available(), Ok(Privileges::Root)) {
        return Err(unavailable("mounting one needs root of the machine".into()));
    }
    if run(tool("mkfs.ext4").arg("-V")).is_err() {
        return Err(unavailable(
            "no mkfs.ext4 command; install the package e2fsprogs".into(),
        ));
    }
    run(tool("losetup").arg("--find"))
        .map_err(|error| unavailable(format!("no loop device: {error}")))
}

pub(super) fn run(command: &mut Command) -> Result<(), InjectorError> {
    let line = format!("{command:?}");
    let output = command
        .output()
        .map_err(InjectorError::io(format!("run {line}")))?;
    if output.status.success() {
        return Ok(());
    }
    Err(InjectorError::Command {
        command: line,
        diagnostics: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    })
}
