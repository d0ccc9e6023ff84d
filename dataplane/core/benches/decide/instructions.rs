//! Counts the instructions per frame with callgrind, and compares them with the baseline in
//! `instructions.txt`. The counts are deterministic, so any slowdown is noticed.

use std::fmt::Write as _;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use super::{Bench, FRAMES, SCENARIOS};

/// The number of frames measured for each line of the baseline.
const DECISIONS: u32 = 2048;
const CONNECTIONS: u32 = 10_000;
const ROUNDS: usize = 2;
/// Relative differences from the baseline up to this value are ignored.
const TOLERANCE: f64 = 0.01;
const FILE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/benches/decide/instructions.txt"
);

/// The workload for callgrind, which writes one dump for each call of `Bench::decide_all`.
pub(crate) fn decide() {
    for scenario in &SCENARIOS {
        let mut bench = Bench::new(scenario, CONNECTIONS, DECISIONS);
        // Count only the last round, when the tables have stopped growing. The cost of an
        // allocation depends on earlier allocations, and even on the length of file names.
        for round in 0..ROUNDS {
            bench.round(u32::try_from(round).unwrap());
        }
    }
}

/// Compares the counts with the baseline or, with `renew`, rewrites it.
pub(crate) fn compare(renew: bool) -> ExitCode {
    let compiler = Command::new("rustc").arg("--version").output().unwrap();
    let compiler = String::from_utf8(compiler.stdout).unwrap();
    let compiler = format!("{}, {}", compiler.trim(), std::env::consts::ARCH);
    let known = std::fs::read_to_string(FILE).unwrap();
    let known_compiler = known.lines().next().unwrap_or_default();
    if !renew && compiler != known_compiler {
        println!(
            "skipped: instructions are known of {known_compiler}, and this is {compiler}: `make test-extra ONLY=instructions RENEW=yes` at a \
             commit that is known to be good"
        );
        return ExitCode::SUCCESS;
    }
    let Some(counts) = count() else {
        println!("skipped: no valgrind, so instructions are not counted");
        return ExitCode::SUCCESS;
    };
    let lines = SCENARIOS
        .iter()
        .flat_map(|scenario| FRAMES.map(|frame| format!("{frame:<6}{:<12}", scenario.name)));
    let mut found = format!("{compiler}\n");
    let mut differences = 0;
    for (name, count) in lines.zip(counts) {
        writeln!(found, "{name}{count:>8.1}").unwrap();
        let before = known.lines().find_map(|line| line.strip_prefix(&name));
        let before: f64 = before.map_or(0.0, |before| before.trim().parse().unwrap());
        if !renew && (count - before).abs() > before * TOLERANCE {
            differences += 1;
            println!("{name} takes {count:.1} instructions a frame instead of {before:.1}");
        }
    }
    if renew {
        std::fs::write(FILE, found).unwrap();
    } else if differences > 0 {
        println!(
            "If that is right: `make test-extra ONLY=instructions RENEW=yes`, and the commit says why."
        );
        return ExitCode::FAILURE;
    } else {
        println!(
            "each of {} decisions takes as many instructions as before",
            SCENARIOS.len() * FRAMES.len()
        );
    }
    ExitCode::SUCCESS
}

/// Returns the instructions per frame for each line of the baseline, or `None` without valgrind.
fn count() -> Option<Vec<f64>> {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("callgrind");
    let _not_there = std::fs::remove_dir_all(&folder);
    std::fs::create_dir_all(&folder).unwrap();
    let output = Command::new("valgrind")
        .arg("--tool=callgrind")
        .arg("--toggle-collect=decide::Bench::decide_all")
        .arg("--dump-after=decide::Bench::decide_all")
        .arg(format!("--callgrind-out-file={}/part", folder.display()))
        .arg(std::env::current_exe().unwrap())
        .args(["--bench", "--decide"])
        // Raise glibc's per-thread cache limit, so the counts do not depend on earlier frees.
        .env("GLIBC_TUNABLES", "glibc.malloc.tcache_count=65535")
        .stdin(Stdio::null())
        .output()
        .ok()?;
    assert!(output.status.success(), "{output:?}");
    // callgrind numbers its dumps from 1.
    let parts = (0..SCENARIOS.len()).flat_map(|scenario| {
        let first = (scenario * ROUNDS + ROUNDS - 1) * FRAMES.len() + 1;
        first..first + FRAMES.len()
    });
    let counts = parts.map(|part| {
        let part = std::fs::read_to_string(folder.join(format!("part.{part}"))).unwrap();
        let total = part.lines().find_map(|line| line.strip_prefix("totals: "));
        let total: f64 = total.unwrap().trim().parse().unwrap();
        total / f64::from(DECISIONS)
    });
    Some(counts.collect())
}
