//! Reads lease intervals and epochs from the ATMs' logs as they grow.
//!
//! atmd logs an event with the target `lease` when its deadline moves (`held`), when it gives the
//! lease up (`ended`), when it applies an epoch (`begun`), and when it claims one (`claimed`).
//! Times are CLOCK_BOOTTIME.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;

use serde::Deserialize;

use crate::clock::{boottime_ns, monotonic_ns};
use crate::history::{Lease, Op, Ownership, Recorder};
use crate::lab::{ATMD, Host, Lab};

/// The log filter that makes atmd log its lease events.
pub(crate) const LOG_FILTER: &str = "info,openraft=error,h2=error,lease=trace";

/// Longer log lines are skipped. Lease events are much shorter.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Reads the logs of all ATMs.
pub(crate) struct Leases {
    logs: Vec<Log>,
    recorder: Recorder,
    /// Whether timestamps from different ATMs can be compared.
    comparable: bool,
    /// CLOCK_BOOTTIME minus CLOCK_MONOTONIC: how long the machine was suspended.
    boot_offset_ns: i128,
    /// The host of each ATM, by its name in the configuration.
    hosts: BTreeMap<String, String>,
    /// Log index of each BeginEpoch.
    begun: BTreeMap<u64, u64>,
}

struct Log {
    host: String,
    path: PathBuf,
    read: u64,
    rest: Vec<u8>,
    held: Option<Lease>,
}

#[derive(Deserialize)]
struct Line {
    target: String,
    fields: Fields,
}

#[derive(Deserialize)]
struct Fields {
    message: String,
    now_ns: u64,
    #[serde(default)]
    until_ns: u64,
    #[serde(default)]
    epoch: u64,
    #[serde(default)]
    index: u64,
    #[serde(default)]
    atm: String,
    #[serde(default)]
    applied_ns: u64,
    #[serde(default)]
    table_ns: u64,
    #[serde(default)]
    alone: bool,
}

impl Leases {
    /// Follows the logs of the ATMs of `lab`. If their times are not `comparable`, only epochs are
    /// recorded.
    pub(crate) fn new(lab: &Lab, recorder: Recorder, comparable: bool) -> Self {
        let atms: Vec<_> = lab.hosts().into_iter().filter(Host::is_atm).collect();
        let logs = atms.iter().map(|host| Log {
            host: host.name().to_owned(),
            path: host.log(ATMD),
            read: 0,
            rest: Vec::new(),
            held: None,
        });
        let record = lab.record();
        let hosts = record.hosts.into_iter();
        Self {
            logs: logs.collect(),
            recorder,
            comparable,
            boot_offset_ns: i128::from(boottime_ns()) - i128::from(monotonic_ns()),
            hosts: hosts
                .filter_map(|host| Some((host.written?, host.name)))
                .collect(),
            begun: BTreeMap::new(),
        }
    }

    /// Reads new log lines.
    pub(crate) fn follow(&mut self) -> io::Result<()> {
        for at in 0..self.logs.len() {
            let Some(log) = self.logs.get_mut(at) else {
                continue;
            };
            let lines = log.lines()?;
            for line in lines {
                self.take(at, &line);
            }
        }
        Ok(())
    }

    /// Reads the rest of the logs and records the open intervals.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.follow()?;
        for log in &mut self.logs {
            if let Some(lease) = log.held.take() {
                self.recorder.fact(Op::Lease(lease));
            }
        }
        Ok(())
    }

    fn take(&mut self, at: usize, line: &Line) {
        let fields = &line.fields;
        let now_ns = self.monotonic(fields.now_ns);
        let until_ns = self.monotonic(fields.until_ns);
        let Some(log) = self.logs.get_mut(at) else {
            return;
        };
        match fields.message.as_str() {
            "held" | "ended" | "claimed" if !self.comparable => {}
            "held" => {
                match &mut log.held {
                    // If the previous interval has not expired yet, extend it.
                    Some(lease) if lease.epoch == fields.epoch && now_ns <= lease.until_ns => {
                        lease.until_ns = lease.until_ns.max(until_ns);
                    }
                    held => {
                        let lease = Lease {
                            atm: log.host.clone(),
                            epoch: fields.epoch,
                            from_ns: now_ns,
                            until_ns,
                            revoked_ns: None,
                        };
                        if let Some(mut over) = held.replace(lease) {
                            // An ATM that rejoins its cluster moves straight to a new epoch, so end
                            // the old lease here.
                            if over.epoch < fields.epoch && now_ns < over.until_ns {
                                over.revoked_ns = Some(now_ns);
                            }
                            self.recorder.fact(Op::Lease(over));
                        }
                    }
                }
            }
            "ended" => {
                if let Some(lease) = log.held.take() {
                    self.recorder.fact(Op::Lease(Lease {
                        revoked_ns: Some(now_ns),
                        ..lease
                    }));
                }
            }
            "begun" => {
                self.begun.insert(fields.epoch, fields.index);
                let named = self.hosts.get(&fields.atm);
                let op = Op::Epoch {
                    epoch: fields.epoch,
                    atm: named.unwrap_or(&fields.atm).clone(),
                    index: fields.index,
                    seen_by: log.host.clone(),
                    alone: fields.alone,
                };
                let at_ns = if self.comparable {
                    now_ns
                } else {
                    monotonic_ns()
                };
                self.recorder.fact_at(at_ns, op);
            }
            "claimed" => {
                // An ATM must apply its BeginEpoch entry before it claims the epoch. If it did not,
                // use index 0 so that the checker fails.
                let index = self.begun.get(&fields.epoch).copied().unwrap_or(0);
                let atm = log.host.clone();
                let table_ns = self.monotonic(fields.table_ns);
                let ownership = Ownership {
                    atm,
                    epoch: fields.epoch,
                    index,
                    applied_ns: self.monotonic(fields.applied_ns),
                    // `table_ns` is read after a barrier, so the table includes every applied
                    // entry.
                    table_index: index,
                    table_ns,
                    claimed_ns: Some(now_ns),
                };
                self.recorder
                    .fact_at(now_ns, Op::Ownership(Box::new(ownership)));
            }
            _ => {}
        }
    }

    fn monotonic(&self, boot_ns: u64) -> u64 {
        u64::try_from(i128::from(boot_ns) - self.boot_offset_ns).unwrap_or(0)
    }
}

impl Log {
    fn lines(&mut self) -> io::Result<Vec<Line>> {
        let mut file = match File::open(&self.path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        file.seek(SeekFrom::Start(self.read))?;
        let read = file.read_to_end(&mut self.rest)?;
        self.read += u64::try_from(read).unwrap_or(u64::MAX);
        let end = self.rest.iter().rposition(|byte| *byte == b'\n');
        let rest = self.rest.split_off(end.map_or(0, |end| end + 1));
        let whole = std::mem::replace(&mut self.rest, rest);
        if self.rest.len() > LINE_BYTES_MAX {
            self.rest.clear();
        }
        let lines = whole.split(|byte| *byte == b'\n');
        // Skip other targets and panic messages, which have other formats.
        let lines = lines.filter_map(|line| serde_json::from_slice::<Line>(line).ok());
        Ok(lines.filter(|line| line.target == "lease").collect())
    }
}
