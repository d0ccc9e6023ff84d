//! Combines the files of the routers: their addresses and order, and the lines that they share.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::Source;
use crate::comments::todo_comment;
use crate::statement::{Statement, format_millis, millis, number, parse_name};

/// keepalived's default instance priority.
pub(crate) const PRIORITY_DEFAULT: u32 = 100;

/// The priority of the address owner, which always preempts (RFC 9568, section 6.1). keepalived
/// gives it to an instance that has `state MASTER` and no priority.
pub(crate) const PRIORITY_OWNER: u32 = 255;

/// One router, as its file describes it.
pub(crate) struct Router<'a> {
    pub(crate) source: &'a Source,
    /// The VRRP instances. The first one gives the router's address, its peers and its priority.
    pub(crate) instances: Vec<&'a Statement>,
    pub(crate) address: Option<IpAddr>,
    peers: Vec<IpAddr>,
    /// The instances of each `virtual_router_id`, in the order of the file.
    pub(crate) by_id: BTreeMap<Option<&'a str>, Vec<&'a Statement>>,
    /// The sync group of each instance, by the instance's name.
    groups: BTreeMap<&'a str, &'a Statement>,
}

/// A translated line of one router.
pub(crate) struct Line<'a> {
    /// Lines with the same key are merged into one line of output.
    pub(crate) key: String,
    pub(crate) text: String,
    pub(crate) original: &'a Statement,
}

impl<'a> Line<'a> {
    pub(crate) fn new(text: String, original: &'a Statement) -> Self {
        Self {
            key: text.clone(),
            text,
            original,
        }
    }
}

impl<'a> Router<'a> {
    /// Reads the routers, and sorts them by descending priority.
    pub(crate) fn read_all(sources: &'a [Source]) -> Vec<Self> {
        let mut routers: Vec<Self> = Vec::new();
        for source in sources {
            let leading = routers.first().and_then(Self::leading);
            routers.push(Self::read(source, leading));
        }
        // Infer a router's missing address: look for a single peer that the other routers list but
        // this router does not.
        let all: BTreeSet<IpAddr> = routers.iter().flat_map(|one| one.peers.clone()).collect();
        for router in &mut routers {
            let others: Vec<_> = all
                .iter()
                .filter(|one| !router.peers.contains(one))
                .collect();
            if let (None, [own]) = (router.address, others.as_slice()) {
                router.address = Some(**own);
            }
        }
        routers.sort_by_key(|router| Reverse(router.leading().map(priority)));
        routers
    }

    /// Reads one router. `leading` is the first file's leading VRRP instance. All routers must use
    /// that same instance, because other instances may list the same hosts under different
    /// addresses.
    fn read(source: &'a Source, leading: Option<&Statement>) -> Self {
        let mut instances = source.root.enter("vrrp_instance", 2);
        let (mut by_id, mut groups) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        for &instance in &instances {
            let id = instance.peek("virtual_router_id");
            by_id.entry(id).or_default().push(instance);
        }
        for group in source.root.list("vrrp_sync_group") {
            let members = group.list("group").into_iter().flat_map(|list| &list.block);
            for name in members.flat_map(|line| &line.words) {
                groups.entry(name.as_str()).or_insert(group);
            }
        }
        instances.sort_by_key(|instance| match leading {
            Some(leading) => {
                instance.peek("virtual_router_id") != leading.peek("virtual_router_id")
            }
            None => instance.list("unicast_peer").is_empty(),
        });
        let (mut address, mut peers) = (None, Vec::new());
        for (index, instance) in instances.iter().enumerate() {
            instance.get("priority", number(1, 255));
            instance.enter("state", 2);
            instance.enter("preempt|nopreempt", 2);
            let own = instance.get("unicast_src_ip|mcast_src_ip", |word| word.parse().ok());
            let mut listed = Vec::new();
            for peer in instance.entries("unicast_peer") {
                if let Ok(address) = peer.word(0).parse::<IpAddr>() {
                    peer.take_all();
                    listed.push(address);
                }
            }
            if index == 0 {
                (address, peers) = (own, listed);
            }
        }
        Self {
            source,
            instances,
            address,
            peers,
            by_id,
            groups,
        }
    }

    pub(crate) fn root(&self) -> &'a Statement {
        &self.source.root
    }

    pub(crate) fn leading(&self) -> Option<&'a Statement> {
        self.instances.first().copied()
    }

    /// Returns the address or host name for this router's `AddAtm` line, if it is known.
    pub(crate) fn name(&self) -> Option<String> {
        let host = self.source.host.as_deref().and_then(parse_name);
        self.address.map(|address| address.to_string()).or(host)
    }

    /// Returns the sync group of an instance.
    pub(crate) fn group_of(&self, instance: &Statement) -> Option<&'a Statement> {
        self.groups.get(instance.word(1)).copied()
    }

    /// Returns the name by which comments refer to this router.
    pub(crate) fn label(&self) -> String {
        let label = self.source.host.as_ref().unwrap_or(&self.source.file);
        label.replace(char::is_control, " ")
    }
}

pub(crate) fn priority(instance: &Statement) -> u32 {
    let given = instance.peek("priority").and_then(number(1, 255));
    given.unwrap_or(match starts_as(instance, "MASTER") {
        true => PRIORITY_OWNER,
        false => PRIORITY_DEFAULT,
    })
}

/// keepalived ignores `nopreempt` and `preempt_delay` in an instance that starts as MASTER.
pub(crate) fn preempts(instance: &Statement) -> bool {
    starts_as(instance, "MASTER")
        || priority(instance) == PRIORITY_OWNER
        || instance.list("nopreempt").is_empty()
}

pub(crate) fn starts_as(instance: &Statement, state: &str) -> bool {
    instance.peek("state") == Some(state)
}

/// Returns the union of the routers' lines. A line that differs between routers gets a TODO.
pub(crate) fn merge(routers: &[Vec<Line<'_>>]) -> String {
    let present: Vec<BTreeSet<&String>> = routers
        .iter()
        .map(|lines| lines.iter().map(|line| &line.key).collect())
        .collect();
    let (mut keys, mut written, mut result) = (BTreeSet::new(), BTreeSet::new(), String::new());
    for line in routers.iter().flatten() {
        if keys.insert(&line.key) {
            written.insert(&line.text);
            result += &line.text;
        }
        if !written.contains(&line.text) {
            line.original
                .todo("Changed: this occurs with several settings. The first applies.");
        } else if !present.iter().all(|keys| keys.contains(&line.key)) {
            line.original
                .todo("Changed: not all routers have this, but now it applies to all.");
        }
    }
    result
}

/// Returns the names of the routers, followed by those of peers whose files are missing.
pub(crate) fn atm_names(routers: &[Router<'_>]) -> Vec<Option<String>> {
    let mut atms: Vec<Option<String>> = routers.iter().map(Router::name).collect();
    // With several files, a peer could duplicate a router whose address is unknown.
    if routers.len() == 1 || routers.iter().all(|router| router.address.is_some()) {
        for peer in routers.iter().flat_map(|router| &router.peers) {
            let peer = Some(peer.to_string());
            if !atms.contains(&peer) {
                atms.push(peer);
            }
        }
    }
    if atms.len() < 2 {
        atms.push(None);
    }
    atms
}

/// Writes the `AddAtm` lines. `assumption` is appended to the comment that asks for missing
/// addresses.
pub(crate) fn write_atms(routers: &[Router<'_>], assumption: &str) -> (String, usize) {
    let mut atms = atm_names(routers);
    let mut order: Vec<String> = routers.iter().map(Router::label).collect();
    order.resize(atms.len(), "another router".to_owned());
    let is_backup = |instance: &&Statement| {
        atms.len() > routers.len()
            && starts_as(instance, "BACKUP")
            && preempts(instance)
            && priority(instance) <= PRIORITY_DEFAULT
    };
    if let Some(backup) = routers.first().and_then(Router::leading).filter(is_backup) {
        atms.rotate_left(routers.len());
        order.rotate_left(routers.len());
        if !atms.contains(&None) {
            backup
                .todo("Assumed: another router has a higher priority. Check the order of AddAtm.");
        }
    }
    let mut lines = String::new();
    if atms.contains(&None) {
        lines += &todo_comment(&format!(
            "Write the routers' own addresses, one line for each, the preferred one \
             first.{assumption}"
        ));
    }
    for (atm, label) in atms.iter().zip(order) {
        lines += &match atm {
            Some(atm) => format!("  AddAtm {atm}\n"),
            None => format!("  AddAtm <address>  # {label}\n"),
        };
    }
    (lines, atms.len())
}

/// Returns true if the files name all routers, so the operator need not add any.
pub(crate) fn are_named(routers: &[Router<'_>]) -> bool {
    !write_atms(routers, "").0.contains("<address>")
}

/// Writes `Preempt` and the timing. The router with the highest priority decides on preemption.
pub(crate) fn write_timing(routers: &[Router<'_>]) -> String {
    let leading: Vec<&Statement> = routers.iter().filter_map(Router::leading).collect();
    let Some(first) = leading.first().copied() else {
        return String::new();
    };
    let mut text = String::new();
    let is_preferred =
        leading.len() == 1 || leading.iter().any(|one| priority(one) < priority(first));
    if is_preferred && preempts(first) {
        let delay = first.get("preempt_delay", millis(0, 1_000_000));
        text += &match delay.filter(|delay| *delay > 0 && !starts_as(first, "MASTER")) {
            Some(delay) => format!("  Preempt {}\n", format_millis(delay)),
            None => "  Preempt\n".to_owned(),
        };
    }
    let delay = first.get("advert_int", millis(10, 60_000)).unwrap_or(1000);
    text += &format!("  HeartBeatDelay {}\n", format_millis(delay));
    let count = first.get("down_timer_adverts", number(2, 100)).unwrap_or(3);
    text += &format!("  MaxLostHeartbeats {count}\n");
    let mut globals = routers.iter().flat_map(|it| it.root().list("global_defs"));
    let refresh = first
        .get("garp_master_refresh", millis(0, u128::MAX))
        .or_else(|| {
            globals.find_map(|it| it.get("vrrp_garp_master_refresh", millis(0, u128::MAX)))
        });
    if let Some(delay @ 100..) = refresh {
        // Announcing more often does no harm.
        text += &format!("  SendArpDelay {}\n", format_millis(delay.min(3_600_000)));
    }
    let mut globals = routers.iter().flat_map(|it| it.root().list("global_defs"));
    let is_strict = globals.any(|block| !block.list("vrrp_strict").is_empty());
    for instance in routers.iter().flat_map(|router| &router.instances) {
        instance.enter(
            "advert_int|down_timer_adverts|garp_master_refresh|preempt_delay",
            2,
        );
        if instance.peek("advert_int").unwrap_or("1") != first.peek("advert_int").unwrap_or("1") {
            instance.todo("Changed: its advert_int differs, but there is one HeartBeatDelay.");
        }
        if starts_as(instance, "MASTER") {
            for line in instance.list("nopreempt|preempt_delay") {
                if is_strict && priority(instance) != PRIORITY_OWNER {
                    line.todo("Left out: only vrrp_strict made this apply. See `Preempt`.");
                } else {
                    line.note(
                        "Left out: keepalived ignores this in an instance with `state MASTER`.",
                    );
                }
            }
        }
    }
    text
}
