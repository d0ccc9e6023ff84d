//! Finds and prints the effects of a change on the clients.

use std::collections::BTreeMap;

use model::config::effects::effects;
use model::server::Resolved;
use proto::admin::v1;

use super::{Submitted, submit};
use crate::args::Global;
use crate::offline::ConfigFile;
use crate::output::{self, printable};

/// Returns the effects that replacing one stored version by another has.
pub(super) fn between(old: &v1::GetConfigResponse, new: &v1::GetConfigResponse) -> Vec<v1::Effect> {
    let parse = |version: &v1::GetConfigResponse| {
        let hosts = version.hosts.iter();
        let hosts = hosts.filter_map(|it| Some((it.name.clone(), it.address.parse().ok()?)));
        let config = conf::check("", &version.source).config?;
        Some((config, BTreeMap::from_iter(hosts)))
    };
    let (Some(old), Some(new)) = (parse(old), parse(new)) else {
        return Vec::new();
    };
    let [old, new] = [&old, &new].map(|(config, hosts)| Resolved { config, hosts });
    // The cluster does not keep the admin states that earlier versions had.
    let all = effects(old, new, &|_, _| (false, None));
    let all = all.into_iter().map(|it| v1::Effect {
        kind: it.kind.to_owned(),
        text: it.text,
        connections: None,
    });
    all.collect()
}

/// Asks the cluster for the effects that `file` would have. Says so on stderr if it cannot tell.
pub(super) async fn of_file(global: &Global, file: &ConfigFile) -> Vec<v1::Effect> {
    let request = v1::ApplyConfigRequest {
        dry_run: true,
        force: true,
        ..Default::default()
    };
    let why = match submit(global, file, &request).await {
        Ok(Submitted::Accepted(reply)) => return reply.effects,
        Ok(Submitted::Invalid | Submitted::Rejected(_)) => {
            "the file has errors, which `atmctl config apply --dry-run` shows".to_owned()
        }
        Ok(Submitted::Outdated(why)) => why,
        Err(error) => error.to_string(),
    };
    let why = printable(&why);
    output::log(format_args!("note: the effects are unknown: {why}"));
    Vec::new()
}

pub(super) fn render(effects: &[v1::Effect]) -> String {
    let line = |effect: &v1::Effect| {
        let text = printable(&effect.text);
        match effect.connections {
            Some(count) => format!("effect: {text} (open connections: {count})\n"),
            None => format!("effect: {text}\n"),
        }
    };
    effects.iter().map(line).collect()
}
