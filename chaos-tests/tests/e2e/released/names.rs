//! No name that operators have put into files, scripts or dashboards ever goes away.

use std::fs;
use std::process::Command;

use chaos_tests::lab::{ATMD, program};

use super::{missing, recordings};

#[test]
fn every_directive_setting_command_and_metric_still_exists() {
    let metrics = include_str!("../../../../node/src/api/http/metrics.txt");
    let metrics = metrics.lines().filter_map(|line| line.split(' ').next());
    let mut names = commands(&[]);
    names.extend(conf::keywords().map(|it| format!("directive {it}")));
    names.extend(conf::options().map(|it| format!("option {it}")));
    names.extend(metrics.map(|it| format!("metric {it}")));
    names.extend(settings("").chain(settings("bgp.")));
    names.sort();
    names.dedup();
    for file in recordings("names.txt", |file| {
        fs::write(file, names.join("\n") + "\n").unwrap()
    }) {
        let recorded = fs::read_to_string(&file).unwrap();
        assert_eq!(missing(&recorded, &names), [""; 0], "{}", file.display());
    }
}

/// Lists a command of atmctl with its own options, and those below it, as their help shows them.
fn commands(path: &[&str]) -> Vec<String> {
    let help = |path: &[&str]| {
        let output = Command::new(program("atmctl").unwrap())
            .args(path)
            .arg("-h")
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let options = |help: &str| -> Vec<String> {
        let lines = help
            .lines()
            .filter(|line| line.trim_start().starts_with('-'));
        let long = lines.filter_map(|line| line.split(' ').find(|word| word.starts_with("--")));
        long.map(str::to_owned).collect()
    };
    let (own, global) = (help(path), options(&help(&[])));
    let command = [&["atmctl"], path].concat().join(" ");
    let is_own = |option: &String| path.is_empty() || !global.contains(option);
    let own_options = options(&own).into_iter().filter(is_own);
    let mut found: Vec<_> = own_options
        .map(|option| format!("{command} {option}"))
        .collect();
    // The commands are listed between the usage and the options, under one or more headings.
    let lines = own.lines().skip_while(|line| !line.starts_with("Usage:"));
    let lines = lines.take_while(|line| !line.to_lowercase().ends_with("options:"));
    let below = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let below = below.filter(|name| name.starts_with(char::is_lowercase));
    for name in below.filter(|name| *name != "help") {
        found.extend(commands(&[path, &[name]].concat()));
    }
    found.push(command);
    found
}

/// Lists the settings of a table in atmd.toml, as the error for an unknown one does.
fn settings(table: &str) -> impl Iterator<Item = String> + use<> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, format!("{table}unknown = 1")).unwrap();
    let mut atmd = Command::new(program(ATMD).unwrap());
    let error = atmd.args(["--check", "--config"]).arg(file.path()).output();
    let error = String::from_utf8(error.unwrap().stderr).unwrap();
    let (_, known) = error.split_once("expected one of").expect(&error);
    let names = known.split('`').skip(1).step_by(2);
    Vec::from_iter(names.map(|name| format!("setting {table}{name}"))).into_iter()
}
