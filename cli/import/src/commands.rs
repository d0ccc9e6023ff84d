//! Reads the command lines of scripts, and recognises those that a built-in `Track` check replaces.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::statement::{millis, number, parse_name};

/// Shell command suffixes that do not affect success or failure.
const IDLE_ENDINGS: [&str; 9] = [
    "2>&1",
    "2>/dev/null",
    "2> /dev/null",
    "&>/dev/null",
    "&> /dev/null",
    ">/dev/null",
    "> /dev/null",
    "|| exit 1",
    "&& exit 0",
];
/// The length of a process name in the kernel (`TASK_COMM_LEN` - 1).
const PROCESS_NAME_MAX: usize = 15;

/// A check that needs no program.
pub(crate) struct BuiltInCheck {
    /// The arguments of a `Track` line.
    pub(crate) text: String,
    /// The command's own time limit.
    pub(crate) timeout_ms: Option<u128>,
}

/// Splits a command into a program and its arguments. Returns `None` if it needs a shell.
pub(crate) fn split(command: &str) -> Option<Vec<String>> {
    let words = split_words(strip_endings(command))?;
    match words.as_slice() {
        [shell, option, inner] if is_shell(shell) && option == "-c" => {
            split_words(strip_endings(inner))
        }
        _ => Some(words),
    }
}

fn strip_endings(command: &str) -> &str {
    let mut command = command.trim();
    while let Some(rest) = IDLE_ENDINGS
        .iter()
        .find_map(|end| command.strip_suffix(end))
    {
        command = rest.trim_end();
    }
    command
}

fn split_words(command: &str) -> Option<Vec<String>> {
    // In bash, this redirection opens a network connection.
    let socket = command.strip_prefix('<').map(str::trim);
    if let Some((host, port)) =
        socket.and_then(|path| path.strip_prefix("/dev/tcp/")?.split_once('/'))
    {
        return Some(["nc", "-z", host, port].map(str::to_owned).into());
    }
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    for c in command.replace("\\\"", "\"").chars() {
        match (quote, c) {
            (None, ' ' | '\t') => words.extend(word.take()),
            (None, '"' | '\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (Some(open), _) if open == c => quote = None,
            (None, '|' | '&' | ';' | '<' | '>' | '(' | ')' | '*' | '!') => return None,
            (None | Some('"'), '$' | '`' | '\\') => return None,
            _ => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    (quote.is_none() && !words.is_empty()).then_some(words)
}

pub(crate) fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

pub(crate) fn is_shell(path: &str) -> bool {
    matches!(file_name(path), "sh" | "bash" | "dash")
}

/// Removes timeout(1) and its options from the start of a command. Returns its limit in
/// milliseconds, and the command that it runs.
pub(crate) fn strip_timeout(words: Vec<String>) -> (Option<u128>, Vec<String>) {
    let mut rest = match words.split_first() {
        Some((program, rest)) if file_name(program) == "timeout" => rest,
        _ => return (None, words),
    };
    loop {
        rest = match rest {
            [option, _, rest @ ..]
                if ["-s", "-k", "--signal", "--kill-after"].contains(&option.as_str()) =>
            {
                rest
            }
            [option, rest @ ..] if option.starts_with('-') => rest,
            [seconds, rest @ ..] if !rest.is_empty() => {
                let Some(limit) = millis(10, 3_600_000)(seconds.trim_end_matches('s')) else {
                    return (None, words);
                };
                let inner = match rest {
                    [shell, option, inner] if is_shell(shell) && option == "-c" => {
                        split_words(strip_endings(inner))
                    }
                    _ => None,
                };
                return (Some(limit), inner.unwrap_or_else(|| rest.to_vec()));
            }
            _ => return (None, words),
        };
    }
}

/// Returns the built-in check that passes exactly when the command does.
pub(crate) fn find_built_in(words: &[String]) -> Option<BuiltInCheck> {
    let (program, arguments) = words.split_first()?;
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match (file_name(program), arguments.as_slice()) {
        ("killall", ["-0", name] | ["-s", "0", name] | ["-q", "-0", name] | ["-0", "-q", name])
        | ("pidof", [name] | ["-s" | "-q", name])
        | ("pgrep", ["-x", name])
        | ("pkill", ["-0", "-x", name] | ["-x", "-0", name]) => check_process(name),
        ("nc" | "ncat" | "netcat", _) => translate_netcat(&arguments),
        ("curl", _) => translate_curl(&arguments),
        _ => None,
    }
}

pub(crate) fn check_process(name: &str) -> Option<BuiltInCheck> {
    let name =
        parse_name(name).filter(|name| name.len() <= PROCESS_NAME_MAX && !name.starts_with('-'))?;
    Some(BuiltInCheck {
        text: format!("process {name}"),
        timeout_ms: None,
    })
}

fn translate_netcat(arguments: &[&str]) -> Option<BuiltInCheck> {
    let Options {
        flags,
        timeout_ms,
        operands,
    } = read_options(arguments, "zvn", 'w')?;
    let [host, port] = operands.as_slice() else {
        return None;
    };
    let (address, port) = (parse_host(host)?, number(1, 65535)(port)?);
    let text = match address == Ipv4Addr::LOCALHOST {
        true => format!("port tcp:{port}"),
        false => format!("port tcp:{port} address={address}"),
    };
    flags
        .contains('z')
        .then_some(BuiltInCheck { text, timeout_ms })
}

fn translate_curl(arguments: &[&str]) -> Option<BuiltInCheck> {
    let arguments = arguments.iter().map(|word| match *word {
        "--silent" => "-s",
        "--show-error" => "-S",
        "--fail" => "-f",
        "--insecure" => "-k",
        "--output" => "-o",
        "--max-time" => "-m",
        other => other,
    });
    let arguments: Vec<&str> = arguments.collect();
    let Options {
        flags,
        timeout_ms,
        operands,
    } = read_options(&arguments, "sSfko", 'm')?;
    let ([url] | [url, "/dev/null"] | ["/dev/null", url]) = operands.as_slice() else {
        return None;
    };
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", *url));
    let port = match scheme {
        "http" => 80,
        // The built-in check does not verify certificates.
        "https" if flags.contains('k') => 443,
        _ => return None,
    };
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    // curl sends a name, even `localhost`, as the Host header. The built-in check sends
    // an address.
    let address: SocketAddr = host
        .parse()
        .or_else(|_| format!("{host}:{port}").parse())
        .ok()?;
    let is_plain = path
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && !b"#\"".contains(&byte));
    // Without --fail, any response is a success.
    let expect = if flags.contains('f') {
        ""
    } else {
        " expect=2xx,3xx,4xx,5xx"
    };
    let text = format!("url {scheme}://{address}/{path}{expect}");
    is_plain.then_some(BuiltInCheck { text, timeout_ms })
}

struct Options<'a> {
    flags: String,
    timeout_ms: Option<u128>,
    operands: Vec<&'a str>,
}

/// Parses short options. Accepts only the `known` flags and the `timeout` option, whose value is in
/// seconds. Returns `None` for any other option.
fn read_options<'a>(arguments: &[&'a str], known: &str, timeout: char) -> Option<Options<'a>> {
    let mut options = Options {
        flags: String::new(),
        timeout_ms: None,
        operands: Vec::new(),
    };
    let mut arguments = arguments.iter().copied();
    while let Some(word) = arguments.next() {
        let Some(mut flags) = word.strip_prefix('-') else {
            options.operands.push(word);
            continue;
        };
        if let Some((before, value)) = flags.split_once(timeout) {
            let value = if value.is_empty() {
                arguments.next()?
            } else {
                value
            };
            (flags, options.timeout_ms) = (before, Some(millis(10, 3_600_000)(value)?));
        }
        if !flags.chars().all(|flag| known.contains(flag)) {
            return None;
        }
        options.flags += flags;
    }
    Some(options)
}

fn parse_host(word: &str) -> Option<IpAddr> {
    match word {
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        _ => word.parse().ok(),
    }
}
