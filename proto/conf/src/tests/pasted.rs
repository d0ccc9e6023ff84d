//! Tests of files in other encodings, and of text that was pasted from a page or a shell.

use crate::{CheckedFile, Code, FILE_BYTES_MAX, Severity, check, check_bytes, decode, text_bytes};

const BASE: &str = "\
Services
  Service web tcp:80 http expect-body=ok
EndServices
Servers
  Server one 10.1.0.11 tunnel
EndServers
ServerPool Web
  AddServer one web
EndServerPool
AtmPool
  AddAtm 10.1.0.1
  Track program /opt/ready args=now
  Track process haproxy
EndAtmPool
VirtualHost 10.1.0.100
  AddServerPool Web
EndVirtualHost
";

#[test]
fn other_encodings_and_indentations_give_the_same_configuration() {
    let text = BASE.replace("=ok", "=\"größer\"");
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    for bytes in [
        marked.clone().into_bytes(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        [b"# K\xf6ln \x93\x85\n", text.as_bytes(), b"#\xe4"].concat(),
        text.replace("  ", "\u{a0} \u{3000}").into_bytes(),
        format!("\u{a0}\n\u{a0}# “a”\u{a0}– b\n{text}").into_bytes(),
    ] {
        let checked = check_bytes("file", &bytes).for_new_version();
        assert_eq!(errors(&checked), [], "{}", decode(&bytes));
        assert_eq!(checked.config, check("file", &text).config);
    }
}

#[test]
fn a_damaged_byte_in_a_value_is_an_error_at_its_place() {
    for (value, column) in [(&b"K\xf6ln"[..], 40), (b"\"a K\xf6ln\" # \xe4", 43)] {
        let (before, after) = BASE.split_once("ok").unwrap();
        let checked = check_bytes(
            "file",
            &[before.as_bytes(), value, after.as_bytes()].concat(),
        );
        assert_eq!(errors(&checked), [(Code::InvalidUtf8, 2, column)]);
        assert_eq!(checked.config, None);
    }
}

#[test]
fn a_file_that_shrinks_in_decoding_is_not_cut_off() {
    let text = format!("\u{feff}{BASE}{}", "#\n".repeat(FILE_BYTES_MAX / 4));
    let bytes = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    assert_eq!(
        errors(&check_bytes("file", &bytes))[0].0,
        Code::FileTooLarge
    );
}

#[test]
fn a_lookalike_is_named_in_a_new_version() {
    for (from, to, name) in [
        ("=ok", "=ok\u{a0}fallback=one", "no-break space (U+00A0)"),
        ("=ok", "=\"is\u{202f}ok\"", "no-break space (U+202F)"),
        ("=ok", "=“ok”", "quotation mark “"),
        ("=ok", "=„all ok“", "quotation mark „"),
        ("=ok", "=\"ok”", "not a valid text"),
        ("=ok", "='ok'", "quotation mark '"),
        ("=ok", "='all ok'", "quotation mark '"),
        ("=ok", "=`ok`", "quotation mark `"),
        ("=ok", "=o\u{200b}k", "invisible character (U+200B)"),
        ("=ok", "=o\u{fffd}", "not UTF-8"),
        ("expect-body", "expect–body", "typographic dash"),
        ("tcp:80", "tcp：80", "full-width character"),
        ("Server one", "Server\u{a0}one", "no-break space"),
        ("Servers", "\u{feff}Servers", "U+FEFF"),
        ("=now", "=\"–v\"", "typographic dash"),
        ("=now", "=\"-c ‘a b’\"", "quotation mark ‘"),
        ("=now", "='-c a'", "quotation mark '"),
        ("ready ", "ready\u{a0}", "no-break space"),
        ("haproxy", "haproxy\u{a0}", "no-break space"),
        ("haproxy", "'haproxy'", "quotation mark '"),
    ] {
        let checked = check("file", &BASE.replacen(from, to, 1)).for_new_version();
        let mut found = checked.diagnostics.iter();
        assert!(
            found.any(|it| it.severity == Severity::Error && it.message.contains(name)),
            "{to}: {:?}",
            checked.diagnostics
        );
        assert_eq!(checked.config, None);
    }
}

#[test]
fn a_text_may_have_these_characters_on_purpose() {
    for (written, meant) in [
        ("\"It’s “up” – ok！\"", "It’s “up” – ok！"),
        ("\"'ok'\"", "'ok'"),
        ("it's", "it's"),
        (r"a\xc2\xa0b", "a\u{a0}b"),
    ] {
        let text = BASE.replace("=ok", &format!("={written}"));
        let checked = check("file", &text.replace("=now", "='now'")).for_new_version();
        assert_eq!(body(checked), meant.as_bytes());
    }
}

#[test]
fn a_stored_version_keeps_its_meaning() {
    for value in ["ok\u{a0}fallback=one", "“ok”", "'ok'", "K\u{fffd}ln"] {
        let text = BASE.replace("=ok", &format!("={value}"));
        for checked in [check("stored", &text), check_bytes("file", text.as_bytes())] {
            let mut codes = checked.diagnostics.iter().map(|it| it.code);
            assert!(codes.any(|code| code == Code::MisreadCharacter));
            assert_eq!(body(checked), value.as_bytes());
        }
    }
}

fn errors(checked: &CheckedFile) -> Vec<(Code, usize, usize)> {
    let found = checked.diagnostics.iter();
    let errors = found.filter(|it| it.severity == Severity::Error);
    errors.map(|it| (it.code, it.line, it.column)).collect()
}

fn body(checked: CheckedFile) -> Vec<u8> {
    let service = checked.config.unwrap().services.remove(0);
    text_bytes(&service.agent_options.expect_body.unwrap()).unwrap()
}
