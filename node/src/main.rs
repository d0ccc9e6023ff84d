//! `atmd`, the daemon that runs on every host of the cluster.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use node::{App, DEFAULT_PATH, Failure, Linux, Settings};
use rustix::fs::Mode;
use rustix::process::umask;
use sd_notify::NotifyState;

/// The time that the exit waits for work on files. On a hung file system, that never ends.
const BLOCKING_WORK_TIMEOUT: Duration = Duration::from_secs(5);

/// The time in which a daemon that is ready joins its group, and loads its BPF programs.
const STARTUP: Duration = Duration::from_secs(5);

/// Run this host as an ATM, a server or both, as the configuration says.
#[derive(Debug, Parser)]
#[command(name = "atmd", version)]
struct Args {
    /// The settings of this host
    #[arg(long, value_name = "FILE", default_value = DEFAULT_PATH)]
    config: PathBuf,
    /// The name of this host in the configuration; overrides `name` in the settings
    #[arg(long)]
    name: Option<String>,
    /// Check atmd.toml and clusterserver.conf against this host, print its roles, and exit
    #[arg(long)]
    check: bool,
    /// Have the running atmd apply clusterserver.conf, and fail unless it is then in force
    #[arg(long, conflicts_with_all = ["check", "recover", "clean_up"])]
    reload: bool,
    /// Form a new cluster from this ATM's data alone. Use only if a majority of the ATMs is
    /// permanently lost and all other ATMs are off. NAME is this ATM's name in its AddAtm line
    #[arg(long, value_name = "NAME", conflicts_with = "check")]
    recover: Option<String>,
    /// Let this ATM found a new cluster by itself at its next start, as `atmctl init` does
    #[arg(long, conflicts_with_all = ["check", "reload", "recover", "clean_up"])]
    found: bool,
    /// Undo all network changes that atmd has left on this host
    #[arg(long, conflicts_with = "check")]
    clean_up: bool,
    /// Run as the privileged helper of the atmd on standard input
    #[arg(long, hide = true)]
    helper: bool,
}

fn main() -> ExitCode {
    let args = Args::parse();
    if std::process::id() == 1 {
        return ExitCode::from(node::run_as_first_process());
    }
    ExitCode::from(node::run_process(|| try_main(&args)))
}

fn try_main(args: &Args) -> Result<(), Failure> {
    // Tighten the inherited umask, so that other users cannot modify our files or connect to a
    // newly created socket.
    let others = Mode::WGRP | Mode::WOTH;
    umask(umask(others) | others);
    let mut settings = Settings::load(&args.config)?;
    settings.name = args.name.clone().or(settings.name);
    if args.helper {
        return node::run_helper(settings, &args.config);
    }
    // These two leave the data directory as it is, and a reload needs root for the admin socket.
    if !args.check && !args.reload {
        node::drop_root(&settings)?;
    }
    node::limit_allocator(&settings);
    let runtime = node::runtime(&settings).map_err(Failure::runtime)?;
    let outcome = runtime.block_on(async {
        let report = if args.check {
            App::check(&settings, &Linux).await?
        } else if args.reload {
            App::reload(&settings, &Linux).await?
        } else if let Some(name) = &args.recover {
            App::recover(&settings, name, Arc::new(Linux)).await?
        } else if args.found {
            App::found(&settings, &Linux).await?
        } else if args.clean_up {
            App::clean_up(&settings).await?
        } else {
            return run_daemon(settings).await;
        };
        // Ignore write errors, because the exit status carries the result.
        let _ = writeln!(io::stdout(), "{}", report.join("\n"));
        Ok(())
    });
    runtime.shutdown_timeout(BLOCKING_WORK_TIMEOUT);
    outcome
}

async fn run_daemon(settings: Settings) -> Result<(), Failure> {
    node::init_telemetry(&settings);
    let (stop, hangup) = (node::stop_signals()?, node::hangup()?);
    let app = App::start(settings, Arc::new(Linux)).await?;
    app.reload_at(hangup);
    // These notifications have no effect outside systemd.
    let _ = sd_notify::notify(&[NotifyState::Ready]);
    tokio::spawn(async {
        tokio::time::sleep(STARTUP).await;
        node::release_startup_pages();
    });
    let describe = app.role_describer();
    let mut outcome = Ok(());
    app.run(async {
        tokio::select! {
            () = stop => {}
            () = show_role(describe) => {}
            failure = node::helper_failure() => outcome = Err(failure),
        }
        let _ = sd_notify::notify(&[NotifyState::Stopping, NotifyState::Status("stopping")]);
    })
    .await?;
    outcome
}

/// Keeps the `Status:` line of `systemctl status atmd` up to date. Never returns.
async fn show_role(describe: impl Fn() -> String) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return std::future::pending().await;
    }
    let mut shown = String::new();
    loop {
        // A line break would begin another assignment of sd_notify(3).
        let role = describe().replace(char::is_control, " ");
        if role != shown && sd_notify::notify(&[NotifyState::Status(&role)]).is_ok() {
            shown = role;
        }
        node::next_second().await;
    }
}
