//! The rule for reload, apply and rollback: a text must keep every change made since its base.
//!
//! Texts are compared by their lines, without comments, layout or order, and by the addresses of
//! their host names. Nothing is validated, so even the largest file takes only milliseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use model::ids::ConfigNumber;
use model::state::State;
use model::state::origin::Origin;
use proto::admin::v1;
use tonic::Status;

/// The number of lines that a refusal names.
const NAMED_MAX: usize = 3;

/// The keyword in lower case, and the first argument. Neither can be a secret.
type Head<'a> = (String, &'a str);

/// The further words of the lines, by the head of their block and their own head.
type Lines<'a> = BTreeMap<(Head<'a>, Head<'a>), BTreeSet<&'a str>>;

/// Returns how the version is made that `request` asks for. A text that names a version is an edit.
pub(super) const fn find_origin(request: &v1::ApplyConfigRequest) -> Origin {
    match request.from_version == 0 && (request.expected_version == 0 || request.is_file) {
        true => Origin::File,
        false => Origin::Edit,
    }
}

/// Fails if `source` with the addresses `hosts` would undo a change that the author of `request`
/// has not seen.
pub(super) fn check(
    state: &State,
    request: &v1::ApplyConfigRequest,
    (source, hosts): (&str, &BTreeMap<String, IpAddr>),
) -> Result<(), Status> {
    let current = state.config_number();
    let base = match (find_origin(request), request.from_version) {
        _ if request.force => current,
        // The caller gets the error about the version, after which it may try again.
        _ if ![0, current.0].contains(&request.expected_version) => current,
        (Origin::File, _) => state.last_file(),
        (Origin::Edit, 0) => current,
        // Going back to a version is meant to undo the one after it.
        (Origin::Edit, from) => ConfigNumber(from.saturating_add(1)),
    };
    if base >= current {
        return Ok(());
    }
    refuse(state, &find_lost_addresses(state, base, hosts))?;
    // The caller has compared the lines, but cannot know what the names resolve to here.
    if request.is_file && request.expected_version != 0 {
        return Ok(());
    }
    // If the base is no longer kept, any line may be a later change.
    let text = state.versions().get(&base).map_or("", |it| &it.source);
    let text = match state.origin(base) {
        Some(_) => text.to_owned(),
        None => conf::keep_former_defaults(text, text),
    };
    refuse_losses(state, (base, &text), source)
}

/// Fails if `source`, an edit of the text `base` of the version `since`, would undo a later change.
pub(super) fn refuse_losses(
    state: &State,
    (since, base): (ConfigNumber, &str),
    source: &str,
) -> Result<(), Status> {
    let Some(current) = state.versions().values().next_back() else {
        return Ok(());
    };
    let later = state.versions().range(since..).filter(|it| *it.0 != since);
    let later = later.map(|(_, it)| it.source.as_str());
    refuse(state, &find_losses(base, later, &current.source, source))
}

/// Fails if any change is `lost`.
fn refuse(state: &State, lost: &[String]) -> Result<(), Status> {
    let current = state.versions().last_key_value();
    let Some((number, current)) = current.filter(|_| !lost.is_empty()) else {
        return Ok(());
    };
    Err(Status::failed_precondition(format!(
        "the file is not based on the version in force ({number}, by {}), and would undo later \
         changes of {}: copy them from `atmctl config show` and apply that first, or use `atmctl \
         config apply --force` or `rollback --force` if you mean that",
        Origin::split(&current.by).0,
        conf::some_of(lost, NAMED_MAX),
    )))
}

/// Names the addresses that have changed since the version `base`, and that `new` lacks.
fn find_lost_addresses(
    state: &State,
    base: ConfigNumber,
    new: &BTreeMap<String, IpAddr>,
) -> Vec<String> {
    let versions = state.versions();
    let Some((base, current)) = versions.get(&base).zip(versions.values().next_back()) else {
        return Vec::new();
    };
    let lost = current.hosts.iter().filter(|&(name, address)| {
        let differs =
            |hosts: &BTreeMap<String, IpAddr>| hosts.get(name).is_some_and(|it| it != address);
        differs(&base.hosts) && differs(new)
    });
    let names = lost.map(|(name, address)| format!("the address of {name} ({address})"));
    names.collect()
}

/// Names the lines in which `new` lacks a change from `base` to `current`. `later` has the texts
/// that followed `base`, oldest first.
fn find_losses<'a>(
    base: &'a str,
    mut later: impl Iterator<Item = &'a str>,
    current: &'a str,
    new: &'a str,
) -> Vec<String> {
    let [mut base, current, new] = [base, current, new].map(split);
    // A file with a line that was added after its base may edit that line, but must keep its
    // later changes.
    let mut edited = Vec::from_iter(new.keys().filter(|key| {
        !base.contains_key(*key)
            && current
                .get(*key)
                .is_some_and(|it| Some(it) != new.get(*key))
    }));
    while !edited.is_empty()
        && let Some(mut version) = later.next().map(split)
    {
        base.extend(edited.iter().filter_map(|key| version.remove_entry(*key)));
        edited.retain(|key| !base.contains_key(*key));
    }
    let keys = BTreeSet::from_iter(base.keys().chain(current.keys()));
    let is_lost =
        |key: &&(Head<'_>, Head<'_>)| match (base.get(*key), current.get(*key), new.get(*key)) {
            (Some(before), Some(after), Some(new)) => {
                let mut changed = before.symmetric_difference(after);
                changed.any(|word| new.contains(word) != after.contains(word))
            }
            (Some(before), Some(after), None) => before != after,
            (_, after, new) => after.is_some() != new.is_some(),
        };
    let lost = keys.into_iter().filter(is_lost);
    let name = |(_, (keyword, argument)): &(Head<'_>, Head<'_>)| {
        let mut known = conf::keywords();
        let keyword = known.find(|it| it.eq_ignore_ascii_case(keyword));
        let line = format!("{} {argument}", keyword.unwrap_or_default());
        format!("`{}`", line.trim_end())
    };
    Vec::from_iter(BTreeSet::from_iter(lost.map(name)))
}

fn split(source: &str) -> Lines<'_> {
    let (mut lines, mut block) = (Lines::new(), Head::default());
    for line in conf::words(source) {
        let mut words = line.into_iter();
        let Some(keyword) = words.next().map(str::to_ascii_lowercase) else {
            continue;
        };
        if keyword.starts_with("end") {
            block = Head::default();
            continue;
        }
        let mut head = (keyword, words.next().unwrap_or_default());
        match head.0.as_str() {
            "serverpool" | "virtualhost" | "part" | "usercheck" => block.clone_from(&head),
            // An ATM with `name=` stays the same at another address.
            "addatm" => {
                let name = words.clone().find_map(|it| it.strip_prefix("name="));
                let host = head.1;
                head.1 = name.unwrap_or(host);
                let entry = lines.entry((block.clone(), head.clone())).or_default();
                entry.extend(words.filter(|it| !it.starts_with("name=")).chain([host]));
                continue;
            }
            _ => {}
        }
        lines
            .entry((block.clone(), head))
            .or_default()
            .extend(words);
    }
    lines
}

#[cfg(test)]
mod tests {
    use model::command::{Command, Control};

    use super::*;

    #[test]
    fn a_text_must_have_every_later_change() {
        let pools = "ServerPool p;A a;EndServerPool;ServerPool q;EndServerPool";
        let moved = "ServerPool p;EndServerPool;ServerPool q;A a;EndServerPool";
        for (case, base, current, new, is_lost) in [
            ("an old file", "S a", "S a;S b", "S a;S c", true),
            ("a new file", "S a", "S a;S b", " s  b # x;S a;S c", false),
            ("a line returns", "S a;S b", "S a", "S a 2;S b", true),
            ("an old value", "T 1", "T 2", "T 1;S c", true),
            ("a third value", "T 1", "T 2", "T 3", true),
            ("an edit of a new line", "S a", "S a;S b", "S b 2", false),
            ("a lost option", "S a", "S a x=1", "S a y=1", true),
            ("a further option", "S a", "S a x=1", "S a y=1 x=1", false),
            ("a changed line goes", "S a", "S a x=1", "", true),
            (
                "quotes",
                r#"S a x=" #""#,
                r#"S a x=" #2""#,
                r#"S a x=" #""#,
                true,
            ),
            ("another pool", pools, moved, pools, true),
            ("a moved ATM", "", "AddAtm 1", "AddAtm 2 name=1", false),
            (
                "it moves back",
                "AddAtm 1",
                "AddAtm 2 name=1",
                "AddAtm 1",
                true,
            ),
        ] {
            let [base, current, new] = [base, current, new].map(|it| it.replace(';', "\n"));
            let lost = find_losses(&base, [&*current].into_iter(), &current, &new);
            assert_eq!(!lost.is_empty(), is_lost, "{case}");
        }
    }

    #[test]
    fn a_line_that_was_added_must_have_its_later_changes() {
        let later = ["S a", "S a x=1"];
        let lost = |new| find_losses("", later.into_iter(), later[1], new).len();
        assert_eq!(["S a", "S a y=1", "S a x=1 y=1"].map(lost), [1, 1, 0]);
    }

    #[test]
    fn the_base_is_the_last_file_unless_the_request_names_a_later_one() {
        let text = |last: u8| {
            let atms = String::from_iter((1..=last).map(|n| format!("AddAtm 10.0.0.{n}\n")));
            format!("AtmPool\n{atms}EndAtmPool\n")
        };
        let mut state = State::default();
        for (atms, origin) in (1..).zip([Origin::File, Origin::File, Origin::Edit, Origin::Edit]) {
            let control = Control::apply_text(text(atms), [].into(), None, &origin.sign("a"));
            state.apply(Command::Control(control.unwrap()));
        }
        for (atms, from_version, expected_version, force, is_accepted) in [
            (2, 0, 0, false, false),
            (5, 0, 0, false, true),
            (2, 0, 0, true, true),
            (2, 0, 4, false, true),
            (3, 3, 4, false, true),
            (2, 2, 4, false, false),
            (2, 2, 4, true, true),
            (1, 1, 4, false, false),
            (1, 4, 4, false, true),
            (1, 2, 2, false, true),
        ] {
            let request = v1::ApplyConfigRequest {
                from_version,
                expected_version,
                force,
                ..Default::default()
            };
            let verdict = check(&state, &request, (&text(atms), &[].into()));
            assert_eq!(verdict.is_ok(), is_accepted, "{atms} {request:?}");
        }
        let refusal = check(&state, &Default::default(), (&text(3), &[].into())).unwrap_err();
        assert!(refusal.message().contains("`AddAtm 10.0.0.4`"), "{refusal}");
    }

    #[test]
    fn a_file_must_keep_an_address_that_a_rollback_has_restored() {
        let text = "AtmPool\nAddAtm a.test\nEndAtmPool\n";
        let hosts = |last| BTreeMap::from([("a.test".to_owned(), IpAddr::from([10, 0, 0, last]))]);
        let mut state = State::default();
        for (last, origin) in [(12, Origin::File), (77, Origin::File), (12, Origin::Edit)] {
            let control = Control::apply_text(text, hosts(last), None, &origin.sign("a"));
            state.apply(Command::Control(control.unwrap()));
        }
        for (case, last, expected_version, is_file, is_accepted) in [
            ("a pipeline", 77, 0, false, false),
            ("DNS is corrected", 12, 0, false, true),
            ("a reload", 77, 3, true, false),
            ("--expect-version", 77, 3, false, true),
        ] {
            let request = v1::ApplyConfigRequest {
                expected_version,
                is_file,
                ..Default::default()
            };
            let verdict = check(&state, &request, (text, &hosts(last)));
            assert_eq!(verdict.is_ok(), is_accepted, "{case}");
        }
    }
}
