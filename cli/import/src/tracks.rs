//! Translates the scripts, processes and interfaces that VRRP instances track.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use crate::commands;
use crate::programs::{Programs, is_unprivileged, request_script};
use crate::routers::{self, Line, PRIORITY_OWNER, Router, preempts, priority};
use crate::service::find_protocol;
use crate::statement::{Statement, format_millis, inherit, millis, number, parse_name};
use crate::timing::{DAY_MS, find_retries};

/// Translates the tracked checks of all routers.
pub(crate) struct Tracks<'r, 'a> {
    routers: &'r [Router<'a>],
    /// The first instance of the current unit on each router, by descending priority.
    pub(crate) leading: Vec<&'a Statement>,
    /// True if a weight could not be compared with the priorities, because files are missing.
    pub(crate) assumes_failover: bool,
    /// True if a check that put a keepalived router in BACKUP now puts it in FAULT.
    pub(crate) has_weights: bool,
}

/// The largest weight of a `Track` line, and the most such lines that an owner can have.
const WEIGHT_MAX: u32 = 254;
const WEIGHTS_MAX: usize = 16;

/// keepalived notices the loss of a link at once.
const LINK_TIMING: Timing = Timing {
    interval_ms: 500,
    timeout_ms: None,
    rise: 1,
    fall: 1,
};

/// The effect of a failed check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnFail {
    /// The ATM gives up the addresses, even if no other can take them.
    Drop,
    /// The ATM has a fault. This replaces the only weight if it is that of a process, which should
    /// run on every router, so that `status` warns about a backup that lacks it.
    Keep,
    Weigh(u32),
}

/// The weight of a tracked check, which is 0 by default, and the line that gives it.
struct Weight<'a> {
    line: &'a Statement,
    value: i32,
}

impl Weight<'_> {
    fn size(&self) -> u32 {
        self.value.unsigned_abs().min(WEIGHT_MAX)
    }
}

/// The timing options of a `Track` line.
struct Timing {
    interval_ms: u128,
    timeout_ms: Option<u128>,
    rise: u32,
    fall: u32,
}

impl<'r, 'a> Tracks<'r, 'a> {
    pub(crate) fn new(routers: &'r [Router<'a>]) -> Self {
        Self {
            routers,
            leading: Vec::new(),
            assumes_failover: false,
            has_weights: false,
        }
    }

    /// Returns the `Track` lines of `owners`, which are instances and sync groups of one router.
    /// `ports` are the interfaces in its atmd.toml, which an ATM monitors anyway.
    pub(crate) fn translate(
        &mut self,
        router: &Router<'a>,
        owners: &[&'a Statement],
        ports: &[String],
        programs: &mut Programs,
    ) -> Vec<Line<'a>> {
        let checks = self.find_checks(router, owners);
        let weights = checks.iter().map(|(_, weight)| *weight);
        let weights = Vec::from_iter(weights.filter(|weight| *weight > 0));
        if let Some(owner) = owners.first().filter(|_| self.are_sums_close(&weights)) {
            owner.todo(
                "Changed: the sum of the weights now decides before the priority. In keepalived, \
                 some sums differed by less than the priorities do.",
            );
        }
        let mut lines = Vec::new();
        for (check, weight) in checks {
            let on_fail = match weight {
                0 => OnFail::Drop,
                _ if weights.len() == 1 && is_process(check) => OnFail::Keep,
                _ => OnFail::Weigh(weight),
            };
            if on_fail == OnFail::Keep {
                self.has_weights = true;
                check.note(
                    "It has no weight now, so that `status` warns if it fails on a backup. While \
                     it fails on all ATMs, the addresses stay where they are.",
                );
            }
            lines.extend(match check.word(0) {
                "vrrp_script" => self.translate_script(router, check, on_fail, programs),
                "vrrp_track_process" => translate_process(check, on_fail),
                name if weight == 0 && ports.iter().any(|port| port == name) => None,
                name => Some(LINK_TIMING.write(&format!("link {name}"), on_fail, check)),
            });
        }
        lines
    }

    /// Returns the definition and the weight of each script and process that `owners` track, and
    /// the entry and the weight of each interface.
    fn find_checks(
        &mut self,
        router: &Router<'a>,
        owners: &[&'a Statement],
    ) -> Vec<(&'a Statement, u32)> {
        let mut found = Vec::new();
        for (list, keyword) in [
            ("track_script", "vrrp_script"),
            ("track_process", "vrrp_track_process"),
        ] {
            for &owner in owners {
                for entry in owner.entries(list) {
                    let definition = find_definition(router, owner, entry, keyword);
                    found.extend(definition.map(|it| (owner, it, read_weight(entry, Some(it)))));
                }
            }
        }
        for &owner in owners {
            for entry in owner.entries("track_interface") {
                if parse_name(entry.word(0)).is_some() {
                    entry.take(0);
                    found.push((owner, entry, read_weight(entry, None)));
                }
            }
        }
        let weights = found.iter().filter_map(|(.., weight)| weight.as_ref());
        let total = weights.map(Weight::size).sum();
        let mut checks = Vec::new();
        for (owner, check, weight) in found {
            match weight.filter(|it| self.judge_weight((router, owner), check, it, total)) {
                Some(weight) => checks.push((check, weight.size())),
                None => check.take_all(),
            }
        }
        checks
    }

    /// Returns true if each weight outweighs the priorities, but the difference between two sums of
    /// them does not.
    fn are_sums_close(&self, weights: &[u32]) -> bool {
        let priorities = || self.leading.iter().map(|instance| priority(instance));
        let spread = priorities().max().unwrap_or(0) - priorities().min().unwrap_or(0);
        let mut sums = BTreeSet::from([0]);
        for weight in weights.iter().take(WEIGHTS_MAX) {
            let greater = Vec::from_iter(sums.iter().map(|sum| sum + weight));
            sums.extend(greater);
        }
        let mut gaps = sums.iter().zip(sums.iter().skip(1));
        weights.iter().all(|weight| *weight > spread)
            && gaps.any(|(low, high)| high - low <= spread)
    }

    /// Adds a remark if the weight of a check did not always cause a failover. `total` is the sum
    /// of all weights. Returns false if the check had no effect at all.
    fn judge_weight(
        &mut self,
        (router, owner): (&Router<'a>, &Statement),
        check: &Statement,
        weight: &Weight<'_>,
        total: u32,
    ) -> bool {
        let (line, size) = (weight.line, weight.size());
        let priorities = Vec::from_iter(self.leading.iter().map(|instance| priority(instance)));
        let (Some(&highest), Some(&lowest)) = (priorities.iter().max(), priorities.iter().min())
        else {
            return false;
        };
        if size == 0 {
            return true;
        }
        let ignores_weights = router.group_of(owner).is_some_and(|group| {
            group
                .enter("sync_group_tracking_weight|global_tracking", 1)
                .is_empty()
        });
        let backups = &self.leading[usize::from(priorities.len() > 1)..];
        // Among three routers, the weights also decide which backup takes over.
        let is_pair = routers::atm_names(self.routers).len() == 2;
        let (reason, never_moved) = if ignores_weights {
            ("the instance is in a sync group", true)
        } else if backups.iter().any(|one| !preempts(one)) {
            // With `nopreempt`, a router does not take over from a MASTER of lower priority.
            let all_wait = self.leading.iter().all(|one| !preempts(one));
            ("of nopreempt", is_pair && all_wait)
        } else if highest == PRIORITY_OWNER {
            ("a router has the priority 255", is_pair)
        } else if highest == WEIGHT_MAX && weight.value > 0 {
            ("weights raise no priority above 254", false)
        } else if size <= highest - lowest {
            let mut gaps = priorities.windows(2).map(|it| it[0].abs_diff(it[1]));
            let reason = "the weight does not exceed the difference of the priorities";
            (reason, gaps.all(|gap| total < gap))
        } else {
            let delays = |one: &&Statement| {
                let delay = one.peek("preempt_delay").and_then(millis(1, u128::MAX));
                delay.is_some() && !routers::starts_as(one, "MASTER")
            };
            if backups.iter().any(delays) {
                line.todo("Changed: a failure of this check no longer waits for preempt_delay.");
            }
            if priorities.len() == 1 && size < highest {
                self.assumes_failover = true;
                if routers::are_named(self.routers) {
                    line.todo(format!(
                        "{ASSUMPTION} Import the files of all routers to verify that."
                    ));
                }
            }
            return true;
        };
        if never_moved && !may_change_things(check) {
            line.note(format!(
                "Left out, with its check: a failure never moved the addresses, because {reason}. \
                 If it should, remove the weight and import again."
            ));
            return false;
        }
        line.todo(format!(
            "Changed: a failure of this check now moves the addresses. In keepalived it did not \
             always, because {reason}."
        ));
        true
    }

    fn translate_script(
        &self,
        router: &Router<'a>,
        script: &'a Statement,
        on_fail: OnFail,
        programs: &mut Programs,
    ) -> Option<Line<'a>> {
        let Some(line) = script.find("script") else {
            script.note("Left out: it has no script, so keepalived ignored it.");
            return None;
        };
        let command = line.take(1);
        let interval_ms = script.get("interval", millis(100, DAY_MS)).unwrap_or(1000);
        let timeout_ms = script
            .get("timeout", millis(10, DAY_MS))
            .unwrap_or(interval_ms);
        let mut timing = Timing {
            interval_ms,
            timeout_ms: Some(timeout_ms),
            rise: script.get("rise", number(1, 100)).unwrap_or(1),
            fall: script.get("fall", number(1, 100)).unwrap_or(1),
        };
        let is_remote = |word: &str| word.parse::<Ipv4Addr>().is_ok_and(|one| !one.is_loopback());
        if self.routers.len() == 1 && command.split([' ', '/', ':', '@', '=']).any(is_remote) {
            line.todo(
                "All ATMs run the same check. If this address is the router's own, use 127.0.0.1.",
            );
        }
        let (limit, words) = commands::split(command)
            .map(commands::strip_timeout)
            .unzip();
        let timeout_ms = limit.flatten().map_or(timeout_ms, |it| it.min(timeout_ms));
        timing.timeout_ms = Some(timeout_ms);
        if let Some(check) = words.as_deref().and_then(commands::find_built_in) {
            script.enter("user", 3);
            timing.timeout_ms = Some(
                check
                    .timeout_ms
                    .map_or(timeout_ms, |own| own.min(timeout_ms)),
            );
            return Some(timing.write(&check.text, on_fail, line));
        }
        Some(match programs.add_check(router, script, line, words) {
            Some(program) => timing.write(&format!("program {program}"), on_fail, line),
            None => {
                let gap = timing.write("program <script> user=root", on_fail, line);
                Line::new(request_script("  ", line) + &gap.text, line)
            }
        })
    }
}

/// Returns the `keyword` statement that `entry` names. keepalived reads a file once, so it finds
/// only the definitions before `owner`.
fn find_definition<'a>(
    router: &Router<'a>,
    owner: &Statement,
    entry: &Statement,
    keyword: &str,
) -> Option<&'a Statement> {
    let (all, name) = (&router.root().block, entry.take(0));
    let at = all
        .iter()
        .position(|it| it.word(0) == keyword && it.word(1) == name);
    let why = match at {
        None => "nothing of this name is defined",
        Some(at) if all[..at].iter().any(|it| std::ptr::eq(it, owner)) => {
            all[at].take_all();
            "it is defined only further down"
        }
        Some(at) => {
            all[at].take(1);
            return Some(&all[at]);
        }
    };
    entry.take_all();
    entry.note(format!("Left out: {why}, so keepalived ignored it."));
    None
}

/// Reads the weight of a tracked check. Returns `None` if a `Track` line cannot express it.
fn read_weight<'a>(entry: &'a Statement, definition: Option<&'a Statement>) -> Option<Weight<'a>> {
    let default = definition.and_then(|definition| definition.find("weight"));
    default.into_iter().for_each(Statement::take_all);
    let (line, first) = match (entry.word(1), default) {
        ("weight", _) => (entry, 2),
        (_, Some(default)) => (default, 1),
        (_, None) => {
            return Some(Weight {
                line: entry,
                value: 0,
            });
        }
    };
    let reverse = line.word(first + 1);
    line.take(first + usize::from(reverse.ends_with("reverse")));
    let value = line
        .word(first)
        .parse()
        .ok()
        .filter(|_| reverse != "reverse");
    if value.is_none() {
        line.todo("Left out, with its check: a Track line cannot have this weight.");
    }
    Some(Weight {
        line,
        value: value?,
    })
}

/// Returns true for a script of the operator's own. Many of them also restart a service.
fn may_change_things(check: &Statement) -> bool {
    check.peek("script").is_some_and(|command| {
        commands::split(command).is_none_or(|words| {
            commands::find_built_in(&words).is_none() && !is_unprivileged(command)
        })
    })
}

/// Returns true if the definition of a check only looks for a process.
fn is_process(check: &Statement) -> bool {
    let script = check.peek("script").and_then(commands::split);
    let built_in = script.and_then(|words| commands::find_built_in(&words));
    check.word(0) == "vrrp_track_process"
        || built_in.is_some_and(|it| it.text.starts_with("process "))
}

/// Adds a note to each check that no instance tracks.
pub(crate) fn note_unused(router: &Router<'_>) {
    let definitions = router.root().list("vrrp_script|vrrp_track_process");
    for unused in definitions.iter().filter(|one| one.used.get() == 0) {
        unused.note("Left out: no instance tracks this, so keepalived never ran it.");
    }
}

/// The assumption about weights that the import makes if it has only one router's file.
pub(crate) const ASSUMPTION: &str =
    "Assumed: the weight of a check exceeds the difference of the priorities.";

fn translate_process(definition: &Statement, on_fail: OnFail) -> Option<Line<'_>> {
    let line = definition.find("process");
    let name = line.map_or(definition.word(1), |line| line.word(1));
    let is_plain = line.is_none_or(|line| line.words.len() == 2)
        && definition
            .list("full_command|param_match|quorum_max")
            .is_empty()
        && definition.peek("quorum").is_none_or(|count| count == "1");
    let check = commands::check_process(name).filter(|_| is_plain);
    definition.enter("process|quorum", 2);
    let count = |keywords: &str| {
        let delay_ms = definition.get(keywords, millis(0, 99_000)).unwrap_or(0);
        u32::try_from(delay_ms.div_ceil(1000)).unwrap_or(0) + 1
    };
    let timing = Timing {
        interval_ms: 1000,
        timeout_ms: None,
        rise: count("delay|fork_delay"),
        fall: count("delay|terminate_delay"),
    };
    if check.is_none() {
        definition.take_all();
        definition.todo(
            "Left out: `Track process` looks for one process by its name. Use `Track program` \
             with pgrep for anything else.",
        );
    }
    Some(timing.write(&check?.text, on_fail, definition))
}

impl Timing {
    /// Writes a `Track` line, omitting options that have their default values.
    fn write<'a>(&self, check: &str, on_fail: OnFail, original: &'a Statement) -> Line<'a> {
        let mut text = format!("  Track {check}");
        if self.interval_ms != 1000 {
            text += &format!(" interval={}", format_millis(self.interval_ms));
        }
        let waits = !check.starts_with("process ");
        if let Some(timeout_ms) = self.timeout_ms.filter(|timeout| waits && *timeout != 2000) {
            text += &format!(" timeout={}", format_millis(timeout_ms));
        }
        for (option, count, default) in [("rise", self.rise, 1), ("fall", self.fall, 2)] {
            if count != default {
                text += &format!(" {option}={count}");
            }
        }
        text += &match on_fail {
            OnFail::Drop => " on-fail=drop\n".to_owned(),
            OnFail::Keep => "\n".to_owned(),
            OnFail::Weigh(weight) => format!(" weight={weight}\n"),
        };
        Line {
            key: check.to_owned(),
            text,
            original,
        }
    }
}

/// Returns the only server of a `virtual_server`, if it is the router itself. Such a service
/// balances nothing: it exists so that `notify_down` can stop keepalived.
pub(crate) fn find_own_server<'a>(
    routers: &[Router<'_>],
    router: &Router<'_>,
    service: &'a Statement,
) -> Option<&'a Statement> {
    let [real] = service.list("real_server")[..] else {
        return None;
    };
    let address: IpAddr = real.word(1).parse().ok()?;
    if router.instances.is_empty() || real.word(2) != service.word(2) {
        return None;
    }
    if address.is_loopback() || real.word(1) == service.word(1) {
        return Some(real);
    }
    let lists_it = |other: &Router<'_>| {
        let mut services = other.root().list("virtual_server").into_iter();
        services
            .any(|one| one.words == service.words && one.peek("real_server") == Some(real.word(1)))
    };
    let is_shared = || routers.len() > 1 && routers.iter().all(lists_it);
    let gives_up = gives_up_with_port(service, real);
    (router.address.map_or(gives_up, |own| own == address) && !is_shared()).then_some(real)
}

/// Returns true if a script may give up the address when a TCP port fails. `Track port` has no UDP.
fn gives_up_with_port(service: &Statement, real: &Statement) -> bool {
    real.peek("notify_down").is_some() && find_protocol(service) == Some("tcp")
}

/// Replaces a service matched by [`find_own_server`] with a check of the local port.
pub(crate) fn translate_own_server<'a>(
    service: &'a Statement,
    real: &'a Statement,
) -> Option<Line<'a>> {
    let change = "Changed: the only server is the router itself, so each ATM now serves the port \
                  itself while it has the address.";
    let port = number(1, 65535)(real.word(2)).filter(|_| gives_up_with_port(service, real));
    let Some(port) = port else {
        service.todo(change);
        return None;
    };
    service.todo(format!(
        "{change} `Track port` replaces the check and notify_down. Make sure that all routers run \
         the service, that it listens on 127.0.0.1 too, and that the script only stopped \
         keepalived."
    ));
    let checkers = real.list("TCP_CHECK|HTTP_GET|SSL_GET|MISC_CHECK");
    let scopes: Vec<&Statement> = checkers.into_iter().chain([real, service]).collect();
    let timing = Timing {
        interval_ms: inherit(&scopes, "delay_loop", millis(100, DAY_MS)).unwrap_or(60_000),
        timeout_ms: Some(inherit(&scopes, "connect_timeout", millis(10, DAY_MS)).unwrap_or(5000)),
        rise: 1,
        fall: 1 + find_retries(&scopes).unwrap_or(1),
    };
    Some(timing.write(&format!("port tcp:{port}"), OnFail::Keep, service))
}
