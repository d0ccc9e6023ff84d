//! Groups the VRRP instances into units. A unit's addresses are always on the same router.

use std::collections::BTreeSet;

use crate::routers::{self, PRIORITY_DEFAULT, Router, preempts, priority, starts_as};
use crate::statement::Statement;

/// Instances that are always MASTER on the same router.
#[derive(Default)]
pub(crate) struct Unit<'a> {
    /// The unit's instances on each router.
    pub(crate) instances: Vec<Vec<&'a Statement>>,
    /// The name of the unit's first virtual host, unless it is named by an address.
    pub(crate) name: Option<String>,
    /// The options of the unit's `VirtualHost` lines.
    pub(crate) options: String,
    /// The `Track` lines, repeated in each of the unit's virtual hosts.
    pub(crate) tracks: String,
    /// The `Notify` lines, written only in the unit's first virtual host.
    pub(crate) notify: String,
}

/// A reason for two instances to be in one unit.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Bond<'a> {
    /// Both are the same instance, on different routers.
    Identity(Identity<'a>),
    SyncGroup(&'a str),
    /// Both instances have the same tracked checks, router ranking and preemption setting.
    Election(BTreeSet<&'a str>, Vec<u32>, bool),
}

/// Identifies an instance by its `virtual_router_id`, and by how many earlier instances use the
/// same ID on other interfaces.
type Identity<'a> = (Option<&'a str>, usize);

impl<'a> Unit<'a> {
    /// Groups the instances into one or more units. If `has_nat` is set, there is exactly one unit,
    /// because there is only one gateway.
    pub(crate) fn find_all(routers: &[Router<'a>], has_nat: bool) -> Vec<Self> {
        let (mut instances, mut bonds) = (Vec::new(), Vec::new());
        let all = routers.iter().flat_map(|router| &router.instances);
        let ports = BTreeSet::from_iter(all.filter_map(|it| it.peek("interface")));
        for (index, router) in routers.iter().enumerate() {
            for group in router.root().enter("vrrp_sync_group", 2) {
                let lists = group.list("group");
                lists.into_iter().for_each(Statement::take_all);
            }
            for &instance in &router.instances {
                let identity = identity(router, instance);
                let mut own = BTreeSet::from([Bond::Identity(identity)]);
                own.insert(match router.group_of(instance) {
                    Some(group) => Bond::SyncGroup(group.word(1)),
                    None => election(routers, &ports, instance, identity),
                });
                instances.push((index, instance));
                bonds.push(own);
            }
        }
        let mut groups = conf::linked(&bonds);
        if has_nat || groups.is_empty() {
            for &first in groups.iter().skip(1).filter_map(|group| group.first()) {
                instances[first].1.todo(
                    "Changed: this instance could be MASTER on another router than the others. The \
                     nat servers have one gateway, so one ATM has all addresses, and has to pass \
                     the checks of all instances. `source=` on the servers lifts that.",
                );
            }
            groups = vec![(0..instances.len()).collect()];
        }
        let units = groups.into_iter().map(|members| {
            let mut unit = Self::default();
            unit.instances.resize(routers.len(), Vec::new());
            for (router, instance) in members.into_iter().map(|at| instances[at]) {
                unit.instances[router].push(instance);
            }
            unit
        });
        units.collect()
    }

    pub(crate) fn contains(&self, instance: &Statement) -> bool {
        let mut all = self.instances.iter().flatten();
        all.any(|own| std::ptr::eq(*own, instance))
    }

    /// Returns the unit's instances and sync groups on the router with this index. Both kinds can
    /// have tracked checks and notify scripts. If `is_first` is set, sync groups without an
    /// instance are included.
    pub(crate) fn owners(
        &self,
        index: usize,
        router: &Router<'a>,
        is_first: bool,
    ) -> Vec<&'a Statement> {
        let has = |group: &Statement, instances: &[&Statement]| {
            let mut groups = instances.iter().filter_map(|it| router.group_of(it));
            groups.any(|own| std::ptr::eq(own, group))
        };
        let mut groups = router.root().enter("vrrp_sync_group", 2);
        groups.retain(|it| {
            has(it, &self.instances[index]) || (is_first && !has(it, &router.instances))
        });
        [self.instances[index].clone(), groups].concat()
    }

    /// Returns the unit's first instance on each router that has one, by descending priority.
    pub(crate) fn leading(&self) -> Vec<&'a Statement> {
        let mut leading: Vec<_> = self
            .instances
            .iter()
            .filter_map(|it| it.first().copied())
            .collect();
        leading.sort_by_key(|instance| std::cmp::Reverse(priority(instance)));
        leading
    }

    /// Names the unit after its first instance, if that is a valid host name.
    pub(crate) fn choose_name(&mut self) {
        let first = self.instances.iter().flatten().next();
        let name = first.map(|instance| instance.word(1).to_ascii_lowercase());
        self.name = name.filter(|name| {
            name.len() < 64
                && name.starts_with(|c: char| c.is_ascii_alphabetic())
                && !name.ends_with('-')
                && name
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "_-".contains(c))
        });
    }

    /// Translates the priorities into `prefer=`. `pool_preempts` is true if `AtmPool` has `Preempt`.
    pub(crate) fn choose_order(&mut self, routers: &[Router<'a>], pool_preempts: bool) {
        let leading = self.leading();
        let Some(&first) = leading.first() else {
            return;
        };
        let is_ranked =
            leading.len() == 1 || leading.iter().any(|it| priority(it) < priority(first));
        if !is_ranked || !preempts(first) {
            if pool_preempts {
                first.todo("Changed: `Preempt` also moves this instance back to the first ATM.");
            }
            return;
        }
        let own = routers.iter().zip(&self.instances);
        let own =
            own.filter_map(|(router, instances)| Some((router, priority(instances.first()?))));
        let mut own: Vec<_> = own.collect();
        own.sort_by_key(|(_, priority)| std::cmp::Reverse(*priority));
        let mut order: Vec<Option<String>> = own.iter().map(|(router, _)| router.name()).collect();
        let named = routers::atm_names(routers);
        let others = named.iter().skip(routers.len()).cloned();
        let is_backup = !starts_as(first, "MASTER") && priority(first) <= PRIORITY_DEFAULT;
        match is_backup {
            true => order = others.chain(order).collect(),
            false => order.extend(others),
        }
        let Some(order) = order.into_iter().collect::<Option<Vec<String>>>() else {
            first.todo(
                "Changed: its priority is lost, because the routers' addresses are unknown. To \
                 prefer a router, add `prefer=ADDRESS` to the VirtualHost lines of this instance.",
            );
            return;
        };
        if named.len() > routers.len() {
            let other = if is_backup { "higher" } else { "lower" };
            first.todo(format!(
                "Assumed: the other routers have a {other} priority. Check the order in `prefer=`."
            ));
        }
        self.options = format!(" prefer={}", order.join(","));
    }
}

fn identity<'a>(router: &Router<'a>, instance: &'a Statement) -> Identity<'a> {
    let id = instance.peek("virtual_router_id");
    let mut same = router.by_id[&id].iter();
    let earlier = same.position(|other| std::ptr::eq(*other, instance));
    (id, earlier.unwrap_or(0))
}

/// Returns the settings that decide where an instance is MASTER. With only one file, the instance's
/// priority is used in place of the router ranking. `ports` are the interfaces of all instances.
fn election<'a>(
    routers: &[Router<'a>],
    ports: &BTreeSet<&str>,
    instance: &'a Statement,
    own: Identity<'a>,
) -> Bond<'a> {
    let lists = instance.list("track_script|track_process|track_file");
    let tracked = lists.into_iter().flat_map(|list| &list.block);
    let on = |router: &Router<'a>| {
        let same = router.by_id.get(&own.0).and_then(|same| same.get(own.1));
        same.map_or(0, |it| priority(it))
    };
    let priorities: Vec<u32> = routers.iter().map(on).collect();
    let rank = |own: &u32| -> u32 { priorities.iter().map(|other| u32::from(other > own)).sum() };
    let ranking = match routers {
        [_] => vec![priority(instance)],
        _ => priorities.iter().map(rank).collect(),
    };
    // An ATM follows the links of all instances in any case.
    let links = instance.list("track_interface").into_iter();
    let links = links.flat_map(|list| &list.block);
    let links = links.filter(|line| !ports.contains(line.word(0)));
    let tracked = tracked.chain(links).map(|line| line.word(0)).collect();
    Bond::Election(tracked, ranking, preempts(instance))
}
