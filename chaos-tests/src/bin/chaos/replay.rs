//! `chaos replay`.

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use chaos_tests::nemesis::Schedule;

use super::privileges;
use super::run::Setting;

/// Options of `chaos replay`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The file `schedule.json` in the report directory of a run
    schedule: PathBuf,
    #[command(flatten)]
    setting: Setting,
}

pub(crate) fn main(args: &Args) -> ExitCode {
    if let Err(code) = privileges::settle() {
        return code;
    }
    let text = fs::read_to_string(&args.schedule).map_err(|error| error.to_string());
    let schedule = text.and_then(|text| Schedule::from_json(&text).map_err(|e| e.to_string()));
    match schedule {
        Ok(schedule) => args.setting.run(&schedule, "replay"),
        Err(why) => {
            eprintln!("error: {}: {why}", args.schedule.display());
            ExitCode::from(2)
        }
    }
}
