//! What must hold for every translation.

use std::path::Path;

use conf::Code;
use import::{Error, Imported, Origin};

/// Like [`import::translate`], but asserts that the result has no option without effect, and that
/// `atmd` accepts the settings at its top.
#[track_caller]
pub(crate) fn translate(origin: Origin, files: &[impl AsRef<Path>]) -> Result<Imported, Error> {
    let imported = import::translate(origin, files)?;
    let source = &imported.source;
    let checked = conf::check("result", &fill(source)).for_new_version();
    let mut codes = checked.diagnostics.iter().map(|it| it.code);
    assert!(!codes.any(|it| it == Code::OptionWithoutEffect), "{source}");
    assert!(
        checked.config.is_some() || source.contains("ATM rejects this"),
        "{source}\n{:?}",
        checked.diagnostics
    );
    check_settings(source);
    Ok(imported)
}

/// Fills in the placeholders, as an operator would.
pub(crate) fn fill(source: &str) -> String {
    let mut is_ipv6 = false;
    let lines = source.lines().enumerate().map(|(index, line)| {
        is_ipv6 = line.contains("IPv6 gateway") || (is_ipv6 && !line.contains("End"));
        if !line.split(['#', '"']).next().unwrap().contains(" <") {
            return format!("{line}\n");
        }
        let address = match is_ipv6 {
            true => format!("2001:2::{index:x}"),
            false => format!("198.19.{}.{}", index / 250 % 250, index % 250 + 1),
        };
        let line = line
            .replace("<address>", &address)
            .replace("<script>", &format!("/opt/script{index}"))
            .replace("<program>", "/opt/check")
            .replace(":ports>", ":1");
        line.replace(['<', '>'], "") + "\n"
    });
    lines.collect()
}

#[track_caller]
fn check_settings(source: &str) {
    let lines = source.lines().skip_while(|it| !it.contains("/atmd.toml"));
    let lines = lines.skip(1).map_while(|line| line.strip_prefix("#   "));
    // Each router may have a line of its own for one key.
    let text = Vec::from_iter(lines).join("\n");
    for setting in text.replace("\n  ", " ").lines() {
        let table: toml::Table = setting.parse().unwrap();
        let (key, list) = table.into_iter().next().unwrap();
        let list: Vec<String> = list.try_into().unwrap();
        match key.as_str() {
            "interfaces" => assert_eq!(
                conf::check_interfaces(&list).is_err(),
                source.contains("TODO: atmd refuses"),
                "{source}"
            ),
            "programs" => assert!(list.iter().all(|it| it.starts_with('/')), "{source}"),
            other => panic!("atmd.toml has no setting {other}"),
        }
    }
}
