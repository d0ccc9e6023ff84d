//! A chaos run: starts a cluster and workloads, injects faults, heals them, requires recovery, and
//! checks the history.
//!
//! A run leaves a report directory with `history.jsonl`, `schedule.json`, the judgement, a picture
//! (`run.svg`) and the lab's logs. These suffice to check it again or replay it.

mod error;
mod faults;
mod interrupt;
mod judge;
mod live;
mod options;
mod picture;
mod progress;
mod soak;
mod usage;

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::thread;
use std::time::Duration;

pub use error::RunError;
pub use interrupt::Interrupt;
pub use judge::{HISTORY_FILE, Judgement, PICTURE_FILE, SCHEDULE_FILE, check, judge};
pub use options::{Faults, Options, UnknownFault};
pub use soak::{USAGE_PICTURE_FILE, soak};

use crate::cluster::{Cluster, fast_configuration, only_lines};
use crate::history::{Op, Recorder};
use crate::injectors::Injectors;
use crate::lab::{
    ATMD, Lab, LabError, RoutingDaemon, program, with_all_active, with_floating, with_routing,
    with_tie_breaker,
};
use crate::nemesis::{Family, Schedule, Stop};
use crate::observer::Sender;
use crate::workload::{self, LOG_FILTER, Workloads};
use live::Live;
use progress::Screen;

/// Number of servers. Several are needed to detect a connection that moves to the wrong server.
pub const SERVERS: usize = 3;

/// Time limit for recovery after healing. It allows for TCP's backoff after a long outage.
const HEALED_MAX: Duration = Duration::from_secs(60);

/// The time for which new connections are opened after healing.
const AFTER: Duration = Duration::from_secs(1);

/// The floating address of a pair, and the interval at which each ATM sends from it.
const FLOATING: (IpAddr, Duration) = (
    IpAddr::V4(Ipv4Addr::new(10, 1, 0, 80)),
    Duration::from_millis(5),
);

/// Runs `schedule` and checks the history. The lab is down when this returns.
pub fn run(
    options: &Options,
    schedule: &Schedule,
    interrupt: &Interrupt,
) -> Result<Judgement, RunError> {
    let missing = play(options, schedule, str::to_owned, interrupt, |_, _, _| ())?;
    judge(&options.report, missing)
}

/// Runs `schedule` and returns the failed expectations. `watch` runs beside the faults, and must
/// return when it is stopped.
fn play(
    options: &Options,
    schedule: &Schedule,
    edit_conf: fn(&str) -> String,
    interrupt: &Interrupt,
    watch: impl FnOnce(&Cluster, &Recorder, &Stop) + Send,
) -> Result<Vec<String>, RunError> {
    let report = &options.report;
    fs::create_dir_all(report).map_err(RunError::file("create", report))?;
    let file = report.join(SCHEDULE_FILE);
    fs::write(&file, schedule.to_json()).map_err(RunError::file("write", &file))?;
    let families: Vec<Family> = schedule
        .faults()
        .iter()
        .map(|(_, fault, ..)| fault.family())
        .collect();
    let cluster = start(options, schedule, edit_conf, &families)?;
    let recorder = Recorder::create(&report.join(HISTORY_FILE))?;
    let time = Duration::from_millis(schedule.length_ms);
    let workloads = workload::Options {
        // Lease times from faked clocks cannot be compared.
        leases: !families.contains(&Family::Clock),
        ..workload::Options::new(schedule.seed, time)
    };
    let workloads = Workloads::start(&cluster, &recorder, &workloads)?;
    let sender = || Sender::start(cluster.lab(), FLOATING.0, FLOATING.1);
    let _sender = (options.atms == 2).then(sender).transpose()?;
    let screen = Screen::new(time);
    let mut live = Live::new(workloads, screen, interrupt.clone());
    let stop = Stop::new();
    thread::scope(|scope| {
        scope.spawn(|| watch(&cluster, &recorder, &stop));
        let inject = || faults::inject(schedule, &cluster, &recorder, &mut live);
        let injected = catch_unwind(AssertUnwindSafe(inject));
        stop.stop();
        injected.unwrap_or_else(|panic| resume_unwind(panic));
    });
    recorder.fact(Op::Mark {
        text: "all healed".to_owned(),
    });
    demand(&cluster, &mut live);
    let mut missing = live.finish();
    recorder.finish()?;
    if interrupt.is_wanted() {
        missing.push("it was interrupted".to_owned());
    }
    missing.extend(logged(&cluster, "panicked at", "panicked")?);
    if schedule.needs_keys() {
        let notice = "without certificates, hosts are identified by IP address only";
        missing.extend(logged(&cluster, notice, "ran without certificates")?);
    }
    Ok(missing)
}

/// Sysctls that make TCP retransmit at least once a second and keep trying for minutes. With the
/// default backoff, a connection could stay silent for a minute after a long outage.
const TCP: [(&str, &str); 3] = [
    ("/proc/sys/net/ipv4/tcp_rto_max_ms", "1000"),
    ("/proc/sys/net/ipv4/tcp_retries2", "250"),
    // Without the backoff, a server would give up a handshake after 6 s instead of 63 s.
    ("/proc/sys/net/ipv4/tcp_synack_retries", "62"),
];

fn start(
    options: &Options,
    schedule: &Schedule,
    edit_conf: fn(&str) -> String,
    families: &[Family],
) -> Result<Cluster, RunError> {
    let mut conf = only_lines(&fast_configuration(options.atms, SERVERS)?)?;
    let mut builder = Lab::builder();
    if options.routed {
        conf = with_all_active(&with_routing(&conf).map_err(LabError::from)?);
        builder = builder.routed(Some(RoutingDaemon::Bird));
    } else {
        builder = builder.rogue();
    }
    if options.atms == 2 {
        conf = with_tie_breaker(&conf).map_err(LabError::from)?;
        conf = with_floating(&conf, &[FLOATING.0]);
        builder = builder.gateway();
    }
    let settings = format!("log = {LOG_FILTER:?}\nlog_format = \"json\"\n");
    builder = builder
        .conf(edit_conf(&conf))
        .dir(options.report.join("lab"))
        .settings(settings);
    if schedule.needs_switch() {
        builder = builder.switch(schedule.seed);
    }
    let mut injectors = Injectors::default();
    if families.contains(&Family::Disk) || families.contains(&Family::Power) {
        injectors = Injectors::for_disk_faults();
    }
    injectors.faulty_clock = families.contains(&Family::Clock);
    let (daemon, env) = match &options.daemon {
        Some((daemon, env)) => (daemon.clone(), env.clone()),
        None => (program(ATMD)?, Vec::new()),
    };
    let prepare = |lab: &Lab| match schedule.needs_keys() {
        true => lab.give_new_keys(),
        false => Ok(()),
    };
    let cluster = Cluster::start_running(builder, &daemon, &env, &injectors, prepare)?.unchecked();
    retransmit_often(cluster.lab())?;
    Ok(cluster)
}

/// Applies [`TCP`] to all hosts but the ATMs.
pub(crate) fn retransmit_often(lab: &Lab) -> Result<(), LabError> {
    for host in lab.hosts().iter().filter(|host| !host.is_atm()) {
        host.in_netns(|| {
            for (path, value) in TCP {
                // Older kernels lack this setting, so connections may stall for longer there.
                let _ = fs::write(path, value);
            }
        })?;
    }
    Ok(())
}

/// Checks that the cluster works again after healing.
fn demand(cluster: &Cluster, live: &mut Live) {
    let whole = cluster.wait_until_whole(HEALED_MAX);
    if let Err(error) = whole {
        live.missing.push(error.to_string());
    }
    // New connections must work too.
    live.workloads.before_fault();
    live.watch(AFTER);
    live.workloads.settle();
    if let Err(missing) = live.workloads.demand(HEALED_MAX) {
        live.missing.push(missing);
    }
}

/// Returns the first line that contains `words` from each daemon's log. `what` describes the event
/// that such a line indicates.
pub(crate) fn logged(cluster: &Cluster, words: &str, what: &str) -> Result<Vec<String>, RunError> {
    let mut found = Vec::new();
    for host in cluster.lab().hosts() {
        let log = host.log(ATMD);
        if !log.exists() {
            continue;
        }
        let file = File::open(&log).map_err(RunError::file("read", &log))?;
        for line in BufReader::new(file).split(b'\n') {
            let line = line.map_err(RunError::file("read", &log))?;
            let line = String::from_utf8_lossy(&line);
            if line.contains(words) {
                found.push(format!("{} {what}: {line}", host.name()));
                break;
            }
        }
    }
    Ok(found)
}
