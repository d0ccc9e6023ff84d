//! `atmctl completions`: prints a shell's completion script, and fetches names from the cluster for
//! that script.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{ArgMatches, CommandFactory, FromArgMatches};
use clap_complete::Shell;
use conf::{Config, VirtualHost};
use proto::admin::v1;

use super::config;
use crate::args::{Cli, Global};
use crate::error::CliError;
use crate::output;

/// The maximum time that the shell waits for names.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A placeholder for the word at the cursor. It parses as both a name and a version.
const CURSOR: &str = "18446744073709551557";

/// The first line of the function that clap generates for bash and zsh.
const FUNCTION: &str = "_atmctl() {\n";

/// Bash splits words at `:` and `=`, so only the last part of a name is replaced.
const BASH: &str = r#"    local typed=${COMP_LINE:0:COMP_POINT} names
    mapfile -t names < <("$1" completions --names "$typed" 2>/dev/null)
    if [[ ${#names[@]} -gt 0 ]]; then
        typed=${typed##* }
        COMPREPLY=("${names[@]#"${typed%"$2"}"}")
        return 0
    fi
"#;

const ZSH: &str = r#"    local -a names
    names=(${(f)"$($words[1] completions --names "${words[1,CURRENT-1]} $PREFIX" 2>/dev/null)"})
    (( $#names )) && compadd -a names && return
"#;

/// Fish completes the value of `--option=value` by itself.
const FISH: &str = "-a '(atmctl completions --names (commandline -cp) 2>/dev/null \
                    | string replace -r \"^--.*=\" \"\")'";

/// The options whose values are names. Each needs its own rule, because fish applies no other rule
/// when it completes an option's value.
const FISH_OPTIONS: [&str; 8] = [
    "expect-version",
    "like",
    "pool",
    "server",
    "service",
    "to",
    "version",
    "vip",
];

pub(super) fn script(shell: Shell) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "atmctl", &mut script);
    let mut script = String::from_utf8_lossy(&script).into_owned();
    for (known, hook) in [(Shell::Bash, BASH), (Shell::Zsh, ZSH)] {
        if shell == known {
            script = script.replacen(FUNCTION, &format!("{FUNCTION}{hook}"), 1);
        }
    }
    if shell == Shell::Fish {
        let extend = |rule: &str| {
            let has = |option: &&str| rule.contains(&format!(" -l {option} "));
            match rule.ends_with(" -r") && FISH_OPTIONS.iter().any(has) {
                true => format!("{rule} -f {FISH}\n"),
                false => format!("{rule}\n"),
            }
        };
        script = script.lines().map(extend).collect();
        script += &format!("complete -c atmctl {FISH}\n");
    }
    output::print(&script)
}

/// Prints completions for the last word of `line`, if that word names something in the cluster.
/// Prints nothing if the cluster does not respond.
pub(super) async fn names(line: &str) -> Result<(), CliError> {
    let (before, word) = line.rsplit_once(' ').unwrap_or_default();
    let (option, typed) = match word.split_once('=') {
        Some((option, typed)) => (format!("{option}="), typed),
        None if word.starts_with('-') => return Ok(()),
        None => (String::new(), word),
    };
    let marked = format!("{option}{CURSOR}");
    let Some((global, kind)) = parse(before.split_whitespace().chain([marked.as_str()])) else {
        return Ok(());
    };
    let Ok(Ok(current)) = tokio::time::timeout(TIMEOUT, config::fetch(&global, 0, true)).await
    else {
        return Ok(());
    };
    // The shell inserts names into the command line unquoted.
    let is_safe = |it: char| it.is_ascii_alphanumeric() || "-_.:".contains(it);
    let found = candidates(kind, &current).into_iter();
    let found = found.filter(|name| name.starts_with(typed) && name.chars().all(is_safe));
    output::print(&String::from_iter(
        found.map(|name| format!("{option}{name}\n")),
    ))
}

/// The kinds of names that an argument can take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Server,
    Service,
    Pool,
    Atm,
    Vip,
    Version,
    /// A VIP, a service or a server.
    Selection,
}

/// Parses an incomplete command line. Returns its global options, and the kind of name expected at
/// `CURSOR`.
fn parse<'w>(words: impl Iterator<Item = &'w str>) -> Option<(Global, Kind)> {
    let mut words: Vec<&str> = words.collect();
    // Handle `--vip` and `server weight` by hand, because `CURSOR` is not a valid address or
    // weight.
    let stand_in = match words[..] {
        [.., "--vip", CURSOR] => Some(Kind::Vip),
        [.., "weight", CURSOR] => Some(Kind::Server),
        _ => None,
    };
    if stand_in.is_some() {
        words.pop();
    }
    let command = Cli::command().ignore_errors(true);
    let matches = command.try_get_matches_from(words).ok()?;
    let kind = stand_in.or_else(|| kind(&matches, ""))?;
    Some((Global::from_arg_matches(&matches).ok()?, kind))
}

/// Returns the kind of the argument whose value is `CURSOR`. `group` is the top-level subcommand,
/// or empty in the outermost call.
fn kind(matches: &ArgMatches, group: &str) -> Option<Kind> {
    if let Some((name, inner)) = matches.subcommand() {
        return kind(inner, if group.is_empty() { name } else { group });
    }
    let ids = matches.ids().map(clap::Id::as_str);
    let mut marked = ids.filter(|id| {
        let values = matches.try_get_raw(id).ok().flatten();
        values.into_iter().flatten().any(|value| value == CURSOR)
    });
    marked.find_map(|id| match (group, id) {
        (_, "server" | "servers" | "like") | ("server", "name") => Some(Kind::Server),
        (_, "service" | "services") => Some(Kind::Service),
        (_, "pools") => Some(Kind::Pool),
        (_, "to") | ("atm", "name") => Some(Kind::Atm),
        (_, "select") => Some(Kind::Selection),
        ("config", "version" | "expect_version" | "number" | "what") => Some(Kind::Version),
        _ => None,
    })
}

fn candidates(kind: Kind, current: &v1::GetConfigResponse) -> BTreeSet<String> {
    let Some(config) = conf::check("", &current.source).config else {
        return BTreeSet::new();
    };
    let servers = config.servers.iter().map(|it| it.name.clone());
    let services = config.services.iter().map(|it| it.name.clone());
    let hosts = config.virtual_hosts.iter().map(|it| it.host.to_string());
    match kind {
        Kind::Server => servers.collect(),
        Kind::Service => services.collect(),
        Kind::Pool => config
            .server_pools
            .iter()
            .map(|it| it.name.clone())
            .collect(),
        Kind::Atm => config
            .atm_pool
            .atms
            .iter()
            .map(conf::AddAtm::name)
            .collect(),
        Kind::Vip => vips(&config, current),
        Kind::Version => current.versions.iter().map(u64::to_string).collect(),
        Kind::Selection => (servers.chain(services).chain(hosts))
            .chain(vips(&config, current))
            .collect(),
    }
}

fn vips(config: &Config, current: &v1::GetConfigResponse) -> BTreeSet<String> {
    let hosts = config.virtual_hosts.iter();
    let named = hosts.flat_map(VirtualHost::virtual_addresses);
    let resolve = |name: String| {
        let known = current.hosts.iter().find(|it| it.name == name);
        known.map_or(name, |it| it.address.clone())
    };
    named.map(|host| resolve(host.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_argument_at_the_cursor_decides() {
        for (line, expected) in [
            ("status", Some(Kind::Selection)),
            ("-o json server drain a", Some(Kind::Server)),
            ("server drain a --service", Some(Kind::Service)),
            ("server weight", Some(Kind::Server)),
            ("server explain", Some(Kind::Server)),
            ("server add", None),
            ("server add a --pool", Some(Kind::Pool)),
            ("connections --server", Some(Kind::Server)),
            ("atm disable", Some(Kind::Atm)),
            ("failover --to", Some(Kind::Atm)),
            ("trace --vip", Some(Kind::Vip)),
            ("config rollback", Some(Kind::Version)),
            ("config show --version", Some(Kind::Version)),
            ("config apply", None),
            ("server", None),
        ] {
            let words = ["atmctl"].into_iter().chain(line.split(' '));
            let found = parse(words.chain([CURSOR])).map(|(_, kind)| kind);
            assert_eq!(found, expected, "{line}");
        }
    }
}
