//! The arguments of the commands that take a server out of rotation and bring it back.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::Comment;

/// The default of `--for`.
const WAIT_DEFAULT: Duration = Duration::from_mins(10);

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct WaitOptions {
    /// Return only when the servers are drained, or after `enable` when they serve
    #[arg(long)]
    pub(crate) wait: bool,
    /// How long to wait, such as 90s or 1h [default: 10m, after any deadline]
    #[arg(long = "for", value_name = "TIME", requires = "wait", value_parser = humantime::parse_duration, allow_hyphen_values = true)]
    time: Option<Duration>,
}

impl WaitOptions {
    /// Returns how long to wait, or `None` without `--wait`.
    pub(crate) fn time(self, deadline: Option<Duration>) -> Option<Duration> {
        let default = WAIT_DEFAULT.saturating_add(deadline.unwrap_or_default());
        self.wait.then(|| self.time.unwrap_or(default))
    }
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct DrainOptions {
    /// Also send sticky clients to other servers
    #[arg(long)]
    pub(crate) all: bool,
    /// Reset both ends of the connections that are left after this time, such as 5m or 0s
    #[arg(long, value_name = "TIME", value_parser = parse_deadline, allow_hyphen_values = true)]
    pub(crate) deadline: Option<Duration>,
    #[command(flatten)]
    pub(crate) wait: WaitOptions,
}

impl DrainOptions {
    pub(crate) fn deadline_ms(self) -> Option<u64> {
        let to_ms = |it: Duration| it.as_millis().try_into().unwrap_or(u64::MAX);
        self.deadline.map(to_ms)
    }
}

fn parse_deadline(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text).map_err(|error| error.to_string())? {
        time if time <= Duration::from_hours(30 * 24) => Ok(time),
        _ => Err("must be at most 30 days".to_owned()),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum OwnServerCommand {
    /// Stop new connections, except those of sticky clients
    Drain {
        /// Only this service of the server
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
        #[command(flatten)]
        drain: DrainOptions,
        #[command(flatten)]
        comment: Comment,
    },
    /// Undo a drain; only an operator can undo `disable`
    Enable {
        /// Only this service of the server
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
        #[command(flatten)]
        wait: WaitOptions,
        #[command(flatten)]
        comment: Comment,
    },
    /// Remove the server from the configuration, as a new version; its connections continue
    Remove {
        #[command(flatten)]
        comment: Comment,
    },
}
