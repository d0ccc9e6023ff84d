//! Test cases for keywords, values, options and references. Each case replaces one piece of the
//! base file and lists the expected diagnostics.

use crate::Code;

use super::Case;

pub(crate) const CASES: &[Case] = cases! {
    // Errors in lines and blocks.
    "NetworkMask" => "NetworkMsk" [UnknownKeyword "NetworkMsk"];
    "  AddAtmPool ATMs\n" => "  AddAtmPool ATMs\n  Check /x\n" [MisplacedKeyword "Check"];
    "NAT\n" => "AddAtm 10.1.0.3\nNAT\n" [MisplacedKeyword "AddAtm"];
    "  Gateway" => "  NetworkMask 24\n  Gateway" [MisplacedKeyword "NetworkMask"];
    "EndNAT\n" => "" [UnclosedBlock "NAT"];
    "EndVirtualHost\n" => "" [UnclosedBlock "VirtualHost 10.1.0.100"];
    "EndServers\n"
        => "EndServices\n" [WrongEnd "EndServices"]
        => "EndServers\nEndServers\n" [StrayEnd "EndServers"];
    "EndServers" => "EndServers now" [ExtraArgument "now"];
    "Servers\n" => "Servers all of them\n" [ExtraArgument "all of them"];
    "NetworkMask 255.255.255.0" => "NetworkMask" [MissingArgument "NetworkMask"];
    "tcp:25 mine" => "tcp:25" [AgentNotUsed "mine", MissingArgument "Service smtp tcp:25"];
    "UserCheck mine" => "UserCheck" [MissingArgument "UserCheck", UnknownAgent "mine"];
    "/usr/bin/mine" => "/usr/bin/mine -v" [UnknownOption "-v"];
    "  Check /usr/bin/mine\n" => "" [MissingDirective "UserCheck mine"];
    "  AddAtmPool ATMs\n" => "" [];
    "  AddAtm 10.1.0.1\n  AddAtm 10.1.0.2 witness\n" => "" [MissingDirective "AtmPool ATMs"];
    "  Gateway 10.1.0.254\n"
        => "  Gateway 10.1.0.254\n  gateway 10.1.0.253\n" [DuplicateDirective "gateway 10.1.0.253"]
        => "  Gateway 2001:db8::1\n  Gateway 10.1.0.254\n  Gateway 2001:db8::2\n"
            [DuplicateDirective "Gateway 2001:db8::2"]
        => "  Gateway 10.1.0.254\n  Subnet 2001:db8::/64\n  Subnet 2001:db9:: 64\n  \
            Subnet 10.1.0.0/24\n"
            [DuplicateDirective "Subnet 2001:db9:: 64", DuplicateDirective "Subnet 10.1.0.0/24"]
        => "  Gateway 10.1.0.254\n  Gateway nowhere\n" [BadAddress "nowhere"];
    "UserCheck" => "nat\nEndNat\nUserCheck" [DuplicateBlock "nat"];
    "VirtualHost" => "AtmPool B\nAddAtm a\nEndAtmPool\nVirtualHost" [DuplicateBlock "AtmPool B"];

    // Errors in names.
    "Service imap" => "Service smtp" [DuplicateName "smtp", UnknownService "imap"];
    "Server serv2" => "Server serv1" [DuplicateName "serv1", UnknownServer "serv2"];
    "AddAtm 10.1.0.2" => "AddAtm 10.1.0.1" [DuplicateName "10.1.0.1"];
    "AtmPool ATMs\n" => "ServerPool Mail\nEndServerPool\nAtmPool ATMs\n" [DuplicateName "Mail"];
    "AddServerPool Mail" => "AddServerPool Mail\nAddServerPool Mail" [DuplicateName "Mail"];
    "imap tcp" => "im/ap tcp" [BadName "im/ap", ServiceNotOffered "im/ap", UnknownService "imap"];
    "tcp:25 mine" => "tcp:25 mien" [AgentNotUsed "mine", UnknownAgent "mien"];
    "serv1 smtp/1" => "serv1 smpt/1" [UnknownService "smpt"];
    "AddServer serv1" => "AddServer Serv1" [ServerNotInPool "serv1", UnknownServer "Serv1"];
    "AddServerPool Mail" => "AddServerPool Mial" [PoolNotUsed "Mail", UnknownPool "Mial"];
    "AddAtmPool ATMs" => "AddAtmPool Router" [UnknownPool "Router"];
    "UserCheck mine" => "UserCheck HTTP" [BuiltInAgent "HTTP", UnknownAgent "mine"];

    // Errors in values.
    "/usr/bin/mine"
        => "bin/mine" [BadPath "bin/mine"]
        => "/usr/bin/mine user=a:b" [BadName "a:b"]
        => "/usr/bin/smtpAgent user=mail" [OptionWithoutEffect "mail"];
    "tcp:25"
        => "25" [BadPort "25"]
        => "sctp:25" [BadPort "sctp:25"]
        => "tcp:0" [BadPort "0"]
        => "tcp:65536" [BadPort "65536"]
        => "tcp:" [BadPort "tcp:"];
    "smtp/1"
        => "smtp" []
        => "smtp/65536" [BadWeight "65536"]
        => "smtp/" [BadWeight "smtp/"];
    "AtmPool ATMs\n"
        => "AtmPool ATMs\nMaxLostHeartbeats 1\n" [BadNumber "1"]
        => "AtmPool ATMs\nMaxLostHeartbeats 101\n" [BadNumber "101"]
        => "AtmPool ATMs\nNumConnections 0\n" [BadNumber "0"]
        => "AtmPool ATMs\nNumConnections 4000001\n" [BadNumber "4000001"]
        => "AtmPool ATMs\nNumServers many\n" [BadNumber "many"]
        => "AtmPool ATMs\nHeartBeatDelay 9ms\n" [BadDuration "9ms"]
        => "AtmPool ATMs\nHeartBeatDelay 61\n" [BadDuration "61"]
        => "AtmPool ATMs\nSendArpDelay 0\n" [BadDuration "0"]
        => "AtmPool ATMs\nConnectionTimeout 1y\n" [BadDuration "1y"];
    "Gateway 10.1.0.254"
        => "Gateway 10.1.0.256" [BadAddress "10.1.0.256"]
        => "Gateway ::1" [BadAddress "::1"];
    "Server serv1 10.1.0.11" => "Server serv1 224.0.0.1" [BadAddress "224.0.0.1"];
    "VirtualHost 10.1.0.100" => "VirtualHost 127.0.0.1" [BadAddress "127.0.0.1"];
    "AddAtmPool" => "Address mail.my.org\nAddAtmPool" [BadAddress "mail.my.org"];
    "Server serv1 10.1.0.11" => "Server serv1 -x" [BadHost "-x"];
    "NetworkMask 255.255.255.0"
        => "NetworkMask 255.0.255.0" [BadMask "255.0.255.0"]
        => "NetworkMask /33" [BadMask "/33"];
    "Subnet 10.1.0.0 255.255.255.0"
        => "Subnet 10.1.0.0/33" [BadMask "33"]
        => "Subnet 10.1.0.7/24" [HostBits "10.1.0.7"]
        => "Subnet 2001:db8::/129" [BadMask "129"]
        => "Subnet 2001:db8:: 255.255.255.0" [BadMask "255.255.255.0"]
        => "Subnet 2001:db8::7/64" [HostBits "2001:db8::7"]
        => "Subnet here/24" [BadAddress "here"];
    "10.1.0.11 tunnel" => "10.1.0.11 tunel" [UnknownMethod "tunel"];

    // Errors in options.
    "tcp:25 mine"
        => "tcp:25 mine stiky" [UnknownOption "stiky"]
        => "tcp:25 mine sticky=yes" [UnknownOption "sticky=yes"];
    "noping" => "noping sticky" [UnknownOption "sticky"];
    "tcp:25 mine"
        => "tcp:25 mine sticky STICKY" [DuplicateOption "STICKY"]
        => "tcp:25 mine scheduler=rr" [BadOptionValue "rr"]
        => "tcp:25 mine sticky mask=129" [BadOptionValue "129"]
        => "tcp:25 mine sticky persist=0" [BadDuration "0"]
        => "tcp:25 mine persist=9" [OptionWithoutEffect "9"]
        => "tcp:25 mine fallback=serv9" [UnknownServer "serv9"];
    "tcp:143 imapAgent"
        => "tcp:143 imapAgent fallback=serv2" [OptionWithoutEffect "serv2"]
        => "tcp:143 imapAgent fallback=serv1 on-down=reset tls=starttls" [];
    "tcp:25 mine"
        => "tcp:25 mine on-down=kill" [BadOptionValue "kill"]
        => "udp:25 mine on-down=reset" [OptionWithoutEffect "reset"];
    "tcp:143 imapAgent" => "tcp:143 connect tls=implicit" [OptionWithoutEffect "implicit"];

    // Services with several ports.
    "tcp:143 imapAgent"
        => "tcp:143,993,4000-4100 imapAgent" []
        => "tcp:143, imapAgent" [BadPort "143,"]
        => "tcp:143,70000 imapAgent" [BadPort "143,70000"]
        => "tcp:200-100 imapAgent" [BadPort "200-100"]
        => "tcp:1,3,5,7,9,11,13,15,17,19,21,23,27,29,31,33,35 imapAgent"
            [BadPort "1,3,5,7,9,11,13,15,17,19,21,23,27,29,31,33,35"]
        => "tcp:143 imapAgent check-port=0" [BadPort "0"]
        => "tcp:143 none check-port=1143" [OptionWithoutEffect "1143"];

    // Services with `per-packet`.
    "tcp:143 imapAgent\nEndServices\nServers\n  Server serv1 10.1.0.11 tunnel\n  \
     Server serv2 10.1.0.12 nat"
        => "udp:53 dnsAgent per-packet\nEndServices\nServers\n  Server serv1 10.1.0.11 tunnel\n \
             Server serv2 10.1.0.12 direct" [];
    "tcp:143 imapAgent"
        => "udp:53 dnsAgent per-packet check-port=5353" [PerPacketNotPossible "imap"]
        => "udp:53 dnsAgent per-packet fallback=serv2"
            [PerPacketNotPossible "serv2",
             OptionWithoutEffect "serv2",
             PerPacketNotPossible "imap"]
        => "tcp:143 imapAgent per-packet"
            [PerPacketNotPossible "per-packet", PerPacketNotPossible "imap"]
        => "udp:53 dnsAgent sticky per-packet replication=async"
            [PerPacketNotPossible "sticky",
             OptionWithoutEffect "async",
             PerPacketNotPossible "imap"];

    // Limitations of the built-in checks.
    "tcp:143 imapAgent"
        => "udp:143 imapAgent" [TcpOnlyAgent "imapAgent"]
        => "udp:53 Connect" []
        => "udp:80 http tls=implicit" [TcpOnlyAgent "http"]
        => r#"udp:7 connect send="a b" expect=b"# []
        => r#"tcp:143 connect expect="* OK" tls=implicit"# []
        => r#"tcp:143 http expect=200 expect-body="is up""# []
        => "udp:7 Connect expect=b" [TcpOnlyAgent "Connect"]
        => r"tcp:143 connect send=a\q" [BadOptionValue r"a\q"]
        => "tcp:143 http send=hello" [OptionWithoutEffect "hello"]
        => "tcp:143 connect send=hello agent-login=/login" [OptionWithoutEffect "/login"]
        => "tcp:143 connect expect=master standby=slave" []
        => "tcp:143 mine standby=yes" []
        => "tcp:143 connect expect=role:master standby=role" [NeverServed "imap"]
        => "tcp:143 imapAgent standby=yes" [StandbyNotPossible "imapAgent"]
        => "tcp:143 Connect standby=slave" [StandbyNotPossible "Connect"]
        => "tcp:143 Connect expect=role standby=role:slave" [StandbyNotPossible "Connect"]
        => "tcp:143 http standby=replica fallback=serv1" [StandbyNotPossible "serv1"]
        => "udp:53 dnsAgent" []
        => "udp:853 dnsAgent" []
        => "udp:853 dnsAgent tls=none" []
        => "udp:853 dnsAgent tls=implicit" [TlsNotSpoken "implicit"]
        => "udp:53 dnsAgent tls=starttls" [TlsNotSpoken "starttls"]
        => "tcp:53 dnsAgent tls=starttls" [TlsNotSpoken "starttls"]
        => "tcp:53 dnsAgent tls=implicit" []
        => "tcp:80 http tls=starttls" [TlsNotSpoken "starttls"]
        => "tcp:80 httpAgent tls=STARTTLS" [TlsNotSpoken "STARTTLS"];

    // A custom program may support what the built-in checks do not.
    "tcp:25 mine" => "udp:25 mine tls=starttls" [];
    "EndUserCheck\n"
        => "EndUserCheck\nUserCheck imapAgent\n  Check /opt/imapAgent\nEndUserCheck\n" [];
    "ServerPool Mail"
        => "ServerPool Mail rise=2 FALL=3" []
        => "ServerPool Mail rise=0 fall=101" [BadNumber "0", BadNumber "101"]
        => "ServerPool Mail sink=1" [UnknownOption "sink=1"];
    "nat noping"
        => "nat SOURCE=10.1.0.50 noping" []
        => "nat source=10.1.0.50 source=10.1.0.51" [DuplicateOption "source=10.1.0.51"]
        => "nat source" [UnknownOption "source"]
        => "nat source=atm1" [BadAddress "atm1"]
        => "nat source=127.0.0.1" [BadAddress "127.0.0.1"]
        => "nat source=224.0.0.1" [BadAddress "224.0.0.1"]
        => "tunnel source=10.1.0.50" [SourceWithoutNat "10.1.0.50"]
        => "nat port=8080 source=10.1.0.50" []
        => "nat port=0" [BadPort "0"]
        => "direct port=8080" [PortNotPossible "8080"];

    // Settings that are inconsistent with each other.
    "  Gateway 10.1.0.254\n"
        => "" [NatWithoutGateway "nat"]
        => "  Gateway 2001:db8::1\n" [NatWithoutGateway "10.1.0.12"];

    // Errors in `Outbound` lines.
    "  Gateway 10.1.0.254\n"
        => "  Gateway 10.1.0.254\n  Outbound serv1 from 10.1.0.100\n" []
        => "  Gateway 10.1.0.254\n  Outbound serv1 from 10.1.0.99\n"
            [OutboundFrom "Outbound serv1 from 10.1.0.99"]
        => "  Gateway 10.1.0.254\n  Outbound serv9 from 10.1.0.100\n"
            [UnknownServer "Outbound serv9 from 10.1.0.100"]
        => "  Gateway 10.1.0.254\n  Outbound serv1 10.1.0.100\n"
            [MissingArgument "Outbound serv1 10.1.0.100"]
        => "  Gateway 10.1.0.254\n  Outbound serv1 serv2 via 10.1.0.100\n" [MissingArgument "via"]
        => "  Gateway 10.1.0.254\n  Outbound serv1 serv1 from 10.1.0.100\n"
            [DuplicateName "Outbound serv1 serv1 from 10.1.0.100"];

    // `Address` lines of virtual hosts.
    "  AddAtmPool ATMs\n"
        => "  Address 10.1.0.100 dev eth1.7\n  AddAtmPool ATMs\n" []
        => "  Address 10.1.0.100 by eth1\n  AddAtmPool ATMs\n" [ExtraArgument "by eth1"]
        => "  Address 10.1.0.100 dev an-interface-too-long\n  AddAtmPool ATMs\n"
            [BadName "an-interface-too-long"];
    "Gateway 10.1.0.254"
        => "Gateway 10.1.0.2" [AddressConflict "NAT"]
        => "Gateway 10.1.0.11" [AddressConflict "NAT"];
    "  AddServer serv1"
        => "  CheckServerTimeout 31\n  AddServer serv1"
            [TimeoutExceedsFrequency "CheckServerTimeout 31"]
        => "  CheckPortFrequency 1\n  AddServer serv1"
            [TimeoutExceedsFrequency "CheckPortFrequency 1"];
    "EndServices" => "  Service telnet tcp:23 none\nEndServices" [ServiceNotOffered "telnet"];
    "EndServers\n" => "  Server serv3 10.1.0.13 direct\nEndServers\n" [ServerNotInPool "serv3"];
    "AtmPool ATMs\n"
        => "ServerPool B\nEndServerPool\nAtmPool ATMs\n" [EmptyPool "B", PoolNotUsed "B"];
    "tcp:25 mine" => "tcp:25 smtpAgent" [AgentNotUsed "mine"];

    // Valid variations that must produce no diagnostic.
    "NetworkMask 255.255.255.0\n"
        => "networkmask /24 # a comment\r\n" []
        => "\u{feff}NETWORKMASK 24\n\n" [];
    "Subnet 10.1.0.0 255.255.255.0" => "Subnet 10.1.0.0/24" [];
    "tcp:25 mine" => "TCP:25 mine Sticky Scheduler=WLC replication=async persist=5m mask=24" [];
    "  AddServer serv2 smtp/2 imap/1\n" => "AddServer serv2 smtp/2\nAddServer serv2 imap/1\n" [];
    "serv1 smtp/1" => "serv1 smtp/0" [];
    "imap/1" => "imap/0" [NeverServed "imap"];
    "10.1.0.11 tunnel" => "127.0.0.1 tunnel" [NeverServed "127.0.0.1"];
    "tcp:143 imapAgent" => "udp:25 none" [];
    "EndServers\n" => "EndServers\nServers\nEndServers\n" [];
};
