//! Damages a file in the data directory of a stopped ATM.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::prelude::*;
use rand_pcg::Pcg64;
use serde::{Deserialize, Serialize};

use crate::cluster::{ClusterError, SETTLE_MAX, Status};
use crate::injectors::Disk;
use crate::lab::{ATMD, Signal};

use super::inject::{Injection, Undo};
use super::process::take_down;

/// Time limit for all ATMs to become voters. If another fault prevents this, the fault that is
/// waiting is skipped.
pub(super) const VOTES_MAX: Duration = Duration::from_secs(20);

const SECTOR_BYTES: usize = 512;

/// The damage to apply to one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Damage {
    pub file: DataFile,
    pub harm: Harm,
    /// The position of the damage, in thousandths of the file's nonzero bytes.
    pub at: u16,
}

/// A file of the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DataFile {
    /// The newest log segment. Also used if the chosen file does not exist yet.
    Journal,
    Snapshot,
    Identity,
    /// The saved copy of the current configuration.
    Version,
}

/// The way in which a file is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Harm {
    FlippedBit,
    /// Overwrites 512 bytes with zeros.
    ZeroedSector,
    Truncated,
    Deleted,
}

impl Damage {
    pub(super) fn draw(rng: &mut Pcg64) -> Self {
        let file = match rng.random_range(0..6_u32) {
            0 => DataFile::Snapshot,
            1 => DataFile::Identity,
            2 => DataFile::Version,
            3.. => DataFile::Journal,
        };
        let harm = match rng.random_range(0..4_u32) {
            0 => Harm::FlippedBit,
            1 => Harm::ZeroedSector,
            2 => Harm::Truncated,
            3.. => Harm::Deleted,
        };
        let at = rng.random_range(0..=1000);
        Self { file, harm, at }
    }

    /// Kills the ATM on `host` and damages its file. Healing restarts the ATM and waits until it
    /// has rejoined as a voter by itself.
    pub(super) fn begin(
        self,
        host: &str,
        injection: &Injection<'_>,
        undo: &mut Undo,
    ) -> Result<(), ClusterError> {
        let nemesis = injection.nemesis;
        let cluster = nemesis.cluster("damaged-file")?;
        let all_vote = |status: &Status| {
            let all_respond = status.atms.iter().all(|atm| atm.reachable);
            status.active.is_some() && status.membership_change.is_empty() && all_respond
        };
        // The damaged ATM may need a majority of the other ATMs to restore its data.
        let hosts = [host.to_owned()];
        let settled = cluster.wait_for("a vote for every ATM", &hosts, VOTES_MAX, all_vote);
        settled.map_err(|why| ClusterError::Ineffective(why.to_string()))?;
        undo.push(move |nemesis| {
            let cluster = nemesis.cluster("damaged-file")?;
            let back = cluster.wait_for("a vote for the damaged ATM", &hosts, SETTLE_MAX, all_vote);
            back.map(drop)
        });
        take_down(nemesis, host, ATMD, injection.id, Signal::KILL, undo)?;
        let data = Disk::at(nemesis.lab(), host)?.data()?;
        let failed = ClusterError::io(format!("damage {}", data.display()));
        self.apply(&data).map_err(failed)
    }

    /// Damages the file in the data directory `data`, and syncs the change to disk.
    pub fn apply(self, data: &Path) -> io::Result<()> {
        let path = self.file.find(data)?;
        let bytes = fs::read(&path)?;
        let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let place = used.len().saturating_sub(1) * usize::from(self.at.min(1000)) / 1000;
        let at = *used.get(place).ok_or(io::ErrorKind::UnexpectedEof)?;
        let file = File::options().write(true).open(&path)?;
        match self.harm {
            Harm::FlippedBit => file.write_all_at(&[bytes[at] ^ 1], at as u64)?,
            Harm::ZeroedSector => {
                let zeros = vec![0; SECTOR_BYTES.min(bytes.len() - at)];
                file.write_all_at(&zeros, at as u64)?;
            }
            Harm::Truncated => file.set_len(at as u64)?,
            Harm::Deleted => fs::remove_file(&path)?,
        }
        file.sync_all()?;
        File::open(path.parent().unwrap_or(data))?.sync_all()
    }
}

impl DataFile {
    fn find(self, data: &Path) -> io::Result<PathBuf> {
        let path = match self {
            Self::Journal => return newest_segment(data),
            Self::Snapshot => data.join("snapshot"),
            Self::Identity => data.join("identity.toml"),
            Self::Version => data.join("version"),
        };
        if path.exists() {
            Ok(path)
        } else {
            newest_segment(data)
        }
    }
}

fn newest_segment(data: &Path) -> io::Result<PathBuf> {
    let segments = fs::read_dir(data.join("log"))?.filter_map(|entry| {
        let path = entry.ok()?.path();
        let number: u64 = path.file_stem()?.to_str()?.parse().ok()?;
        Some((number, path))
    });
    let (_, newest) = segments.max().ok_or(io::ErrorKind::NotFound)?;
    Ok(newest)
}
