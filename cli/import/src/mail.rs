//! Translates keepalived's mail alerts into a `Notify` line for the packaged program `mail`.

use crate::routers::{Line, Router};
use crate::statement::{Statement, parse_switch};

pub(crate) const PROGRAM: &str = "/usr/share/atm/notify/mail";

/// The mail alerts of one router.
pub(crate) struct Mail<'a> {
    pub(crate) notify: Line<'a>,
    /// A comment for the output file that lists the SMTP settings to put in mail.conf.
    pub(crate) settings: Line<'a>,
}

/// Translates a router's mail alerts, or returns `None` if keepalived would send no mail. If a
/// relay and a recipient are set, keepalived reports server changes by default. It reports VRRP
/// changes only with `smtp_alert`.
pub(crate) fn translate<'a>(router: &Router<'a>, has_checks: bool) -> Option<Mail<'a>> {
    let globals = router.root().list("global_defs");
    let find = |keywords: &str| {
        globals
            .iter()
            .flat_map(|block| block.list(keywords))
            .next_back()
    };
    let switch = |scope: &Statement, keywords: &str| scope.get(keywords, parse_switch);
    let global = |keywords: &str| {
        globals
            .iter()
            .filter_map(|block| switch(block, keywords))
            .next_back()
    };
    let common = global("smtp_alert");
    let default = global("smtp_alert_vrrp").or(common).unwrap_or(false);
    let groups = router.root().enter("vrrp_sync_group", 2);
    let owners = router.instances.iter().copied().chain(groups);
    let alerts: Vec<bool> = owners
        .map(|one| switch(one, "smtp_alert").unwrap_or(default))
        .collect();
    let services = router.root().list("virtual_server").into_iter();
    let scopes = services.flat_map(|it| [it].into_iter().chain(it.list("real_server")));
    let own = Vec::from_iter(scopes.flat_map(|scope| scope.list("smtp_alert")));
    let is_on = |line: &Statement| parse_switch(line.word(1)) == Some(true);
    let is_default = global("smtp_alert_checker").or(common).unwrap_or(true)
        && global("no_checker_emails") != Some(true);
    let reports_servers = has_checks && (is_default || own.iter().any(|it| is_on(it)));
    let route = find("smtp_server").zip(find("notification_email"));
    for line in own {
        if route.is_none() || !reports_servers || is_on(line) {
            line.take(1);
        }
    }
    let (relay, list) = route?;
    let recipients: Vec<&String> = list.block.iter().flat_map(|line| &line.words).collect();
    if recipients.is_empty() || !(reports_servers || alerts.contains(&true)) {
        return None;
    }
    list.take_all();
    let mut url = match relay.take(1) {
        host if host.contains(':') => format!("smtp://[{host}]"),
        host => format!("smtp://{host}"),
    };
    if !relay.take(2).is_empty() {
        url += &format!(":{}", relay.word(2));
    }
    let sender = find("notification_email_from").map_or("root", |line| line.take(1));
    let mut settings =
        "# Put this into /etc/clusterserver/mail.conf, and install curl and jq:\n".to_owned();
    settings += &format!("#   url = {url:?}\n#   mail-from = {sender:?}\n");
    settings.extend(
        recipients
            .iter()
            .map(|to| format!("#   mail-rcpt = {to:?}\n")),
    );
    let events = match reports_servers {
        true => " events=server-down,server-up,service-down,service-up",
        false => "",
    };
    let line = |text: String| Line {
        key: PROGRAM.to_owned(),
        text,
        original: list,
    };
    Some(Mail {
        notify: line(format!("Notify {PROGRAM}{events}\n")),
        settings: line(settings),
    })
}
