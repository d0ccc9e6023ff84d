//! Checks that docs/operations/host-resources.md lists the numbers and names in the source.

use std::fs;
use std::path::{Path, PathBuf};

const PAGE: &str = include_str!("../../../../docs/operations/host-resources.md");

/// The folders with code that changes a host.
const FOLDERS: [&str; 4] = [
    "dataplane/src",
    "dataplane/bpf/src",
    "node/src/host",
    "proto/model/src/server",
];

fn sources(path: PathBuf) -> Vec<String> {
    if let Ok(entries) = path.read_dir() {
        return entries.flat_map(|it| sources(it.unwrap().path())).collect();
    }
    let is_code = path.extension().is_some_and(|it| it == "rs") && !path.ends_with("tests.rs");
    Vec::from_iter(is_code.then(|| fs::read_to_string(path).unwrap()))
}

/// Returns the value of a top-level constant as the page writes it, if it is a host's resource.
fn resource(line: &str) -> Option<String> {
    let (name, value) = line.split_once("const ")?.1.split_once(" = ")?;
    let value = value.strip_suffix(';').filter(|_| !line.starts_with(' '))?;
    if let Some(text) = value.strip_prefix('"') {
        let is_ours = name.contains("DEVICE") || name.contains("TABLE");
        return (is_ours && text.contains("atm")).then(|| format!("`{}", text.replace('"', "")));
    }
    let kinds = ["MARK:", "HANDLE:", "GROUP:", "ZONE:", "PRIORITY:"];
    let is_ours = kinds.iter().any(|it| name.contains(it)) || value.starts_with("74");
    let is_number = value
        .chars()
        .all(|it| it.is_ascii_hexdigit() || "x_-".contains(it));
    (is_ours && is_number).then(|| value.replace('_', ""))
}

#[test]
fn the_page_lists_every_mark_table_device_and_port() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let files = FOLDERS.map(|it| sources(root.join(it))).concat();
    let lines = files.iter().flat_map(|it| it.lines());
    let mut ours: Vec<String> = lines.filter_map(resource).collect();
    assert!(ours.len() > 15, "{ours:?}");
    let (first, last) = (
        dataplane::network::reserved_ports::FIRST,
        model::server::PROBE_PORT,
    );
    ours.push(format!("{first} to {last}"));
    ours.extend(model::server::TUNNEL_ADDRESSES.map(|it| it.to_string()));
    ours.push(model::server::TUNNEL_LOCAL.to_string());
    let (listed, _others) = PAGE.split_once("## Other software").unwrap();
    ours.retain(|it| !listed.contains(it));
    assert_eq!(ours, [""; 0], "missing from the page");
}
