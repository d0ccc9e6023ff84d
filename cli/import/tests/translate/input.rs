//! Input that is pasted, in another encoding, or very large.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Instant;

use import::Origin;

use super::sound::translate;
use super::{from_keepalived, write};

const SAMPLES: [(Origin, &str); 3] = [
    (
        Origin::Keepalived,
        "virtual_server 10.2.0.80 80 {\n  protocol TCP\n  real_server 10.2.0.11 80 {\n    \
         HTTP_GET {\n      url {\n        path /\n        regex \"größer\"\n}\n}\n}\n}\n",
    ),
    (
        Origin::Ldirectord,
        "virtual=10.2.0.80:80\n    real=10.2.0.11:80 gate\n    receive=\"größer\"\n",
    ),
    (
        Origin::Ipvsadm,
        "-A -t 10.2.0.80:80\n-a -t 10.2.0.80:80 -r größer:80\n",
    ),
];

#[test]
fn other_encodings_and_spaces_give_the_same_result() {
    for (origin, text) in SAMPLES {
        let text = text.replace("größer:", "web:");
        let run = |bytes: &[u8]| translate(origin, &[write("encodings", bytes)]).unwrap();
        let expected = run(text.as_bytes()).source;
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        for bytes in [
            marked.clone().into_bytes(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            text.replace("  ", "\u{a0}\u{a0}").into_bytes(),
            [text.as_bytes(), b"# K\xf6ln"].concat(),
        ] {
            assert_eq!(run(&bytes).source, expected);
        }
    }
}

#[test]
fn an_included_file_is_decoded_too() {
    let text = format!("\u{feff}{}", SAMPLES[0].1);
    let bytes = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    let file = write("included", "include other");
    fs::write(file.with_file_name("other"), bytes).unwrap();
    let source = from_keepalived(&file).unwrap().source;
    assert!(source.contains(r#"="gr\xc3\xb6\xc3\x9fer""#), "{source}");
}

#[test]
fn a_damaged_or_pasted_character_is_named_with_its_line() {
    for (origin, text) in SAMPLES {
        let (before, after) = text.split_once("größer").unwrap();
        let place = format!("in:{}: found ", before.lines().count());
        let bare = (before.trim_end_matches('"'), after.trim_start_matches('"'));
        for ((before, after), value, name) in [
            ((before, after), &b"gr\xf6\xdfer"[..], "not UTF-8"),
            ((before, after), "a\u{200b}b".as_bytes(), "U+200B"),
            ((before, after), b"a\0b\0", "UTF-16"),
            ((before, after), b"a\rb", "carriage return"),
            (bare, b"# a\rb", "carriage return"),
            (bare, b"\x1b[0m", "colour codes"),
            (bare, "\"a\u{a0}b\"".as_bytes(), "no-break space"),
            (bare, "“ok”".as_bytes(), "quotation mark “"),
            (bare, "–w".as_bytes(), "typographic dash"),
        ] {
            let bytes = [before.as_bytes(), value, after.as_bytes()].concat();
            let error = translate(origin, &[write("pasted", &bytes)]).unwrap_err();
            let error = error.to_string();
            assert!(error.contains(&place) && error.contains(name), "{error}");
        }
    }
}

#[test]
fn a_pattern_cannot_search_without_end() {
    let file = write("loop", &format!("include {}none", "*/".repeat(30)));
    for name in ["a", "b", "c"] {
        let link = file.with_file_name(name);
        assert!(link.is_symlink() || symlink(".", link).is_ok());
    }
    let error = from_keepalived(&file).unwrap_err().to_string();
    assert!(error.contains("visit more than 65536 names"), "{error}");
}

#[test]
fn included_definitions_count_towards_the_size() {
    let file = write("sizes", "include big\ninclude big");
    let line = format!("$A={}\n", "x".repeat(3 << 20));
    fs::write(file.with_file_name("big"), line).unwrap();
    let error = from_keepalived(&file).unwrap_err().to_string();
    assert!(error.contains("in:2: include big: includes and"), "{error}");
}

#[test]
fn ranges_in_a_shared_group_are_bounded() {
    let service = |n| format!("virtual_server group g {n} {{ real_server 10.2.0.11 }}\n");
    let text = "vrrp_instance a { virtual_ipaddress { 10.2.0.80 } }\n\
                virtual_server_group g { 10.3.0.0/24 80 }\n";
    let text = text.to_owned() + &String::from_iter((0..300).map(service));
    let error = from_keepalived(&write("ranges", &text)).unwrap_err();
    assert!(error.to_string().contains("65535 virtual services"));
}

#[test]
fn a_router_may_have_as_many_instances_as_atm_has_addresses() {
    let instance = |n: usize| {
        let (high, low) = (n / 250, n % 250 + 1);
        format!(
            "vrrp_instance v{n} {{ interface long-vlan-{:05}\nvirtual_router_id {low}\n\
             virtual_ipaddress {{ 10.20.{high}.{low}/24 }} }}\n",
            n % 256
        )
    };
    let text = String::from_iter((0..conf::VIRTUAL_ADDRESSES_MAX).map(instance));
    let imported = from_keepalived(&write("instances", &text)).unwrap();
    assert_eq!((imported.todo, imported.gaps), (1, 2));
    assert_eq!(imported.source.matches("/24").count(), 4096);
}

#[test]
fn the_time_grows_with_the_number_of_servers_and_not_with_its_square() {
    for (origin, head, server, tail) in [
        (
            Origin::Keepalived,
            "virtual_server 10.3.0.1 80 {\nlb_kind DR\nprotocol TCP\n",
            "real_server HOST 80 { TCP_CHECK { nb_get_retry 3 } }\n",
            "}",
        ),
        (
            Origin::Ldirectord,
            "virtual=10.3.0.1:80\n",
            "\treal=HOST:80 gate\n",
            "",
        ),
        (
            Origin::Ipvsadm,
            "-A -t 10.3.0.1:80\n",
            "-a -t 10.3.0.1:80 -r HOST\n",
            "",
        ),
    ] {
        let cost = |count: usize| {
            let host = |n: usize| format!("10.2.{}.{}", n / 250, n % 250 + 1);
            let servers = String::from_iter((0..count).map(|n| server.replace("HOST", &host(n))));
            let file = write("many", &[head, &servers, tail].concat());
            // The best of several runs is hardly disturbed by other processes.
            let runs = (0..3).map(|_| {
                let start = Instant::now();
                assert!(import::translate(origin, &[&file]).unwrap().gaps <= 3);
                start.elapsed()
            });
            runs.min().unwrap()
        };
        let (small, large) = (cost(250), cost(4000));
        assert!(large < 64 * small, "{origin:?}: {small:?}, {large:?}");
    }
}
