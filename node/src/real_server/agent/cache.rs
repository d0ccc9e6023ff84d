//! Caches the last plan on disk, so that a server can start while no ATM is reachable.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use model::server::NodePlan;
use serde::{Deserialize, Serialize};
use tracing::warn;

/// Size limit of the file. A plan with 1024 VIPs takes about 40 kB.
const BYTES_MAX: u64 = 1 << 20;

const FORMAT: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct CachedPlan {
    format: u32,
    /// The name of the host that wrote the file, to detect a directory copied from another host.
    host: String,
    plan: NodePlan,
    #[serde(default, skip_serializing_if = "Senders::is_empty")]
    senders: Senders,
}

/// The other addresses from which each ATM sends packets.
pub(super) type Senders = BTreeMap<IpAddr, Vec<IpAddr>>;

/// The file that holds the last plan.
#[derive(Clone, Debug)]
pub(super) struct PlanCache {
    path: PathBuf,
    host: String,
}

impl PlanCache {
    pub(super) fn new(directory: &Path, host: String) -> Self {
        Self {
            path: directory.join("server-plan.json"),
            host,
        }
    }

    pub(super) async fn remove(self) {
        // Ignore errors: a leftover plan applies only until the ATM has caught up.
        let _ = tokio::task::spawn_blocking(|| fs::remove_file(self.path)).await;
    }

    /// Returns the cached plan. Logs a warning and returns `None` if the file is unusable.
    pub(super) fn load(&self) -> Option<(NodePlan, Senders)> {
        self.read().unwrap_or_else(|why| {
            let path = self.path.display();
            warn!(%path, "ignoring the cached server plan and using the configuration file: {why}");
            None
        })
    }

    fn read(&self) -> Result<Option<(NodePlan, Senders)>, String> {
        let mut bytes = Vec::new();
        let read = File::open(&self.path)
            .and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes));
        match read {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.to_string()),
            Ok(length) if length as u64 > BYTES_MAX => return Err("longer than 1 MiB".to_owned()),
            Ok(_) => {}
        }
        let CachedPlan {
            format,
            host,
            plan,
            senders,
        } = serde_json::from_slice(&bytes).map_err(|error| error.to_string())?;
        if format != FORMAT {
            return Err(format!(
                "it has format {format}, but this atmd reads format {FORMAT}"
            ));
        }
        if host != self.host {
            return Err(format!(
                "it belongs to host {host}, but this host is {}",
                self.host
            ));
        }
        Ok(Some((plan, senders)))
    }

    /// Saves `plan` atomically for the next start. Without the `senders`, that would drop their
    /// packets until each ATM has responded. Errors are only logged.
    pub(super) async fn save(&self, plan: NodePlan, senders: Senders) {
        let path = self.path.clone();
        let cached = CachedPlan {
            format: FORMAT,
            host: self.host.clone(),
            plan,
            senders,
        };
        let stored = tokio::task::spawn_blocking(move || store(&path, &cached)).await;
        if let Err(error) = stored.map_err(io::Error::other).flatten() {
            warn!(path = %self.path.display(), %error, "cannot cache the server plan for the next start");
        }
    }
}

fn store(path: &Path, cached: &CachedPlan) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(directory)?;
    atomic_file::write(path, 0o644, &serde_json::to_vec_pretty(cached)?)
}

#[cfg(test)]
mod tests {
    use model::ids::ConfigNumber;

    use super::*;

    fn plan() -> NodePlan {
        NodePlan {
            group: vec![7; 16],
            version: ConfigNumber(12),
            generation: 9,
            part: None,
            atms: vec![("atm1".to_owned(), "10.1.0.1".parse().unwrap())],
        }
    }

    #[tokio::test]
    async fn only_the_same_host_loads_a_saved_plan() {
        let directory = tempfile::tempdir().unwrap();
        let state = directory.path().join("state");
        let cache = PlanCache::new(&state, "serv1".to_owned());
        assert_eq!(cache.load(), None);
        for senders in [
            Senders::new(),
            [(plan().atms[0].1, vec![[10, 2, 0, 1].into()])].into(),
        ] {
            cache.save(plan(), senders.clone()).await;
            assert_eq!(cache.load(), Some((plan(), senders)));
        }
        assert_eq!(PlanCache::new(&state, "serv2".to_owned()).load(), None);
    }

    #[tokio::test]
    async fn a_damaged_file_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let cache = PlanCache::new(directory.path(), "serv1".to_owned());
        cache.save(plan(), Senders::new()).await;
        let good = fs::read_to_string(&cache.path).unwrap();
        for bad in [
            String::new(),
            good[..good.len() / 2].to_owned(),
            good.replace("\"format\": 1", "\"format\": 2"),
            " ".repeat(2 << 20),
        ] {
            fs::write(&cache.path, bad).unwrap();
            assert_eq!(cache.load(), None);
        }
    }
}
