//! Test cases for `AddCheck`, and for the checks that ask an application.

use crate::{ADDED_CHECKS_MAX, Agent, Code, check};

use super::{BASE, Case, codes};

pub(crate) const CASES: &[Case] = cases! {
    "EndServices"
        => "AddCheck imap tcp:25 smtp tls=starttls verify=SYSTEM\nEndServices" []
        => "AddCheck imap udp:514 connect\nAddCheck imap tcp:1 mine\nEndServices" []
        => "AddCheck imap tcp:143 imap check=vip\nEndServices" []
        => "AddCheck imap tcp:144 imap check=vip\nEndServices" [OptionWithoutEffect "vip"]
        => "AddCheck smtp tcp:25 smtp check=vip\nEndServices" [OptionWithoutEffect "vip"]
        => "AddCheck imap tcp:80\nEndServices" [MissingArgument "AddCheck imap tcp:80"]
        => "AddCheck imp tcp:80 http\nEndServices" [UnknownService "imp"]
        => "AddCheck imap 80 http\nEndServices" [BadPort "80"]
        => "AddCheck imap tcp:80,81 http\nEndServices" [BadPort "tcp:80,81"]
        => "AddCheck imap tcp:80 htp\nEndServices" [UnknownAgent "htp"]
        => "AddCheck imap tcp:80 none\nEndServices" [UnknownAgent "none"]
        => "AddCheck imap udp:80 http\nEndServices" [TcpOnlyAgent "http"]
        => "AddCheck imap tcp:80 grpc tls=starttls\nEndServices" [TlsNotSpoken "starttls"]
        => "AddCheck imap tcp:80 http standby=x\nEndServices" [UnknownOption "standby=x"]
        => "AddCheck imap tcp:80 http send=x\nEndServices" [OptionWithoutEffect "x"]
        => "AddCheck imap tcp:80 http\nAddCheck imap TCP:80 http\nEndServices"
            [OptionWithoutEffect "AddCheck imap TCP:80 http"];
    "UserCheck mine" => "Services\nAddCheck imap tcp:1 mine\nEndServices\nUserCheck mine" [];
    "tcp:25 mine" => "tcp:25 none\nAddCheck smtp tcp:25 mine" [];
    "EndServers" => "AddCheck imap tcp:80 http\nEndServers" [MisplacedKeyword "AddCheck"];

    "tcp:143 imapAgent"
        => "udp:514 http check-port=tcp:8080" []
        => "udp:514 http check-port=tcp:8080 check=vip" [OptionWithoutEffect "vip"]
        => "tcp:53 dns check-port=udp:53" []
        => "tcp:143 imap check-port=udp:143" [TcpOnlyAgent "imap"]
        => "tcp:143 imap check-port=sctp:1" [BadPort "sctp:1"]
        => "tcp:143 imap check-port=tcp:0" [BadPort "tcp:0"]
        => "tcp:143 pop3 tls=starttls" []
        => "tcp:143 pop" [UnknownAgent "pop"]
        => "udp:53 dns query=_sip._udp.my.org. query-type=srv expect=sip.my.org" []
        => r#"udp:53 dnsAgent query=. query-type=TXT expect="v=spf1 mx""# []
        => "udp:53 dns query=a..b" [BadOptionValue "a..b"]
        => "udp:53 dns query-type=ANY" [BadOptionValue "ANY"]
        => "udp:53 dns agent-login=/login" [OptionWithoutEffect "/login"]
        => "tcp:80 http query=a query-type=A" [OptionWithoutEffect "a", OptionWithoutEffect "A"]
        => "tcp:50051 grpc query=shop.Orders" []
        => r#"tcp:50051 grpc query="""# [BadOptionValue "\"\""]
        => "tcp:5432 postgresql database=shop tls=starttls verify=/etc/ca.pem" []
        => "udp:3306 mysql" [TcpOnlyAgent "mysql"]
        => "tcp:3306 mysql database=" [BadOptionValue ""]
        => "tcp:80 http database=shop" [OptionWithoutEffect "shop"]
        => "tcp:3306 mysql standby=read-only agent-login=/login" []
        => "tcp:3306 mysql standby=read-only" [StandbyNotPossible "mysql"]
        => "tcp:5432 postgresql standby=yes agent-login=/login" [StandbyNotPossible "postgresql"]
        => "tcp:80 grpc standby=read-only" [StandbyNotPossible "grpc"]
        => "tcp:80,443 http verify=system" []
        => "tcp:8443 http verify=system" [OptionWithoutEffect "system"]
        => "tcp:443 http verify=system tls=none" [OptionWithoutEffect "system"]
        => "tcp:443 mine verify=system" [OptionWithoutEffect "system"]
        => "tcp:443 http verify=ca.pem" [BadOptionValue "ca.pem"];
};

#[test]
fn a_service_has_a_bounded_number_of_checks() {
    let found = |count| {
        let lines = (1..=count).map(|port| format!("AddCheck imap tcp:{port} connect\n"));
        let lines = String::from_iter(lines) + "EndServices";
        codes(&check("", &BASE.replace("EndServices", &lines)))
    };
    assert_eq!(found(ADDED_CHECKS_MAX), []);
    assert_eq!(found(ADDED_CHECKS_MAX + 1), [Code::TooManyLines]);
}

/// Files of 0.2.0 may have such a block, even after the service.
#[test]
fn a_user_check_overrides_a_plain_name() {
    let service = "udp:143 mysql standby=replica";
    let file = BASE.replace("tcp:143 imapAgent", service)
        + "UserCheck mysql\nCheck /usr/bin/mysql\nEndUserCheck\n";
    let checked = check("", &file);
    assert_eq!(codes(&checked), []);
    let config = checked.config.unwrap();
    assert_eq!(config.built_in_name(&config.services[1].agent), None);
    assert_eq!(config.programs(), ["/usr/bin/mine", "/usr/bin/mysql"]);
    assert_eq!(config.uses_of_level_3(), [].into());
    assert_eq!(Agent::User("pop3".to_owned()).canonical_name(), "popAgent");
}
