//! Test cases for the options that choose a client's server: backups, fallbacks and stickiness.

use crate::{Code, STICKY_GROUP_SERVICES_MAX, check, print};

use super::{BASE, Case, codes};

pub(crate) const CASES: &[Case] = cases! {
    "serv1 smtp/1"
        => "serv1 smtp/1 backup" []
        => "serv1 smtp/1\nAddServer serv1 BACKUP imap" []
        => "serv1 smtp/1\nAddServer serv1 backup" [MissingArgument "AddServer serv1 backup"]
        => "serv1 smtp/1\nAddServer serv1 smtp/2 backup" [DuplicateOffer "smtp/2"]
        => "serv1 smtp/1 bakup" [UnknownService "bakup"];
    "tcp:143 imapAgent"
        => "tcp:143 imapAgent backups=first" []
        => "tcp:143 imapAgent backups=all" [OptionWithoutEffect "all"]
        => "tcp:143 imapAgent backups=some" [BadOptionValue "some"]
        => "tcp:143 imapAgent fallback=serv1,serv9" [UnknownServer "serv1,serv9"]
        => "tcp:143 imapAgent fallback=serv1,serv1" [BadOptionValue "serv1,serv1"]
        => "tcp:143 imapAgent fallback=serv1," [BadOptionValue "serv1,"]
        => "tcp:143 imapAgent fallback=a,b,c,d,e,f,g,h,i" [BadOptionValue "a,b,c,d,e,f,g,h,i"];
    "EndServerPool"
        => "AddServer serv1 db backup\nEndServerPool\n\
            Services\nService db tcp:1 http standby=no\nEndServices" [StandbyNotPossible "db"]
        => "AddServer serv1 db backup\nEndServerPool\n\
            Services\nService db tcp:1 http backups=all\nEndServices" [];

    "tcp:25 mine"
        => "tcp:25 mine sticky mask=24,64" []
        => "tcp:25 mine sticky mask=64,24" [BadOptionValue "64,24"]
        => "tcp:25 mine sticky mask=64" [OptionWithoutEffect "64"]
        => "tcp:25 mine sticky-group=g" [OptionWithoutEffect "g"]
        => "tcp:25 mine sticky sticky-group=g" [OptionWithoutEffect "g"]
        => "tcp:25 mine sticky sticky-group=a/b" [BadName "a/b"];
    "mine\n  Service imap tcp:143 imapAgent"
        => "mine sticky sticky-group=g\nService imap udp:143 none sticky sticky-group=g"
            [StickyGroupNotPossible "g"];
};

/// Returns a file in which all servers offer the services of a group, which have these options.
fn group(options: &[&str]) -> String {
    let (mut services, mut names) = (String::new(), String::new());
    for (port, options) in (1..).zip(options) {
        services += &format!("Service s{port} udp:{port} none sticky sticky-group=g {options}\n");
        names += &format!(" s{port}");
    }
    let offers = format!("AddServer serv1{names}\nAddServer serv2{names}\nEndServerPool");
    let file = BASE.replace("EndServices", &(services + "EndServices"));
    file.replace("EndServerPool", &offers)
}

#[test]
fn the_services_of_a_group_are_alike() {
    let refused = [Code::StickyGroupNotPossible];
    for (options, expected) in [
        (&["", "persist=5m scheduler=wlc"][..], &[][..]),
        (&["mask=24,64", "mask=24,64"], &[]),
        (&["mask=24,64", "mask=24,56"], &refused),
        (&["", "persist=6m"], &refused),
        (&[""; STICKY_GROUP_SERVICES_MAX], &[]),
        (&[""; STICKY_GROUP_SERVICES_MAX + 1], &refused),
    ] {
        assert_eq!(codes(&check("", &group(options))), expected, "{options:?}");
    }
}

#[test]
fn a_group_has_the_same_servers_in_all_blocks_of_an_address() {
    let file = |vip: &str| {
        let file = group(&["", ""]).replace(" s1 s2", " s1");
        file + &format!(
            "ServerPool Other\nAddServer serv1 s2\nEndServerPool\n\
             VirtualHost {vip}\nAddServerPool Other\nEndVirtualHost\n"
        )
    };
    assert_eq!(codes(&check("", &file("10.1.0.101"))), []);
    let refused = [Code::StickyGroupNotPossible];
    assert_eq!(codes(&check("", &file("10.1.0.100"))), refused);
}

#[test]
fn a_short_mask_has_no_effect_on_ipv6() {
    let file = BASE.replace("12 nat", "12 tunnel");
    let file = file.replace("10.1.0.100", "2001:db8::1");
    let found = |mask| codes(&check("", &file.replace("25 mine", mask)));
    assert_eq!(found("25 mine sticky mask=32"), [Code::OptionWithoutEffect]);
    assert_eq!(found("25 mine sticky mask=32,32"), []);
}

#[test]
fn a_service_may_be_named_backup_as_in_earlier_releases() {
    let file = BASE.replace("Service imap", "Service backup");
    let config = check("", &file.replace("imap/1", "backup")).config.unwrap();
    let added = &config.server_pools[0].servers[1];
    assert_eq!((added.offers.len(), added.is_backup), (2, false));
    assert_eq!(check("", &print(&config)).config, Some(config));
}

#[test]
fn each_addition_needs_the_third_level() {
    let uses = |from, to| {
        let config = check("", &BASE.replacen(from, to, 1)).config;
        config.expect(to).uses_of_level_3().len()
    };
    for to in [
        "tcp:143 imapAgent\nAddCheck imap tcp:1 connect",
        "tcp:143 imapAgent check-port=tcp:1",
        "tcp:143 imap",
        "tcp:143 grpc",
        "udp:143 connect",
        "udp:53 dnsAgent expect=200",
        "udp:53 dnsAgent query=a",
        "udp:53 dnsAgent query-type=A",
        "tcp:143 none database=a",
        "tcp:993 imapAgent verify=system",
        "tcp:143 none backups=all",
        "tcp:143 none fallback=serv1,serv2",
        "tcp:143 none sticky mask=24,24",
        "tcp:143 none sticky-group=a",
    ] {
        assert_eq!(uses("tcp:143 imapAgent", to), 1, "{to}");
    }
    assert_eq!(uses("smtp/1", "smtp/1 backup"), 1);
    let old = "udp:7 connect send=a check-port=8 sticky mask=24 fallback=serv1";
    assert_eq!(uses("tcp:143 imapAgent", old), 0);
}

#[test]
fn a_limit_in_the_way_of_haproxy_gets_the_right_spelling_and_place() {
    for (from, to) in [
        ("serv1 smtp/1", "serv1 smtp/1 maxconn 5"),
        ("serv1 smtp/1", "serv1 smtp/1 max-connections 5"),
        ("serv1 smtp/1", "serv1 smtp/1 maxconn=5"),
        ("imapAgent", "imapAgent max-connections=5"),
    ] {
        let checked = check("case", &BASE.replacen(from, to, 1));
        let help = checked.diagnostics[0].help.as_deref();
        let remedy = "write `max-connections=<n>` at the end of the `AddServer` line";
        assert_eq!(help, Some(remedy), "{to}");
    }
}
