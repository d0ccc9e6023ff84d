//! The command line of the check programs: `<program> <server-ip> <port> <socktype>`.
//!
//! The exit status is 0 if the service is healthy, 1 if the check failed, and 2 for a usage error.

use std::ffi::OsString;
use std::fmt;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory as _, FromArgMatches as _, Parser};

use crate::built_in::{BuiltInCheck, Target, Transport};
use crate::certificate::{BadRoots, Roots};
use crate::login::{BadLogin, Login};
use crate::options::{BadOption, Options, Statuses, Tls};
use crate::protocol::{RecordType, checked_name, checked_path};
use crate::{check_within, tls};

const EXIT_CODES: &str =
    "Exit status: 0 healthy, 1 failed (standard error says at which step), 2 wrong usage.";

/// Check whether a service works.
#[derive(Debug, Parser)]
#[command(after_help = EXIT_CODES)]
struct CheckArgs {
    /// The server
    #[arg(value_name = "SERVER-IP")]
    address: IpAddr,

    /// The port of the service
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,

    /// 1 for TCP, 2 for UDP
    #[arg(value_parser = parse_socktype)]
    socktype: Transport,

    /// Use TLS from the first byte [default on the protocol's TLS port]
    #[arg(long, conflicts_with_all = ["starttls", "plain"])]
    tls: bool,

    /// Start TLS with the protocol's own command
    #[arg(long, conflicts_with = "plain")]
    starttls: bool,

    /// Never use TLS
    #[arg(long)]
    plain: bool,

    /// The name to ask for in TLS (SNI) and HTTP (Host)
    #[arg(long, value_name = "NAME", value_parser = parse_server_name)]
    server_name: Option<String>,

    /// Check the certificate against the system's roots
    #[arg(long)]
    verify: bool,

    /// Check the certificate against the roots in this PEM file
    #[arg(long, value_name = "FILE", value_parser = parse_roots)]
    ca_file: Option<Roots>,

    /// The time limit for the whole check, 10ms to 24h
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_timeout)]
    timeout: Duration,

    /// The path to get
    #[arg(long, value_name = "PATH", default_value = "/", value_parser = parse_path)]
    path: String,

    /// The healthy statuses, separated by commas
    #[arg(long, value_name = "STATUSES", default_value = "2xx,3xx")]
    expect: Statuses,

    /// A text that the body must contain
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    expect_body: Option<String>,

    /// Log in with the NAME:PASSWORD in this file, which only its owner may read
    #[arg(long, value_name = "FILE", value_parser = parse_login)]
    login: Option<Login>,

    /// DNS: the name to look up [default: localhost]. gRPC: the service to ask about
    #[arg(long, value_name = "NAME")]
    query: Option<String>,

    /// The type of the records to ask for
    #[arg(long, value_name = "TYPE", default_value = "A")]
    query_type: RecordType,

    /// A text that one record of the answer must have
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    answer: Option<String>,

    /// The database to connect to
    #[arg(long, value_name = "NAME")]
    database: Option<String>,

    /// Fail if the server is a standby
    #[arg(long, value_name = "KIND", value_parser = ["read-only"], requires = "login")]
    standby: Option<String>,
}

/// Returns true if `built_in` supports the named option.
fn supports_option(built_in: BuiltInCheck, option: &str) -> bool {
    use BuiltInCheck::{Connect, Dns, Grpc, Http, Mysql, Postgresql};
    match option {
        "path" | "expect" | "expect_body" => built_in == Http,
        "query" => matches!(built_in, Dns | Grpc),
        "query_type" | "answer" => built_in == Dns,
        "database" | "standby" => matches!(built_in, Postgresql | Mysql),
        "login" => !matches!(built_in, Connect | Dns | Grpc),
        "starttls" => built_in.has_starttls(),
        _ => true,
    }
}

/// Returns the long options of a check, without their dashes.
#[must_use]
pub fn options_of(built_in: BuiltInCheck) -> Vec<String> {
    let command = CheckArgs::command();
    let all = command.get_arguments();
    let own = all.filter(|it| supports_option(built_in, it.get_id().as_str()));
    own.filter_map(|it| Some(it.get_long()?.to_owned()))
        .collect()
}

/// Returns the options that a command line gives to a check. `argv` begins with the program's name.
///
/// # Errors
///
/// Returns the message for a usage error.
pub fn parse_options(built_in: BuiltInCheck, argv: &[OsString]) -> Result<Options, String> {
    let args = parse(built_in, "atm-agent", argv).map_err(|error| error.to_string())?;
    Ok(args.options(built_in))
}

/// Runs the check named by the program name or, failing that, by the first argument. `argv` is the
/// whole command line, including the program name.
#[must_use]
pub fn run(argv: Vec<OsString>) -> ExitCode {
    for (at, word) in argv.iter().enumerate().take(2) {
        if let Some(built_in) = BuiltInCheck::by_program(word) {
            let name = built_in.program().unwrap_or("atm-agent");
            return run_built_in(built_in, name, &argv[at..]);
        }
    }
    for (name, built_in) in BuiltInCheck::NAMES {
        if argv.get(1).is_some_and(|word| word == name) {
            return run_built_in(built_in, name, &argv[1..]);
        }
    }
    let plain = BuiltInCheck::NAMES.map(|(name, _)| name).join(" ");
    let names = BuiltInCheck::PROGRAMS.map(|(name, _)| name).join(" ");
    let usage = format!(
        "Usage: atm-agent <CHECK|AGENT> [OPTIONS] <SERVER-IP> <PORT> <SOCKTYPE>\n\nChecks: {plain}\nAgents: {names}\n"
    );
    if argv.iter().any(|word| word == "--help" || word == "-h") {
        let _ignored = io::stdout().write_all(usage.as_bytes());
        return ExitCode::SUCCESS;
    }
    print_error(format_args!("error: name a check first\n\n{usage}"));
    ExitCode::from(2)
}

/// Parses the command line, runs the check, and prints the reason if it fails.
fn run_built_in(built_in: BuiltInCheck, name: &'static str, argv: &[OsString]) -> ExitCode {
    let args = match parse(built_in, name, argv) {
        Ok(args) => args,
        Err(error) => return print_usage_error(name, &error),
    };
    let target = args.target();
    let options = args.options(built_in);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let failure = match runtime {
        Ok(runtime) => {
            let transaction = check_within(built_in, &target, &options, args.timeout);
            match runtime.block_on(transaction) {
                Ok(()) => return ExitCode::SUCCESS,
                Err(failure) => failure.to_string(),
            }
        }
        Err(error) => format!("start: expected resources for one connection: {error}"),
    };
    print_error(format_args!("{name}: {target}: {failure}\n"));
    ExitCode::FAILURE
}

/// Prints the help text or a usage error. Adds the usage line, which clap omits when only a value
/// is invalid.
fn print_usage_error(name: &'static str, error: &clap::Error) -> ExitCode {
    if !error.use_stderr() {
        error.exit();
    }
    let message = error.to_string();
    if message.contains("Usage: ") {
        print_error(format_args!("{message}"));
    } else {
        let usage = CheckArgs::command()
            .name(name)
            .bin_name(name)
            .render_usage();
        print_error(format_args!("{}\n\n{usage}\n", message.trim_end()));
    }
    ExitCode::from(2)
}

/// Writes to standard error. Ignores write errors so that the program still exits with the right
/// status.
fn print_error(text: fmt::Arguments<'_>) {
    let _ignored = io::stderr().lock().write_fmt(text);
}

fn parse(
    built_in: BuiltInCheck,
    name: &'static str,
    argv: &[OsString],
) -> Result<CheckArgs, clap::Error> {
    let ids: Vec<String> = CheckArgs::command()
        .get_arguments()
        .map(|argument| argument.get_id().to_string())
        .collect();
    let foreign = || ids.iter().filter(|id| !supports_option(built_in, id));
    let mut command = CheckArgs::command().name(name).bin_name(name);
    for id in foreign() {
        command = command.mut_arg(id, |argument| argument.hide(true));
    }
    if built_in == BuiltInCheck::Dns {
        command = command.mut_arg("query", |argument| argument.value_parser(parse_query));
    }
    let matches = command.clone().try_get_matches_from(argv)?;
    let was_given = |id: &&String| matches.value_source(id) == Some(ValueSource::CommandLine);
    if let Some(id) = foreign().find(was_given) {
        let message = format!("{name} has no option --{}", id.replace('_', "-"));
        return Err(command.error(ErrorKind::UnknownArgument, message));
    }
    CheckArgs::from_arg_matches(&matches)
}

impl CheckArgs {
    fn target(&self) -> Target {
        Target {
            address: self.address,
            port: self.port,
            transport: self.socktype,
        }
    }

    fn options(&self, built_in: BuiltInCheck) -> Options {
        let tls = match (self.tls, self.starttls, self.plain) {
            (true, _, _) => Tls::Implicit,
            (_, true, _) => Tls::StartTls,
            (_, _, true) => Tls::None,
            (false, false, false) => Tls::usual(built_in, self.socktype, self.port),
        };
        let text = self.expect_body.as_ref().or(self.answer.as_ref());
        Options {
            tls,
            server_name: self.server_name.clone(),
            verify: (self.ca_file.clone()).or(self.verify.then_some(Roots::System)),
            path: self.path.clone(),
            expect: self.expect.clone(),
            expect_text: text.map(|text| text.as_bytes().to_vec()),
            query: self.query.clone(),
            query_type: self.query_type,
            database: self.database.clone(),
            standby_text: self.standby.clone().map(String::into_bytes),
            login: self.login.clone(),
            ..Options::default()
        }
    }
}

fn parse_socktype(text: &str) -> Result<Transport, String> {
    let socktype = text.parse().ok().and_then(Transport::by_socktype);
    socktype.ok_or_else(|| "1 is TCP, 2 is UDP".to_owned())
}

fn parse_server_name(text: &str) -> Result<String, BadOption> {
    tls::server_name(text).map(|_| text.to_owned())
}

fn parse_login(path: &str) -> Result<Login, BadLogin> {
    Login::read(Path::new(path))
}

fn parse_roots(path: &str) -> Result<Roots, BadRoots> {
    Roots::read(Path::new(path))
}

fn parse_path(text: &str) -> Result<String, BadOption> {
    checked_path(text).map(str::to_owned)
}

fn parse_query(text: &str) -> Result<String, BadOption> {
    checked_name(text).map(|_| text.to_owned())
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    const BOUNDS: std::ops::RangeInclusive<Duration> =
        Duration::from_millis(10)..=Duration::from_secs(24 * 60 * 60);
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let number: u64 = digits
        .parse()
        .map_err(|_| "write 10s, 500ms, or seconds".to_owned())?;
    let duration = match &text[digits.len()..] {
        "ms" => Duration::from_millis(number),
        "" | "s" => Duration::from_secs(number),
        "m" => Duration::from_secs(number.saturating_mul(60)),
        "h" => Duration::from_secs(number.saturating_mul(60 * 60)),
        unit => return Err(format!("{unit} is not a unit: use ms, s, m or h")),
    };
    if BOUNDS.contains(&duration) {
        Ok(duration)
    } else {
        Err("10ms to 24h".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_a_unit_and_bounds() {
        for (text, duration) in [
            ("10s", Duration::from_secs(10)),
            ("10", Duration::from_secs(10)),
            ("10ms", Duration::from_millis(10)),
            ("2m", Duration::from_secs(120)),
            ("24h", Duration::from_secs(86400)),
        ] {
            assert_eq!(parse_timeout(text), Ok(duration), "{text}");
        }
        for text in [
            "",
            "s",
            "-1s",
            "1.5s",
            "1d",
            "9ms",
            "0",
            "25h",
            "99999999999999999999s",
            "18446744073709551615h",
        ] {
            assert!(parse_timeout(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_command_line_is_well_formed() {
        CheckArgs::command().debug_assert();
    }
}
