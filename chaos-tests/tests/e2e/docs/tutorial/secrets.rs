//! The free texts of the configuration reach nobody who may not read it (SECURITY.md).

use super::joining::Hosts;

/// Has the marker in every free text. All checks and programs fail, so that they are talked about.
/// The service `unused` causes a warning.
const CONFIGURATION: &str = r#"# SECRET-comment
Notify /etc/clusterserver/programs/fail args=SECRET-notify events=all
Services
  Service web tcp:80 http agent-path=/SECRET-path?SECRET-query
  Service body tcp:81 http agent-path=/?SECRET-echoed expect-body=SECRET-body standby=SECRET-standby
  Service plain tcp:84 http agent-path=/SECRET-plain
  Service db tcp:82 connect send="AUTH SECRET-send\r\n\r\n" expect=SECRET-expect
  Service unused tcp:83 connect send=SECRET-unused # SECRET-remark
EndServices
Servers
  Server serv1 10.1.0.11 direct # SECRET-server
EndServers
ServerPool Farm
  AddServer serv1 web body plain db
EndServerPool
AtmPool
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
  HeartBeatDelay 1
  MaxLostHeartbeats 3
  Track url http://127.0.0.1:9410/SECRET-url?SECRET-token
  Track url http://127.0.0.1:9410/SECRET-second weight=1
EndAtmPool
VirtualHost 10.1.0.100
  AddServerPool Farm
EndVirtualHost
VirtualHost 10.1.0.101/24 ports=tcp:22
  Track program /etc/clusterserver/programs/fail args=SECRET-track
  Notify /etc/clusterserver/programs/fail args=SECRET-own
  Claim /etc/clusterserver/programs/fail args=SECRET-claim
EndVirtualHost
"#;

const PROGRAM: &str = "printf '#!/bin/sh\\necho cannot do $@\\nexit 1\\n' > /etc/clusterserver/programs/fail\n\
    chmod 755 /etc/clusterserver/programs/fail";

/// Repeats each request in its reply, as error messages do.
const ECHO: &str = r#"python3 -c '
import select, socket
ports = {socket.create_server(("", port)): port for port in (80, 81, 82, 84)}
while True:
    for listener in select.select(ports, [], [])[0]:
        try:
            with listener.accept()[0] as client:
                client.settimeout(1)
                request = client.recv(999)
                start = {80: b"HTTP/1.1 404 ", 81: b"HTTP/1.1 200 OK\r\n\r\n", 82: b"-ERR "}
                client.sendall(start.get(ports[listener], start[80]) + request)
        except OSError:
            pass
' > /dev/null 2>&1 &"#;

/// Makes the daemon complain about lines that have the marker.
const MISTAKES: &str = r#"cd /etc/clusterserver; cp -p clusterserver.conf /root/good
sed -i 's/send=SECRET-unused/send=AUTH SECRET-unquoted/' clusterserver.conf
! atmd --reload
systemctl restart atmd
atmctl wait active --for 60s
cat /root/good > clusterserver.conf
sed 's/args=SECRET-own/args=--SECRET-option/' /root/good | atmctl config apply - || :"#;

const ON_AN_ATM: &str = "set +e
for form in table json; do
  for command in status events counters 'config history' 'server explain serv1' 'token list'; do
    atmctl --output $form $command
  done
done
atmctl status --check
journalctl -u atmd
curl -s http://127.0.0.1:9410/metrics
atmctl report /root/report.tar && tar -xOf /root/report.tar
runuser -u nobody -- grep -rsa SECRET /etc/clusterserver /var/lib/atm* /var/log /run/atmd
exit 0";

const ON_A_SERVER: &str = "atmctl status; journalctl -u atmd; atmd --check; atmd --reload\n\
    find /etc/clusterserver /var/lib/atm* -type f -exec cat {} +";

#[test]
#[ignore = "slow: make test-full"]
fn no_output_has_a_free_text_of_the_configuration() {
    let Some(hosts) = Hosts::install() else {
        return;
    };
    let atms = ["atm1", "atm2"];
    for atm in atms {
        hosts.run(atm, PROGRAM);
    }
    hosts.run("serv1", ECHO);
    let file = "/etc/clusterserver/clusterserver.conf";
    let write = format!("cat > {file} <<'EOF'\n{CONFIGURATION}EOF\nchmod 644 {file}");
    let printed = hosts.run("atm1", &format!("{write}\natmctl init 2> /dev/null"));
    let joins = printed.lines().filter(|it| it.contains("atmctl join"));
    let mut outputs = String::new();
    for (host, join) in ["atm2", "serv1"].into_iter().zip(joins) {
        outputs += &hosts.run(host, join);
    }
    for words in [
        "answer was 404",
        "answer was -ERR",
        "body: expected",
        "programs/fail on",
    ] {
        hosts.wait("atm1", &format!("atmctl events | grep '{words}'"));
    }
    hosts.run("atm2", MISTAKES);
    // An upgrade closes a file that is open to all.
    hosts.run(
        "atm2",
        &format!("chmod 644 {file}; /mnt/packaging/debian/postinst configure 0"),
    );
    for atm in atms {
        outputs += &hosts.run(atm, ON_AN_ATM);
    }
    outputs += &hosts.run("serv1", ON_A_SERVER);
    let leaks = Vec::from_iter(outputs.lines().filter(|it| it.contains("SECRET")));
    assert!(leaks.is_empty(), "{}", leaks.join("\n"));
    for words in [
        r#"check="url http://127.0.0.1:9410 #2""#,
        "warning[",
        "not reloaded: the file has errors",
        "atmctl 0.",
        "Server serv1 10.1.0.11 direct",
    ] {
        assert!(outputs.contains(words), "{words}: {outputs}");
    }
    assert!(
        hosts
            .run("atm1", "atmctl config show")
            .contains("SECRET-send")
    );
}
