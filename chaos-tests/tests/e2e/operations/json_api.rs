//! The API as JSON over HTTPS, with real curl (ADR-0039).

use std::fs;
use std::time::Duration;

use chaos_tests::nemesis::Fault;
use proto::admin::JSON_METHODS;
use serde_json::Value;
use trust::Role;

use crate::fixture::{Spec, TestCluster};

const API: &str = "https://10.1.0.1:910/api/v1";

fn start() -> Option<TestCluster> {
    let users = &[
        (Role::Operator, "alice"),
        (Role::Viewer, "eve"),
        (Role::Admin, "ada"),
        (Role::Server, "serv1"),
    ];
    let cluster = Spec::new(3, 2).keys(users).try_start()?;
    cluster.expect(&curl("eve", "GetStatus", ""), r#""active":""#);
    Some(cluster)
}

/// Returns a command that prints the headers and the body of a response.
fn curl(who: &str, method: &str, options: &str) -> String {
    format!("curl -sSi -m 30 --cert {who}.key --cacert {who}.key {API}/{method} {options}")
}

#[test]
fn the_curl_examples_of_the_documentation_work() {
    let Some(cluster) = start() else { return };
    let page = include_str!("../../../../docs/API.md");
    let section = page.split("\n## ").find(|it| it.starts_with("curl\n"));
    let blocks = section.unwrap().split("```sh\n").skip(1);
    let blocks: Vec<_> = blocks.map(|it| it.split_once("```").unwrap().0).collect();
    let [status, drain, add_and_remove, follow, token] = blocks[..] else {
        panic!("{blocks:?}");
    };
    let status: Value = serde_json::from_str(&cluster.expect(status, r#""atms""#)).unwrap();
    assert_eq!(status["servers"].as_array().unwrap().len(), 2);
    cluster.expect(drain, r#""changed":"#);
    cluster.expect("atmctl --output json status", "draining");
    let audit = "grep 'alice (operator) at 10.1.0.1' atmd.log";
    cluster.expect(audit, r#"request="SetServerState" arguments={""#);
    cluster.expect(&format!("timeout 2 {follow}"), "by alice (operator)");
    cluster.expect(token, "EndServers");
    let before = cluster.run_script("atm1", "atmctl config show 2>/dev/null");
    // No mail server runs here, so the new server is the last one of `smtp` until it is disabled.
    let (add, remove) = add_and_remove.split_at(add_and_remove.rfind("curl").unwrap());
    let disable = "atmctl server disable --force 10.1.0.13 >/dev/null 2>&1";
    let output = cluster.run_script("atm1", &format!("{add}{disable}\n{remove}"));
    let results = output.lines().map(serde_json::from_str::<Value>);
    let versions = results.map(|it| it.expect(&output)["result"]["version"].as_u64());
    assert_eq!(Vec::from_iter(versions), [Some(2), Some(3)], "{output}");
    cluster.expect("atmctl config show --version 2", "AddServer 10.1.0.13");
    let after = cluster.run_script("atm1", "atmctl config show 2>/dev/null");
    assert_eq!(after, before);
    for (method, body, refusal) in [
        ("AddServer", r#"{"name": "a\nEndServers"}"#, "one word"),
        (
            "AddServer",
            r#"{"name": "a", "expected_version": 1}"#,
            "409",
        ),
        ("AddServer", r#"{"name": "serv1"}"#, "FAILED_PRECONDITION"),
        ("RemoveServer", r#"{"server": "serv3"}"#, "404"),
        ("RemoveServer", r#"{"server": "serv2"}"#, "no server would"),
    ] {
        cluster.expect(&curl("ada", method, &format!("--json '{body}'")), refusal);
    }
}

/// Returns whether `value` has exactly the fields and types of `schema`.
fn conforms(document: &Value, schema: &Value, value: &Value) -> bool {
    let fits = |schema, value| conforms(document, schema, value);
    if let Some(reference) = schema["$ref"].as_str() {
        return fits(document.pointer(&reference[1..]).unwrap(), value);
    }
    if let Some(choices) = schema["oneOf"].as_array() {
        return choices.iter().filter(|it| fits(it, value)).count() == 1;
    }
    match (schema["type"].as_str().unwrap(), value) {
        ("object", Value::Object(fields)) => match schema["properties"].as_object() {
            Some(known) => {
                known.len() == fields.len()
                    && (known.iter())
                        .all(|(name, it)| fields.get(name).is_some_and(|v| fits(it, v)))
            }
            None => (fields.values()).all(|it| fits(&schema["additionalProperties"], it)),
        },
        ("array", Value::Array(items)) => items.iter().all(|it| fits(&schema["items"], it)),
        ("string", Value::String(_)) => {
            (schema["enum"].as_array()).is_none_or(|it| it.contains(value))
        }
        ("integer", number) => number.is_u64(),
        ("number", Value::Number(_)) | ("boolean", Value::Bool(_)) | ("null", Value::Null) => true,
        _ => false,
    }
}

#[test]
fn the_openapi_document_describes_what_each_reading_call_returns() {
    let Some(cluster) = start() else { return };
    let _lines = cluster.flowing_lines(2);
    let read = |script: &str| {
        let text = cluster.run_script("atm1", &format!("{script} 2>/dev/null"));
        let lines = text.lines().filter(|it| it.starts_with('{'));
        Vec::from_iter(lines.map(|it| serde_json::from_str::<Value>(it).unwrap()))
    };
    let document = read("curl -sk https://10.1.0.1:910/openapi.json").remove(0);
    assert_eq!(
        document["paths"].as_object().unwrap().len(),
        JSON_METHODS.len()
    );
    let mut results = 0;
    for method in JSON_METHODS.iter().filter(|it| it.is_read_only) {
        let options = match method.name {
            "Trace" => r#"-N -m 1 --json '{"vip": "10.1.0.100"}'"#,
            "GetStatus" => r#"--json '{"members_max": 100}'"#,
            "ExplainServer" => r#"--json '{"server": "serv1"}'"#,
            _ => "",
        };
        let operation = &document["paths"][format!("/api/v1/{}", method.name)]["post"];
        assert!(operation["description"].is_string(), "{}", method.name);
        for line in read(&curl("ada", method.name, options)) {
            let is_error = line.get("violations").is_some();
            let response = &operation["responses"][if is_error { "default" } else { "200" }];
            let body = response["content"].as_object().unwrap().values().next();
            assert!(
                conforms(&document, &body.unwrap()["schema"], &line),
                "{line}"
            );
            results += usize::from(!is_error);
        }
    }
    assert!(results >= 10, "{results}");
}

#[test]
#[ignore = "slow: make test-full"]
fn every_method_is_served_and_every_mistake_has_its_status() {
    let Some(cluster) = start() else { return };
    for method in JSON_METHODS {
        let unknown = curl("ada", method.name, r#"--json '{"typo": 1}'"#);
        cluster.expect(&unknown, "unknown field `typo`");
        let of_server = match method.name {
            "ChangeOwnServer" => "HTTP/1.1 200",
            _ => "HTTP/1.1 403",
        };
        cluster.expect(&curl("serv1", method.name, "--json {}"), of_server);
        if !method.is_read_only {
            cluster.expect(&curl("ada", method.name, ""), "HTTP/1.1 405");
        }
    }
    cluster.run_script("atm1", "head -c 5000000 /dev/zero >large");
    let drain = r#"--json '{"server": "serv1", "action": "drain"}'"#;
    let with = |header: &str| format!("{drain} -H '{header}'");
    for (who, method, options, status) in [
        ("eve", "GetDigest", "", "200"),
        ("eve", "ListConnections", "", "200"),
        ("eve", "GetStatus?select=x", "", "400"),
        ("eve", "GetStatus", "--json []", "400"),
        ("eve", "Nonsense", "", "404"),
        (
            "eve",
            "ListConnections",
            r#"--json '{"server": "x"}'"#,
            "404",
        ),
        ("eve", "SetServerState", drain, "403"),
        // etcd-io/etcd#20332: a malformed header got an empty reply.
        ("ada", "GetStatus", "-H 'Authorization: none'", "401"),
        ("ada", "ConfirmConfig", r#"--json '{"version": 99}'"#, "409"),
        ("ada", "ApplyConfig", "--json @large", "413"),
        (
            "ada",
            "GetStatus",
            "--json @large -H Transfer-Encoding:chunked",
            "413",
        ),
        (
            "ada",
            "SetServerState",
            "-d {} -H Content-Type:text/plain",
            "415",
        ),
        (
            "ada",
            "SetServerState",
            &with("Origin: https://example.org"),
            "403",
        ),
        ("ada", "SetServerState", &with("Origin: null"), "403"),
        (
            "ada",
            "SetServerState",
            &with("Host: example.org:910"),
            "401",
        ),
        ("ada", "GetStatus", "-H 'Sec-Fetch-Site: same-site'", "403"),
    ] {
        cluster.expect(&curl(who, method, options), &format!("HTTP/1.1 {status}"));
    }
    assert!(
        !cluster
            .run_script("atm1", "atmctl events")
            .contains("drain")
    );
    cluster.expect(&format!("curl -ski {API}/GetStatus"), "HTTP/1.1 401");
    let invalid = curl("ada", "ApplyConfig", r#"--json '{"source": "Servces"}'"#);
    cluster.expect(&invalid, r#""field":"source:1:1""#);
    cluster.expect(
        &curl("alice", "SetServerState", &with("atm-relayed: root")),
        "200 OK",
    );
    cluster.expect("atmctl events", "by alice (operator)");

    let bearer = format!("curl -ski -H \"Authorization: Bearer $(cat token)\" {API}");
    cluster.run_script("atm1", "atmctl console --token >token");
    for call in ["OpenConsole -d {}", r#"CreateToken -d '{"role": "atm"}'"#] {
        cluster.expect(&format!("{bearer}/{call}"), "cannot create another");
    }
    let sign_out = bearer.replace("/api/v1", "/session -X DELETE");
    cluster.expect(&sign_out, "200 OK");
    cluster.expect(&format!("{bearer}/GetStatus"), "HTTP/1.1 401");
}

/// In etcd-io/etcd#10008, a stream stalled silently once its client lost authorisation.
#[test]
#[ignore = "slow: make test-full"]
fn a_stream_outlasts_the_connection_limit_and_ends_with_its_client_or_its_key() {
    let Some(cluster) = start() else { return };
    let follow = curl(
        "eve",
        "ListEvents",
        r#"-N -m 300 --json '{"follow": true}'"#,
    );
    cluster.run_script("atm1", &format!("{follow} >stream 2>&1 &"));
    // Each certificate may run two traces at once, so a third starts only if an earlier one was
    // released.
    let trace = curl("eve", "Trace", r#"-N -m 1 --json '{"vip": "10.1.0.100"}'"#);
    for _ in 0..3 {
        cluster.expect(&trace, r#"{"event":{"started""#);
    }
    // Wait past the two-minute limit that applies to connections without a stream.
    std::thread::sleep(Duration::from_secs(125));
    cluster.run_script("atm1", "atmctl server drain serv2");
    cluster.expect("cat stream", "serv2");
    cluster.run_script("atm1", "atmctl pki revoke eve.key");
    cluster.expect("tail -1 stream", r#"{"error":{"code":"UNAUTHENTICATED""#);
}

#[test]
#[ignore = "slow: make test-full"]
fn the_certificate_survives_a_restart_and_may_be_the_operators() {
    let Some(cluster) = start() else { return };
    let fingerprint = || {
        let output = cluster.expect("atmctl --output json console", "fingerprint");
        serde_json::from_str::<Value>(&output).unwrap()["fingerprint"].clone()
    };
    let restart = || cluster.inject(Fault::RESTART, "atm1");
    let before = fingerprint();
    restart();
    assert_eq!(fingerprint(), before);

    let dir = cluster.host("atm1").dir();
    let settings = fs::read_to_string(dir.join("atmd.toml")).unwrap();
    let [certificate, key] = ["own.crt", "own.key"].map(|name| dir.join(name));
    let own = format!("console_certificate = {certificate:?}\nconsole_key = {key:?}\n");
    fs::write(dir.join("atmd.toml"), own + &settings).unwrap();
    restart();
    cluster.expect("atmctl status --all", "console_certificate");
    cluster.expect(&curl("eve", "GetStatus", ""), "200 OK");
    for _renewal in 0..2 {
        cluster.run_script(
            "atm1",
            "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=lb -keyout own.key -out own.crt \
             -addext subjectAltName=DNS:lb.example.org",
        );
        let by_name = "curl -sSi --cert eve.key --cacert own.crt --connect-to ::10.1.0.1: \
                       https://lb.example.org:910/api/v1/GetStatus";
        cluster.expect(by_name, "200 OK");
    }
    let status = curl("eve", "GetStatus", "-k | grep -c console_certificate");
    cluster.expect(&status, "0\n");
}
