//! The verbs of a deployment: a drain's deadline, `enable --wait`, and a server that acts itself.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use chaos_tests::cluster::{OPEN_MAX, SETTLE_MAX};
use trust::Role;

use crate::common::{retry, wait_for_output};
use crate::fixture::{Spec, TestCluster, start};

const PORT: u16 = 7777;

/// The checks are so rare that only a check that a command has caused can decide.
const FARM: &str = "\
Services
  Service web tcp:7777 connect scheduler=wrr
EndServices
Servers
  Server serv1 10.1.0.11 direct
  Server serv2 10.1.0.12 direct
EndServers
ServerPool Farm
  AddServer serv1 web
  AddServer serv2 web
  CheckPortFrequency 3600
  CheckPortTimeout 5
EndServerPool
AtmPool
  AddAtm 10.1.0.1
EndAtmPool
VirtualHost 10.1.0.100 verify=possible
  AddServerPool Farm
EndVirtualHost
";

fn listen(cluster: &TestCluster, server: &str) -> TcpListener {
    let bind = || TcpListener::bind(("0.0.0.0", PORT)).unwrap();
    cluster.inside(server, bind)
}

fn connect(cluster: &TestCluster) -> std::io::Result<TcpStream> {
    let connected = cluster.connect(cluster.target(), PORT, OPEN_MAX);
    connected.map_err(std::io::Error::other)
}

/// Runs `atmctl server` with these words on `host`, and returns all that it has printed.
fn server(cluster: &TestCluster, host: &str, words: &str) -> String {
    cluster.run_script(host, &format!("atmctl server {words} 2>&1"))
}

#[test]
fn a_deadline_resets_both_ends_of_an_idle_connection() {
    for method in ["direct", "tunnel", "nat source=10.1.0.250"] {
        let cluster = start!(Spec::file(FARM.replace("direct", method)));
        let listener = listen(&cluster, "serv1");
        cluster.admin("server disable serv2");
        let mut client = retry("a connection", || {
            connect(&cluster).map_err(|it| it.to_string())
        });
        let (mut accepted, _) = listener.accept().unwrap();
        client.write_all(b"?").unwrap();
        accepted.read_exact(&mut [0]).unwrap();
        cluster.admin("server drain serv1 --force --deadline 1s --wait --for 30s");
        for mut end in [client, accepted] {
            end.set_read_timeout(Some(SETTLE_MAX)).unwrap();
            let error = end.read(&mut [0]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{method}");
        }
    }
}

#[test]
fn a_server_deploys_itself_and_a_dead_release_gets_no_client() {
    let cluster = start!(Spec::file(FARM).keys(&[(Role::Admin, "ada")]));
    let (release, _other) = (listen(&cluster, "serv1"), listen(&cluster, "serv2"));
    let own = |host, words: &str| server(&cluster, host, &format!("self {words}"));
    wait_for_output("drained: serv1", || own("serv1", "drain --all --wait"));
    assert!(own("serv2", "drain").contains("serv2 is the last server"));

    drop(release);
    let said = own("serv1", "enable");
    for _ in 0..6 {
        connect(&cluster).expect(&said);
    }
    let said = server(&cluster, "atm1", "enable serv1 --wait --for 5s");
    assert!(said.contains("web on serv1 is down: connect"), "{said}");

    own("serv1", "drain");
    let _release = listen(&cluster, "serv1");
    let said = own("serv1", "enable --wait --for 20s");
    assert!(said.contains("serving: serv1"), "{said}");

    cluster.admin("server disable serv1");
    for words in ["enable", "drain", "remove"] {
        assert!(own("serv1", words).contains("an operator has disabled serv1"));
    }
    cluster.admin("server enable serv1 --wait");
    assert!(own("serv2", "remove").contains("serv2 is removed"));
    assert!(
        !cluster
            .run_script("atm1", "atmctl config show")
            .contains("serv2")
    );
}
