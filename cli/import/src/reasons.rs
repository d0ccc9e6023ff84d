//! Says of a statement that nothing has translated whether it is lost, and what replaces it.

use crate::statement::{Statement, parse_name};

/// Keywords that can be omitted without affecting clients or scripts. They are labels, tune VRRP or
/// the old daemon's process and log, or enable something that ATM always does. A trailing `*` is a
/// wildcard.
const NOT_NEEDED: &str = "\
    alpha auth_pass auth_type authentication autoreload bfd_cpu_affinity bfd_no_swap bfd_priority \
    bfd_rlimit_rttime bfd_rt_priority callback check_unicast_src checker_cpu_affinity \
    checker_log_all_failures checker_no_swap checker_priority checker_process_name checker_rlimit* \
    checker_rt_priority child_wait_time cleanstop comment config_save_dir debug default_interface \
    dynamic_interfaces emailalertstatus enable_script_security fast_recovery fork garp_* gna_* \
    ha_suspend hashed helo_name higher_prio_send_advert http_protocol include_check init_fail \
    json_* linkbeat_* load log_all_failures log_unknown_vrids logfile lower_prio_no_advert \
    lvs_flush* lvs_id lvs_netlink_* lvs_sync_daemon* max_auto_priority mcast_dst_ip \
    min_auto_priority_delay monitorfile nat_mask native_ipv6 nftables* no_email_faults \
    notification_email* old_unicast_checksum omega process_monitor_* process_name* \
    promote_secondaries random_seed readdquiescent regex_stack reload_* router_id script_user \
    servicename skip_check_adv_addr smtp_connect_timeout smtp_helo_name smtp_server snmp_name \
    state_file_location stats_file_location supervised tls_compliant tmp_config_directory \
    unicast_ttl use_pid_dir v3_checksum_as_v2 version virtual_router_id vrrp_check_unicast_src \
    vrrp_cpu_affinity vrrp_garp_* vrrp_gna_* vrrp_higher_prio_send_advert vrrp_ipsets \
    vrrp_iptables vrrp_lower_prio_no_advert vrrp_mcast_group* vrrp_min_garp vrrp_netlink_* \
    vrrp_no_swap vrrp_priority vrrp_process_name vrrp_rlimit* vrrp_rt_priority vrrp_rx_bufs_* \
    vrrp_skip_check_adv_addr vrrp_version warmup";

/// Keywords that switch nothing on with the value 0.
const OFF_WITH_ZERO: [&str; 3] = ["emailalertfreq", "lthreshold", "min_reply_length"];

pub(crate) const TUNNEL: &str =
    "Changed: `tunnel` is always IPIP. Let the servers accept that, or run atmd on them.";

/// Reasons for leaving out a statement, keyed by keyword prefixes. The first match wins.
const REASONS: &[(&str, &str)] = &[
    (
        "include",
        "no file matches. Import on the host that has the files.",
    ),
    (
        "emailalertfreq",
        "a mail is sent once. For reminders, alert on the metrics.",
    ),
    (
        "smtp_alert",
        "the Notify program /usr/share/atm/notify/mail reports on all servers or on none. Filter \
         the mails, or remove its events=.",
    ),
    (
        "notify_up notify_down quorum_ fallbackcommand lvs_notify_fifo",
        "no script runs for one server or service. A Notify program with \
         events=server-down,server-up,service-down,service-up learns about all of them.",
    ),
    (
        "notify_fifo vrrp_notify_fifo",
        "nothing writes to this pipe. Let a Notify program do it.",
    ),
    (
        "track_ vrrp_track",
        "nothing watches this. `Track program` can run a script that checks it.",
    ),
    (
        "use_vmac vmac_ use_ipvlan",
        "there is no virtual MAC address. A failover announces that of the new ATM, so make sure \
         that the neighbours accept gratuitous ARP.",
    ),
    (
        "dont_track_primary",
        "an ATM whose link is down is never active. If this interface may be down, remove it from \
         atmd.toml.",
    ),
    ("static_", "set these in the host's network configuration."),
    (
        "digest",
        "the page's checksum is not compared. Name a text of the page in expect-body=.",
    ),
    (
        "regex",
        "the reply is not searched for a pattern. Name a fixed text in expect-body=, or in expect= \
         for other checks than http. A UserCheck can judge the reply in other ways.",
    ),
    (
        "url HTTP_GET SSL_GET TCP_CHECK SMTP_CHECK DNS_CHECK MISC_CHECK UDP_CHECK",
        "this block is not where keepalived expects it. Check the braces, and import again.",
    ),
    (
        "BFD_CHECK FILE_CHECK",
        "there is no such check. Write a UserCheck, or use `atmctl server drain`.",
    ),
    (
        "misc_dynamic",
        "a check cannot set a weight, so let it exit with 0 or 1. Set weights in AddServer.",
    ),
    (
        "bindto bind_ fwmark",
        "a check comes from the address and port that the ATM's routes choose. Let the servers \
         admit those.",
    ),
    (
        "sni_name",
        "server-name= is both the Host header and the name for TLS. Choose one for both.",
    ),
    (
        "SSL",
        "a check shows no client certificate. If the servers demand one, write a UserCheck.",
    ),
    (
        "min_reply_length max_reply_length",
        "the length of the reply is not checked. Name a part of it in expect=.",
    ),
    (
        "lthreshold",
        "a server gets new connections again as soon as it is below its max-connections=.",
    ),
    (
        "persistence_engine",
        "clients are told apart by their address, not by the SIP Call-ID. If one address makes \
         most calls, use a SIP proxy.",
    ),
    (
        "sorry_server_inhibit",
        "with on-down=reset, the connections of a fallback= end when a server returns. Remove that \
         option to keep them.",
    ),
    (
        "maintenancedir",
        "files there take no server out. Use `atmctl server drain`.",
    ),
    (
        "execute",
        "this starts another ldirectord. Append its services to this file, and import again.",
    ),
    (
        "enable_snmp enable_traps snmp_ enable_dbus dbus_",
        "ATM has neither SNMP nor D-Bus. Monitor its metrics, or run `atmctl status --check`.",
    ),
];

/// Returns true if nothing is lost with this statement.
pub(crate) fn is_not_needed(statement: &Statement) -> bool {
    let keyword = statement.word(0);
    let matches = |known: &str| match known.strip_suffix('*') {
        Some(start) => keyword.starts_with(start),
        None => keyword == known,
    };
    let is_off = OFF_WITH_ZERO.contains(&keyword) && statement.words[1..] == ["0"];
    let is_empty = statement.block.is_empty() && statement.words.len() == 1;
    is_off
        || (is_empty && keyword.starts_with("static_"))
        || keyword == "virtual_server_group"
        || (parse_name(keyword).is_some()
            && (NOT_NEEDED.split(' ').any(matches) || is_idle_block(statement)))
}

/// Returns true for a misspelt `global_defs` whose lines are all not needed.
fn is_idle_block(statement: &Statement) -> bool {
    statement.word(0).ends_with("_defs") && statement.block.iter().all(is_not_needed)
}

/// Returns what is lost with a statement, and the remedy.
pub(crate) fn find_reason(keyword: &str) -> &'static str {
    let matches = |starts: &str| starts.split(' ').any(|start| keyword.starts_with(start));
    let found = REASONS.iter().find(|(starts, _)| matches(starts));
    found.map_or(
        "the import does not know this in this place. If the old program's log calls it unknown \
         too, nothing is lost. Otherwise look for a replacement in CONFIGURATION.md.",
        |(_, why)| *why,
    )
}
