//! Translates scripts within the limits of ADR-0028, and writes the `Notify` lines.
//!
//! An operator's script keeps its user, and must be listed in atmd.toml. A general tool such as
//! `systemctl` is never listed, because the configuration could then run it as root. Such a tool
//! runs as `nobody` if that is enough, and otherwise needs a wrapper script.

use std::collections::BTreeSet;
use std::path::Path;

use crate::commands::{self, file_name, is_shell};
use crate::comments::{TODO, wrap};
use crate::input;
use crate::routers::{Line, Router};
use crate::statement::{Statement, parse_name, parse_path, quote_text};

/// The default of `programs` in atmd.toml.
pub(crate) const DIRECTORY: &str = "/etc/clusterserver/programs";
/// Tools that check something without privileges.
const UNPRIVILEGED: &str = "[ curl dig echo exit false grep host nc ncat nslookup pg_isready \
                            pgrep pidof ps redis-cli test true wc";
const STAYS: &str =
    "No built-in check means exactly this, so the command stays. It runs as nobody.";
const CLAIM: &str = "If this script has a provider move an address, replace it with a `Claim` line \
                     in that address's VirtualHost, which repeats and checks the call. A pair then \
                     needs a third host that only votes: `AddAtm ADDRESS witness`.";

/// The notify keywords in the order in which keepalived runs them, each with its `on=` option.
const HOOKS: [(&str, &str); 5] = [
    ("notify_master", " on=master"),
    ("notify_backup", " on=backup"),
    ("notify_fault", " on=fault"),
    ("notify_stop", " on=stop"),
    ("notify", ""),
];

/// The scripts that the translated configuration refers to.
#[derive(Default)]
pub(crate) struct Programs {
    /// The programs that atmd.toml has to list.
    pub(crate) listed: BTreeSet<String>,
    pub(crate) has_scripts: bool,
    pub(crate) has_notify: bool,
    /// True if there is a script for one state, such as `notify_master`.
    pub(crate) has_hooks: bool,
    /// True if a script runs as root because the original names no user.
    pub(crate) assumes_root: bool,
}

impl Programs {
    /// Translates the command of a `vrrp_script` into the arguments of `Track program`.
    /// `words` are those of the command, unless it needs a shell.
    pub(crate) fn add_check(
        &mut self,
        router: &Router<'_>,
        script: &Statement,
        line: &Statement,
        words: Option<Vec<String>>,
    ) -> Option<String> {
        let user = script.find("user").and_then(|line| take_user(line, 1));
        let Some(mut words) = words else {
            return translate_pipeline(line);
        };
        if words.len() > 2 && file_name(&words[0]) == "pkill" && words[1] == "-0" {
            // Replace pkill with pgrep, which finds the same processes without permission to send
            // signals.
            words.remove(0);
            words[0] = "pgrep".to_owned();
        }
        let (name, arguments) = (file_name(&words[0]), &words[1..]);
        if matches!(name, "[" | "exit") {
            return translate_pipeline(line);
        }
        if is_unprivileged(&words.join(" ")) {
            let path = parse_path(&words[0]).unwrap_or_else(|| format!("/usr/bin/{name}"));
            let command = format!("{path}{}", write_arguments(arguments)?);
            line.note(STAYS);
            return Some(command);
        }
        let (command, user) = self.add_script(router, line, &words, user)?;
        Some(format!("{command} user={user}"))
    }

    /// Translates the notify lines of `owners` on a router. `name` is the instance name that
    /// `Notify` passes to scripts.
    ///
    /// A failed check without a weight puts an ATM in FAULT. If `has_weights` is set, keepalived
    /// entered BACKUP instead for one of them. `own` are the routers' addresses.
    pub(crate) fn add_notify<'a>(
        &mut self,
        router: &Router<'a>,
        owners: &[&'a Statement],
        name: &str,
        (has_weights, own): (bool, &[std::net::IpAddr]),
    ) -> Vec<Line<'a>> {
        let mut lines = Vec::new();
        for &owner in owners {
            for (keyword, mut on) in HOOKS {
                let Some(line) = owner.find(keyword) else {
                    continue;
                };
                let user = take_user(line, 2);
                if keyword == "notify"
                    && (owner.word(0) != "vrrp_instance" || owner.word(1) != name)
                {
                    line.todo(format!(
                        "Changed: the script's arguments now begin with INSTANCE {name}."
                    ));
                }
                self.has_notify = true;
                self.has_hooks |= keyword != "notify";
                match keyword {
                    "notify_backup" if has_weights && owner.peek("notify_fault").is_none() => {
                        on = " on=backup,fault";
                    }
                    "notify_fault" | "notify" if has_weights => line.todo(
                        "Changed: when a check with a weight fails, the state is now FAULT instead \
                         of BACKUP. Make sure that this script then demotes the host.",
                    ),
                    _ => {}
                }
                let words = commands::split(line.word(1));
                let text = match words.and_then(|words| self.add_script(router, line, &words, user))
                {
                    Some((command, user)) if user == "root" => format!("Notify {command}{on}"),
                    Some((command, user)) => format!("Notify {command}{on} user={user}"),
                    None => format!("{}Notify <script>{on}", request_script("", line)),
                };
                let moves_address = matches!(keyword, "notify" | "notify_master")
                    && !owner.list("unicast_peer").is_empty()
                    && (!crate::addresses::Addresses::is_near(owner, own)
                        || names_provider(line.word(1)));
                if moves_address {
                    line.todo(CLAIM);
                }
                let on_fail = if moves_address { "" } else { " on-fail=ignore" };
                lines.push(Line::new(format!("{text}{on_fail}\n"), line));
            }
        }
        lines
    }

    /// Returns the path and `args=` of one of the operator's scripts, and its user.
    fn add_script(
        &mut self,
        router: &Router<'_>,
        line: &Statement,
        words: &[String],
        user: Option<String>,
    ) -> Option<(String, String)> {
        let is_interpreter = |path: &str| is_shell(path) || file_name(path).starts_with("python");
        let words = match words {
            [program, script, ..] if is_interpreter(program) && script.starts_with('/') => {
                line.note("The script runs without its interpreter, so it needs a #! line.");
                &words[1..]
            }
            _ => words,
        };
        let path = parse_path(&words[0]).filter(|path| !is_tool(path))?;
        let arguments = write_arguments(&words[1..])?;
        let globals = router.root().enter("global_defs", 1);
        let default = globals
            .iter()
            .filter_map(|block| block.find("script_user"))
            .next_back();
        let user = user.or_else(|| take_user(default?, 1));
        if user.as_deref() != Some("nobody") {
            // The words of a `programs` entry are separated by single spaces.
            let listed = &words[..if are_plain(&words[1..]) {
                1
            } else {
                words.len()
            }];
            if listed
                .iter()
                .any(|word| word.is_empty() || word.contains(' '))
            {
                return None;
            }
            self.listed.insert(listed.join(" "));
        }
        self.assumes_root |= user.is_none();
        self.has_scripts = true;
        let user = user.unwrap_or_else(|| "root".to_owned());
        review_script(Path::new(&path), line);
        Some((format!("{path}{arguments}"), user))
    }
}

/// Returns a comment that asks the operator for a wrapper script. It is used for commands that need
/// a shell, or that run a general tool as root.
pub(crate) fn request_script(indent: &str, line: &Statement) -> String {
    let command: String = line.word(1).chars().take(500).collect();
    let command = command.replace(char::is_control, " ");
    let request =
        format!("{TODO} Put this command into a script in {DIRECTORY}, and name it below:");
    format!("{}{indent}#   {command}\n", wrap(indent, &request))
}

/// Wraps a command in a shell, provided that all its parts work the same without privileges.
fn translate_pipeline(line: &Statement) -> Option<String> {
    let command = line.word(1);
    let parts = command.replace("2>&1", "");
    // `&>` is specific to bash; other shells would run the command in the background.
    let is_plain = !command.contains(['`', '$', '\\', '<']) && !command.contains("&>");
    if !is_plain || command.trim().is_empty() || !parts.split(['|', '&', ';']).all(is_unprivileged)
    {
        return None;
    }
    let arguments = write_arguments(&["-c".to_owned(), command.to_owned()])?;
    line.todo(
        "Changed: this now runs in a shell, as nobody. keepalived 2 may have run only the first \
         word, with the rest as arguments. Make sure that it passes.",
    );
    Some(format!("/bin/sh{arguments}"))
}

pub(crate) fn is_unprivileged(command: &str) -> bool {
    let mut words = command.split_whitespace();
    let Some(program) = words.next() else {
        return true;
    };
    let is_known = match file_name(program) {
        "systemctl" => matches!(
            words.find(|word| !word.starts_with('-')),
            Some("is-active" | "status")
        ),
        name => UNPRIVILEGED.split(' ').any(|known| known == name),
    };
    is_known && is_tool(program)
}

/// Reads `USER [GROUP]` from the word at `index`. A program always gets its user's primary group,
/// which usually has the same name.
fn take_user(line: &Statement, index: usize) -> Option<String> {
    line.take(index + usize::from(line.word(index + 1) == line.word(index)));
    parse_name(line.word(index))
}

/// Returns true if no argument could be an option or a path. Otherwise the command must run as
/// `nobody`, or be listed in full in `programs`.
fn are_plain(arguments: &[String]) -> bool {
    arguments.iter().all(|word| {
        word.starts_with(|c: char| c.is_ascii_alphanumeric() || "_:".contains(c))
            && word
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "_-.+:".contains(c))
    })
}

/// Returns true for a system program, as opposed to an operator's script.
fn is_tool(path: &str) -> bool {
    let (directory, name) = path.rsplit_once('/').unwrap_or(("/bin", path));
    let is_script = [".sh", ".py", ".pl"].iter().any(|end| name.ends_with(end))
        || ["check", "chk", "notify", "keepalived"]
            .iter()
            .any(|start| name.starts_with(start));
    !is_script && matches!(directory, "/bin" | "/sbin" | "/usr/bin" | "/usr/sbin")
}

/// Writes `args=`, in which single quotes keep an argument together.
fn write_arguments(arguments: &[String]) -> Option<String> {
    if arguments.is_empty() {
        return Some(String::new());
    }
    let quoted = arguments
        .iter()
        .map(|word| match word.contains(' ') || word.is_empty() {
            _ if word.contains('\'') => None,
            true => Some(format!("'{word}'")),
            false => Some(word.clone()),
        });
    let text = quoted.collect::<Option<Vec<_>>>()?.join(" ");
    Some(format!(" args={}", quote_text(text.as_bytes())?))
}

/// Returns true if a command, or its script on this host, mentions a cloud provider. A secondary
/// private address is on the routers' own network, and yet only the provider can move it.
fn names_provider(command: &str) -> bool {
    const NAMES: &str = "aws ec2 eip hcloud hetzner gcloud az azure oci aliyun doctl ovh";
    let script = Path::new(command.split_whitespace().next().unwrap_or_default());
    let text = script.is_file().then(|| input::read(script).ok()).flatten();
    let text = format!("{command} {}", text.unwrap_or_default()).to_lowercase();
    let mut words = text.split(|it: char| !it.is_ascii_alphanumeric());
    text.contains("169.254.169.254") || words.any(|word| NAMES.split(' ').any(|it| it == word))
}

/// Adds a TODO if the script exists on this host and appears to do something that will not work
/// under ATM.
fn review_script(script: &Path, line: &Statement) {
    let bytes = script.is_file().then(|| input::read_bytes(script).ok());
    let Some(bytes) = bytes.flatten() else {
        return;
    };
    let (text, has_interpreter) = (conf::decode(&bytes), bytes.starts_with(b"#!"));
    if has_interpreter && text.split('\n').next().is_some_and(|it| it.ends_with('\r')) {
        line.todo(
            "This script has DOS line endings, so it cannot be started. Convert it, and test it.",
        );
    } else if !has_interpreter && !bytes.starts_with(b"\x7fELF") {
        line.todo(
            "This script does not begin with #!, so it cannot be started. keepalived may have \
             counted that as a success. Add the line or remove what precedes it, such as a byte \
             order mark, and test the script.",
        );
    }
    for code in text.lines() {
        let has_all_arguments = ["$#", "$@", "$*"].iter().any(|all| code.contains(all));
        let code = code.split('#').next().unwrap_or_default();
        let has = |words: &[&str]| words.iter().any(|word| code.contains(word));
        if has(&["keepalived"]) && has(&["kill", " stop"]) {
            line.todo(
                "This script stops keepalived, which no longer moves the addresses. Make a \
                 tracked check fail instead.",
            );
        } else if line.word(0).starts_with("notify_") && has_all_arguments {
            line.todo("This script uses all its arguments, and now gets four more at the end.");
        } else if has(&["ip "]) && has(&["global ", "forever"]) {
            line.todo(
                "This script seems to read `ip address`, which now shows the virtual address with \
                 a lifetime, and with more words after `global`. Match only the address.",
            );
        }
    }
}
