//! Derives the sticky rules from the configuration (ADR-0064).
//!
//! Invariant: the rules depend only on the configuration and on `Catalog::splits_masks`, which is
//! false below format level 3.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use conf::PERSIST_DEFAULT;

use crate::SharedList;
use crate::config::catalog::Catalog;
use crate::config::offers::service_positions;
use crate::connections::sticky::{ClientMask, StickyRule, StickyRules, StickyTable};
use crate::ids::ServerId;

impl Catalog {
    /// Returns true if a `mask=` of up to 32 bits applies only to IPv4.
    pub const fn splits_masks(&self) -> bool {
        self.splits_masks
    }

    /// Builds the rules for the sticky services of the current configuration.
    pub(crate) fn compile_sticky_rules(&self) -> StickyRules {
        self.sticky_rules_with(self.splits_masks)
    }

    /// Splits the masks, unless a client would lose its server through that. Call this only from
    /// format level 3 on.
    pub(crate) fn split_masks_if_harmless(&mut self, clients: &StickyTable) {
        if self.splits_masks {
            return;
        }
        let rules = self.sticky_rules_with(true);
        let mut used = clients.counts().keys();
        if used.all(|(service, server)| rules.keeps(&self.sticky_rules, *service, *server)) {
            (self.splits_masks, self.sticky_rules) = (true, rules);
        }
    }

    fn sticky_rules_with(&self, splits_masks: bool) -> StickyRules {
        let Some(current) = &self.current else {
            return StickyRules::default();
        };
        let positions = LazyCell::new(|| service_positions(&current.config));
        let (mut rules, mut groups) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        for offered in self.server_groups() {
            let servers: LazyCell<Arc<BTreeSet<ServerId>>, _> =
                LazyCell::new(|| Arc::new(offered.weights.iter().map(|it| it.0).collect()));
            for id in &offered.services {
                let settings = self.settings(*id).filter(|it| it.sticky);
                let Some((service, entry)) = settings.zip(self.services.get(id)) else {
                    continue;
                };
                let rule = StickyRule {
                    mask: ClientMask::for_service(service, entry.vip, splits_masks),
                    persist: service.persist.unwrap_or(PERSIST_DEFAULT),
                    servers: Arc::clone(&*servers),
                    group: vec![*id].into(),
                };
                if let Some(name) = &service.sticky_group {
                    // Validation has made these equal, but the state machine does not rely on it.
                    let alike = (rule.mask, rule.persist, Arc::clone(&rule.servers));
                    let position = positions.get(service.name.as_str()).copied();
                    let members = groups.entry((name, entry.vip, alike)).or_default();
                    members.push((position, *id));
                }
                rules.insert(*id, rule);
            }
        }
        for mut members in groups.into_values() {
            members.sort_unstable();
            let group: SharedList<_> = members.iter().map(|(_, id)| *id).collect();
            for id in group.iter() {
                rules.entry(*id).and_modify(|it| it.group = group.clone());
            }
        }
        StickyRules::new(rules)
    }
}
