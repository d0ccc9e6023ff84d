//! Translates whole files and compares the results. `make acceptance ONLY=import` also validates
//! and runs them.
#![cfg(test)]

mod implied;
mod input;
mod setups;
mod sound;

use std::fs;
use std::path::{Path, PathBuf};

use import::{Error, Imported, Origin};

fn from_keepalived(file: &Path) -> Result<Imported, Error> {
    sound::translate(Origin::Keepalived, &[file])
}

fn from_ipvsadm(file: &Path) -> Result<Imported, Error> {
    sound::translate(Origin::Ipvsadm, &[file])
}

/// Writes a file to a new directory, whose name contains glob characters that must be taken
/// literally.
fn write(test: &str, text: &(impl AsRef<[u8]> + ?Sized)) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("import[{test}]"));
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("empty"), "").unwrap();
    fs::write(folder.join("open"), "\n\nblock {").unwrap();
    fs::write(folder.join("in"), text).unwrap();
    folder.join("in")
}

#[test]
fn translates_keepalived() {
    let imported = from_keepalived(Path::new("tests/files/keepalived.conf")).unwrap();
    assert_eq!(
        imported.source,
        include_str!("../files/keepalived.expected")
    );
    assert!(!imported.source.contains("cret"));
}

#[test]
fn translates_ipvsadm() {
    let imported = from_ipvsadm(Path::new("tests/files/ipvsadm.txt")).unwrap();
    assert_eq!(imported.source, include_str!("../files/ipvsadm.expected"));
}

#[test]
fn more_interfaces_than_atmd_takes_are_a_todo() {
    for (count, is_reported) in [(256, false), (257, true)] {
        let address = |id: u32| format!("10.{}.{}.1/24 dev vlan{id}\n", id / 256, id % 256);
        let addresses = String::from_iter((0..count).map(address));
        let text =
            format!("vrrp_instance a {{\ninterface vlan0\nvirtual_ipaddress {{\n{addresses}}}\n}}");
        let source = from_keepalived(&write("vlans", &text)).unwrap().source;
        assert!(source.contains("\"vlan255\""), "{source}");
        assert_eq!(source.contains("there can be 256 at most"), is_reported);
    }
}

#[test]
fn fixed_texts_of_checks_are_translated() {
    let url = |lines: &str| format!("HTTP_GET {{ url {{\npath /\n{lines}\n}} }}");
    let udp = |lines: &str| format!("protocol UDP\nreal_server ::2 7 {{ UDP_CHECK {{\n{lines}\n}}");
    let tcp = |lines: &str| format!("real_server ::2 7 {{ {}", url(lines));
    for (block, expected) in [
        (
            tcp(r#"regex "it's up\.""#),
            r#"2xx expect-body="it's up." "#,
        ),
        (tcp("regex up.*now"), "/ expect=2xx check="),
        (tcp("regex down\nregex_no_match"), "expect=2xx check="),
        (
            udp("payload 50 00ff\nrequire_reply 4f4B"),
            r#"connect send="P\x00\xff" expect="OK" "#,
        ),
        (udp("payload 50\nrequire_reply"), r#"send="P" check="#),
        (udp("payload 50\nrequire_reply 4fXX"), "has no wildcards"),
        (udp("payload 50"), "udp:7 connect check="),
    ] {
        let text = format!("virtual_server ::9 7 {{\nlvs_sched rr\n{block} }}\n}}");
        let source = from_keepalived(&write("texts", &text)).unwrap().source;
        assert!(source.contains(expected), "{text}\n{source}");
    }
}

#[test]
fn an_unknown_word_is_reported_wherever_it_stands() {
    let text = include_str!("../files/conf.d/services.conf")
        .replace("include servers", include_str!("../files/conf.d/servers"))
        .replace("$VIP", "10.1.0.100");
    for (at, _) in text.match_indices(['\n', '{']) {
        let changed = format!("{} novelty {}", &text[..at], &text[at..]);
        let output = match from_keepalived(&write("unknown", &changed)) {
            Ok(imported) => imported.source,
            Err(error) => error.to_string(),
        };
        assert!(output.contains("novelty"), "{changed}\n{output}");
    }
}

#[test]
fn errors_of_keepalived_name_file_and_line() {
    let bomb = format!("$A={}\n$B={}\n$B", "x".repeat(9000), "$A ".repeat(9000));
    let service = |head: &str| format!("\nvirtual_server {head} {{ real_server ::2 }}");
    let cases: &[(&str, &str)] = &[
        ("frontend web", "in:1: found neither"),
        (
            "vrrp_instance a { priority 9 }",
            "in:1: the result would serve nothing",
        ),
        (
            "vrrp_instance a { virtual_ipaddress { ::9/129 } }",
            "in:1: `129` is not a prefix",
        ),
        (
            &"vrrp_instance a\n".repeat(4097),
            "in:1: more than 4096 instances",
        ),
        ("\n}", "in:2: this `}` closes no block"),
        ("notify \"x", "in:1: a closing quote"),
        ("~SEQ(A, 3) x", "in:1: write out"),
        ("include open", "open:3: this block has no `}`"),
        ("include in", "in:1: include in: a file includes itself"),
        ("include gone", "in:1: include gone: there is no such file"),
        (
            "include /dev/zero",
            "in:1: include /dev/zero: /dev/zero is not a regular",
        ),
        (
            &"include empty\n".repeat(5000),
            "in:4097: include empty: more than",
        ),
        (&"a {\n".repeat(5000), "in:17: blocks are nested"),
        ("$A=$A\n$A", "in:2: a parameter refers to itself"),
        (&bomb, "in:3: includes and parameters make more"),
        (&" ".repeat(5 << 20), "in: it has more than 4 MiB"),
        (&service("www 80"), "in:2: `www` is not an IP"),
        (&service("::9 65536"), "in:2: `65536` is not a port"),
        (&service("::9-ffff 80"), "in:2: `::9-ffff` is not a range"),
        (
            &service("group g"),
            "in:2: there is no virtual_server_group",
        ),
    ];
    for (text, expected) in cases {
        let error = from_keepalived(&write("keepalived", text)).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn errors_of_ipvsadm_name_file_and_line() {
    for (text, expected) in [
        (
            "IP Virtual Server version 1.2.1",
            "in:1: this is not a line",
        ),
        ("-A -t 10.0.1:80", "in:1: `10.0.1:80` is not HOST:PORT"),
        (
            "-A -t 10.0.0.1:nonesuch",
            "in:1: `nonesuch` is neither a port",
        ),
        ("-A -t 10.0.0.1:80", "in:1: the result would serve nothing"),
        ("-A -f 1\n-A -f 1", "in:2: this service is added twice"),
        ("-A -f 1\n-a -f 2 -r 10.0.0.1:0", "in:2: no -A line"),
    ] {
        let error = from_ipvsadm(&write("ipvsadm", text)).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn no_bytes_panic_or_pass_for_a_valid_file() {
    let path = write(&format!("fuzz-{}", std::process::id()), "");
    fuzzing::bytes!(inputs: 100, |bytes: &[u8]| {
        // An `include` line would read this machine's files.
        if bytes.windows(7).any(|word| word == b"include") {
            return;
        }
        fs::write(&path, bytes).unwrap();
        for origin in [Origin::Keepalived, Origin::Ldirectord, Origin::Ipvsadm] {
            if let Ok(imported) = sound::translate(origin, &[&path]) {
                let is_valid = conf::check("imported", &imported.source).config.is_some();
                assert!(is_valid || imported.gaps > 0, "{}", imported.source);
            }
        }
    });
}
