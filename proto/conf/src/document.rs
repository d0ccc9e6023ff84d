//! Adds and removes hosts in a configuration's text, for `atmctl server add`, `server remove`,
//! `join` and `leave`. All other lines are preserved byte for byte. Errors are messages for users.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use super::AddAtm;
use super::keywords::BACKUP;
use super::places::{ConfigPath, SourceMap};
use super::types::{AddServer, Config, Offer, Server, ServerPool};

/// Maximum number of names to list in an error message.
const NAMES_MAX: usize = 10;

/// A server to add. Each string must pass [`parse_word`]. Omitted settings are copied from
/// `like`, which defaults to the pool's last regular server.
#[derive(Debug, Default)]
pub struct NewServer {
    pub name: String,
    /// The server's address or host name, if different from `name`.
    pub host: Option<String>,
    pub like: Option<String>,
    /// The pools to join. Defaults to the pools of `like`, or to the only pool.
    pub pools: Vec<String>,
    /// The server's services, each as `NAME` or `NAME/WEIGHT`.
    pub services: Vec<String>,
    pub weight: Option<u16>,
    pub method: Option<String>,
    pub port: Option<u16>,
}

/// Accepts only text that stays one word of a configuration file.
///
/// # Errors
/// Says what a word may contain.
pub fn parse_word(text: &str) -> Result<String, String> {
    let is_plain = |character: char| character.is_ascii_graphic() && !"#\"".contains(character);
    if text.is_empty() || !text.chars().all(is_plain) {
        return Err("must be one word, without spaces, quotes or #".to_owned());
    }
    Ok(text.to_owned())
}

/// A configuration version, with the location of each item in its source text.
#[derive(Debug)]
pub struct Document {
    source: String,
    config: Config,
    places: SourceMap,
    hosts: BTreeMap<String, IpAddr>,
}

impl Document {
    /// Parses `source`, or returns `None` if it has errors. `hosts` maps host names to addresses.
    #[must_use]
    pub fn parse(source: &str, hosts: BTreeMap<String, IpAddr>) -> Option<Self> {
        let checked = super::check("", source);
        Some(Self {
            source: source.to_owned(),
            config: checked.config?,
            places: checked.places,
            hosts,
        })
    }

    /// Finds a server as the API does: by its name, its short name, its host, or its address.
    ///
    /// # Errors
    /// Fails if there is none, or several.
    pub fn find(&self, given: &str) -> Result<&Server, String> {
        let with_port = given.parse::<SocketAddr>().ok();
        let address = with_port.map(|at| at.ip()).or_else(|| given.parse().ok());
        let address = address.or_else(|| self.hosts.get(given).copied());
        let rules: [&dyn Fn(&Server) -> bool; 3] = [
            &|it| it.name == given,
            &|it| it.name.split('.').next() == Some(given) && it.name.parse::<IpAddr>().is_err(),
            &|it| {
                address.is_some()
                    && it.host.address(&self.hosts) == address
                    && with_port.is_none_or(|at| it.port == Some(at.port()))
            },
        ];
        for rule in rules {
            let found: Vec<&Server> = self.config.servers.iter().filter(|it| rule(it)).collect();
            match found[..] {
                [] => {}
                [one] => return Ok(one),
                _ => {
                    let names: Vec<&String> = found.iter().map(|it| &it.name).collect();
                    let names = some_of(&names, NAMES_MAX);
                    return Err(format!("{given} has several servers: name one of {names}"));
                }
            }
        }
        Err(format!(
            "no server named {given}; `atmctl server list` shows them"
        ))
    }

    /// Returns the text with a `Server` line and its `AddServer` lines, each after the last of its
    /// kind and indented like it.
    ///
    /// # Errors
    /// Fails if the name is in use, or if the pool, the method or the services are not clear.
    pub fn add(&self, new: &NewServer) -> Result<String, String> {
        let like = new.like.as_ref().map(|it| self.find(it)).transpose()?;
        self.add_to(self.pools_for(new, like)?, new, like)
    }

    /// Returns the text with only a `Server` line, so the server gets no connections.
    ///
    /// # Errors
    /// Fails if the name is in use, or if the method is not clear.
    pub fn declare(&self, new: &NewServer) -> Result<String, String> {
        let like = new.like.as_ref().map(|it| self.find(it)).transpose()?;
        self.add_to(Vec::new(), new, like)
    }

    /// Returns the text with a new `AddAtm` line added after the existing ones. `host` must be one
    /// word.
    #[must_use]
    pub fn add_atm(&self, host: &str, is_witness: bool) -> String {
        let last = self.line(ConfigPath::Atm(
            self.config.atm_pool.atms.len().saturating_sub(1),
        ));
        let flag = if is_witness { " witness" } else { "" };
        self.with(vec![self.after(&last, "", &format!("AddAtm {host}{flag}"))])
    }

    /// Returns the text with `name=` on each `AddAtm` line that continues one of `before` under
    /// another name. That is a line with the same host. If the hosts `have_moved`, the new lines
    /// also continue the missing ones in their order, provided that they are equally many.
    #[must_use]
    pub fn keep_atm_names(&self, before: &[AddAtm], have_moved: bool) -> String {
        let atms = &self.config.atm_pool.atms;
        let mut missing = Vec::from_iter(
            before
                .iter()
                .filter(|old| atms.iter().all(|it| it.name() != old.name())),
        );
        let (mut same, mut new) = (Vec::new(), Vec::new());
        for (at, atm) in atms
            .iter()
            .enumerate()
            .filter(|(_, it)| it.given_name.is_none())
        {
            // If another line has taken the name, the result is refused as a duplicate.
            if let Some(old) = before
                .iter()
                .find(|old| old.host == atm.host && old.name() != atm.name())
            {
                missing.retain(|it| *it != old);
                same.push((at, old));
            } else if before.iter().all(|old| old.name() != atm.name()) {
                new.push(at);
            }
        }
        if have_moved && new.len() == missing.len() {
            same.extend(new.into_iter().zip(missing));
        }
        let insertions = same.into_iter().map(|(at, old)| {
            (
                self.places.span(ConfigPath::Atm(at)).end,
                format!(" name={}", old.name()),
            )
        });
        self.with(insertions.collect())
    }

    /// Returns the text without the `AddAtm` line of `host`, if it has one.
    ///
    /// # Errors
    /// Fails if no other ATM could be active.
    pub fn remove_atm(&self, host: &str) -> Result<String, String> {
        let (atms, mut text) = (&self.config.atm_pool.atms, self.source.clone());
        let own = atms.iter().position(|atm| atm.name() == host);
        let mut others = atms.iter().enumerate().filter(|(at, _)| Some(*at) != own);
        if others.all(|(_, atm)| atm.witness) {
            return Err(format!("{host} is the last ATM that can serve clients"));
        }
        if let Some(at) = own {
            text.replace_range(self.line(ConfigPath::Atm(at)), "");
        }
        Ok(text)
    }

    fn add_to(
        &self,
        pools: Vec<(usize, &ServerPool)>,
        new: &NewServer,
        like: Option<&Server>,
    ) -> Result<String, String> {
        let name = &new.name;
        if self.config.servers.iter().any(|it| it.name == *name) {
            return Err(format!("there is already a server named {name}"));
        }
        let last = pools.iter().find_map(|(_, pool)| last_regular(pool));
        let model = like.or_else(|| self.find(&last?.server).ok());
        let mut insertions = vec![self.declaration(&server_line(new, model)?)];
        for (at, pool) in pools {
            let mut line = format!("AddServer {name} {}", offers(new, like, pool)?.join(" "));
            if entry_of(like, pool).is_some_and(|it| it.is_backup) {
                line = format!("{line} {BACKUP}");
            }
            let offered = entry_of(like, pool).into_iter().flat_map(|it| &it.offers);
            let limit = offered.filter_map(|it| it.max_connections).min();
            line.extend(limit.map(|it| format!(" max-connections={it}")));
            let anchor = self.pool_lines(at, |_| true).max_by_key(|it| it.start);
            insertions.push(match anchor {
                Some(anchor) => self.after(&anchor, "", &line),
                None => self.after(&self.line(ConfigPath::ServerPool(at)), "  ", &line),
            });
        }
        Ok(self.with(insertions))
    }

    /// Returns the text with each string inserted at its offset.
    fn with(&self, mut insertions: Vec<(usize, String)>) -> String {
        insertions.sort();
        let mut text = self.source.clone();
        for (at, line) in insertions.iter().rev() {
            text.insert_str(*at, line);
        }
        text
    }

    /// Returns the text without the `Server` and `AddServer` lines of these servers.
    ///
    /// # Errors
    /// Fails if one of them is a fallback server.
    pub fn remove(&self, names: &BTreeSet<&str>) -> Result<String, String> {
        for service in &self.config.services {
            let mut fallbacks = service.fallbacks.iter();
            if let Some(name) = fallbacks.find(|it| names.contains(it.as_str())) {
                return Err(format!(
                    "{name} is the fallback server of {}: change that with `atmctl config edit`",
                    service.name
                ));
            }
        }
        let servers = self.config.servers.iter().enumerate();
        let servers = servers.filter(|(_, it)| names.contains(&*it.name));
        let declared = servers.map(|(at, _)| self.line(ConfigPath::Server(at)));
        let pools = 0..self.config.server_pools.len();
        let added = pools.flat_map(|at| self.pool_lines(at, |name| names.contains(name)));
        let lines: BTreeSet<_> = declared.chain(added).map(|it| (it.start, it.end)).collect();
        let mut text = self.source.clone();
        for (start, end) in lines.into_iter().rev() {
            text.replace_range(start..end, "");
        }
        Ok(text)
    }

    /// Returns the pools that the new server joins, each with its index.
    fn pools_for(
        &self,
        new: &NewServer,
        like: Option<&Server>,
    ) -> Result<Vec<(usize, &ServerPool)>, String> {
        let all = &self.config.server_pools;
        let known: Vec<&String> = all.iter().map(|pool| &pool.name).collect();
        let choice = some_of(&known, NAMES_MAX);
        if all.is_empty() {
            return Err("there is no ServerPool yet: add one with `atmctl config edit`".to_owned());
        }
        if let Some(unknown) = new.pools.iter().find(|name| !known.contains(name)) {
            return Err(format!("no pool named {unknown}; the pools are {choice}"));
        }
        let pools = all.iter().enumerate().filter(|(_, pool)| match like {
            _ if !new.pools.is_empty() => new.pools.contains(&pool.name),
            Some(like) => pool.servers.iter().any(|it| it.server == like.name),
            None => all.len() == 1,
        });
        let pools: Vec<_> = pools.collect();
        if pools.is_empty() {
            return Err(format!("choose a pool with --pool: {choice}"));
        }
        Ok(pools)
    }

    /// Returns the offset and the text to insert for a new `Server` line.
    fn declaration(&self, line: &str) -> (usize, String) {
        if let Some(last) = self.config.servers.len().checked_sub(1) {
            return self.after(&self.line(ConfigPath::Server(last)), "", line);
        }
        let mut lines = self.source.split_inclusive('\n').scan(0, |end, text| {
            *end += text.len();
            Some((*end - text.len()..*end, text))
        });
        let is_start = |text: &str| {
            let first = text
                .split(['#', ' ', '\t', '\r', '\n'])
                .find(|it| !it.is_empty());
            !text.trim_start().starts_with('#')
                && first.is_some_and(|word| word.eq_ignore_ascii_case("Servers"))
        };
        match lines.find(|(_, text)| is_start(text)) {
            Some((block, _)) => self.after(&block, "  ", line),
            None => {
                let pool = self.line(ConfigPath::ServerPool(0));
                (pool.start, format!("Servers\n  {line}\nEndServers\n\n"))
            }
        }
    }

    /// Yields a pool's `AddServer` lines for the selected servers, possibly with duplicates.
    fn pool_lines(
        &self,
        pool: usize,
        is_wanted: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = Range<usize>> {
        let servers = self.config.server_pools[pool].servers.iter().enumerate();
        let servers = servers.filter(move |(_, it)| is_wanted(&it.server));
        // A server may have several lines, and each line has at least one offer.
        servers.flat_map(move |(server, it)| {
            (0..it.offers.len()).map(move |offer| self.line(ConfigPath::Offer(pool, server, offer)))
        })
    }

    /// Returns the byte range of the line that contains `part`, including the line ending.
    fn line(&self, part: ConfigPath) -> Range<usize> {
        let at = self.places.span(part).start;
        let start = self.source[..at].rfind('\n').map_or(0, |end| end + 1);
        let rest = self.source[at..].find('\n');
        start..rest.map_or(self.source.len(), |end| at + end + 1)
    }

    /// Returns the offset and the text for inserting `line` after the line `anchor`. The new line
    /// uses the anchor's indentation plus `deeper`, and the anchor's line ending. An anchor always
    /// has a line ending, because it is inside a block.
    fn after(&self, anchor: &Range<usize>, deeper: &str, line: &str) -> (usize, String) {
        let text = &self.source[anchor.clone()];
        let indentation = &text[..text.len() - text.trim_start_matches([' ', '\t']).len()];
        let end = if text.ends_with("\r\n") { "\r\n" } else { "\n" };
        (anchor.end, format!("{indentation}{deeper}{line}{end}"))
    }
}

/// Returns the `Server` line. `model` supplies the method and the options that were not given.
fn server_line(new: &NewServer, model: Option<&Server>) -> Result<String, String> {
    let method = new.method.as_deref().or(model.map(|it| it.method.as_str()));
    let method = method.ok_or("there is no server to copy the method from: give --method")?;
    let host = new.host.as_ref().unwrap_or(&new.name);
    let mut words = vec![format!("Server {} {host} {method}", new.name)];
    let same_method = model.filter(|it| it.method.as_str() == method);
    let port = new.port.or(same_method.and_then(|it| it.port));
    words.extend(port.map(|port| format!("port={port}")));
    let source = same_method.and_then(|it| it.source);
    words.extend(source.map(|source| format!("source={source}")));
    words.extend(model.filter(|it| it.noping).map(|_| "noping".to_owned()));
    Ok(words.join(" "))
}

/// Returns the pool's last regular server, or its last backup if it has none.
fn last_regular(pool: &ServerPool) -> Option<&AddServer> {
    pool.servers.iter().max_by_key(|it| !it.is_backup)
}

/// Returns the entry of `like` in `pool`: the regular one, if it has two.
fn entry_of<'p>(like: Option<&Server>, pool: &'p ServerPool) -> Option<&'p AddServer> {
    let name = &like?.name;
    let own = pool.servers.iter().filter(|it| it.server == *name);
    own.max_by_key(|it| !it.is_backup)
}

/// Returns the `SERVICE/WEIGHT` words of the new server in `pool`.
fn offers(
    new: &NewServer,
    like: Option<&Server>,
    pool: &ServerPool,
) -> Result<Vec<String>, String> {
    let chosen = entry_of(like, pool);
    let model = chosen.or_else(|| last_regular(pool));
    let copied = model.map_or(&[][..], |it| &it.offers);
    let word = |service: &str| {
        let mut known = copied
            .iter()
            .chain(pool.servers.iter().rev().flat_map(|it| &it.offers));
        let usual = known.find(|it| it.service == service).map(|it| it.weight);
        match service.contains('/') {
            true => service.to_owned(),
            false => format!("{service}/{}", new.weight.or(usual).unwrap_or(1)),
        }
    };
    if !new.services.is_empty() {
        return Ok(new.services.iter().map(|service| word(service)).collect());
    }
    let set = |offers: &[Offer]| BTreeSet::from_iter(offers.iter().map(|it| it.service.clone()));
    let mut regular = pool.servers.iter().filter(|it| !it.is_backup);
    let are_alike = regular.all(|it| set(&it.offers) == set(copied));
    let name = &pool.name;
    if copied.is_empty() {
        return Err(format!(
            "the pool {name} has no server to copy: give --service"
        ));
    }
    if chosen.is_none() && !are_alike {
        return Err(format!(
            "the servers of the pool {name} offer different services: give --service or --like"
        ));
    }
    Ok(copied.iter().map(|it| word(&it.service)).collect())
}

/// Joins the first `shown_max` names, followed by the number of names omitted.
pub fn some_of(names: &[impl AsRef<str>], shown_max: usize) -> String {
    let shown: Vec<&str> = names.iter().take(shown_max).map(AsRef::as_ref).collect();
    match names.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "\
# the farm
Services
  Service web tcp:80 none
  Service ftp tcp:21 none
EndServices
Servers
\tServer a 10.0.0.11 direct   # rack 1
\t# rack 2
\tServer b 10.0.0.12 tunnel noping
EndServers
ServerPool p
    AddServer a web/100
    AddServer b web/50 ftp/2
    AddServer a ftp/2 # later
    CheckPortFrequency 30
EndServerPool
AtmPool atms
  AddAtm 10.0.0.1
EndAtmPool
VirtualHost 10.0.0.100
  AddAtmPool atms
  AddServerPool p
EndVirtualHost
";

    fn document(source: &str) -> Document {
        Document::parse(source, BTreeMap::new()).unwrap()
    }

    fn new() -> NewServer {
        NewServer {
            name: "c".to_owned(),
            host: Some("10.0.0.13".to_owned()),
            ..NewServer::default()
        }
    }

    #[test]
    fn a_server_is_added_like_the_last_one_and_removed_without_a_trace() {
        let expected = FILE
            .replace("noping\n", "noping\n\tServer c 10.0.0.13 tunnel noping\n")
            .replace("later\n", "later\n    AddServer c web/50 ftp/2\n");
        for end in ["\n", "\r\n"] {
            let file = FILE.replace('\n', end);
            let added = document(&file).add(&new()).unwrap();
            assert_eq!(added, expected.replace('\n', end));
            assert_eq!(document(&added).remove(&["c"].into()).unwrap(), file);
        }
    }

    #[test]
    fn an_atm_gets_the_line_end_of_the_file() {
        let added = document(&FILE.replace('\n', "\r\n")).add_atm("10.0.0.2", true);
        assert!(added.contains(".1\r\n  AddAtm 10.0.0.2 witness\r\nEndAtmPool"));
    }

    #[test]
    fn another_server_may_be_the_model() {
        let like = NewServer {
            like: Some("10.0.0.11".to_owned()),
            ..new()
        };
        let added = document(FILE).add(&like).unwrap();
        assert!(added.contains("\tServer c 10.0.0.13 direct\n"), "{added}");
        assert!(added.contains(" AddServer c web/100 ftp/2\n"), "{added}");
    }

    #[test]
    fn a_backup_is_the_model_only_if_it_is_named() {
        let file = FILE.replace("web/50 ftp/2", "web/50 backup");
        let added = document(&file).add(&new()).unwrap();
        assert!(added.contains(" AddServer c web/100 ftp/2\n"), "{added}");
        let like = NewServer {
            like: Some("b".to_owned()),
            ..new()
        };
        let added = document(&file).add(&like).unwrap();
        assert!(added.contains(" AddServer c web/50 backup\n"), "{added}");
        assert_eq!(document(&added).remove(&["c"].into()).unwrap(), file);
    }

    #[test]
    fn every_line_of_a_server_goes_and_an_emptied_pool_can_be_filled_again() {
        let emptied = document(FILE).remove(&["a", "b"].into()).unwrap();
        assert!(emptied.contains("Servers\n\t# rack 2\nEndServers\nServerPool p\n    Check"));
        assert!(
            document(&emptied)
                .add(&new())
                .unwrap_err()
                .contains("--method")
        );
        let first = NewServer {
            method: Some("direct".to_owned()),
            services: vec!["web".to_owned(), "ftp/3".to_owned()],
            ..new()
        };
        let added = document(&emptied).add(&first).unwrap();
        assert!(
            added.contains("\nServers\n  Server c 10.0.0.13 direct\n"),
            "{added}"
        );
        assert!(
            added.contains("ServerPool p\n  AddServer c web/1 ftp/3\n"),
            "{added}"
        );
    }

    #[test]
    fn nothing_is_guessed() {
        let mixed = FILE.replace("    AddServer a ftp/2 # later\n", "");
        assert!(document(&mixed).add(&new()).unwrap_err().contains("--like"));
        let two = format!("{FILE}ServerPool q\n AddServer a web\nEndServerPool\n");
        assert!(
            document(&two)
                .add(&new())
                .unwrap_err()
                .contains("--pool: p, q")
        );
        let fallback = FILE.replace("tcp:21 none", "tcp:21 none fallback=b");
        let refusal = document(&fallback).remove(&["b"].into()).unwrap_err();
        assert!(refusal.contains("fallback server of ftp"), "{refusal}");
    }

    #[test]
    fn atms_keep_their_names_at_new_addresses() {
        let file = |atms: &str| {
            format!(
                "AtmPool\nAddAtm {}\nEndAtmPool\n",
                atms.replace(',', "\nAddAtm ")
            )
        };
        let parse = |atms| Document::parse(&file(atms), BTreeMap::new()).unwrap();
        for (before, new, have_moved, result) in [
            (
                "a,b,c",
                "x,b,y witness",
                true,
                "x name=a,b,y name=c witness",
            ),
            ("a,b", "x,y", false, "x,y"),
            ("a,b", "x,y,z", true, "x,y,z"),
            ("a,b", "b name=a,a name=b", true, "b name=a,a name=b"),
            ("x name=a,y name=b", "y,x", false, "y name=b,x name=a"),
            ("x name=a,y name=b", "a,b", true, "a,b"),
            ("x name=a,y", "x,y,a", false, "x name=a,y,a"),
        ] {
            let before = parse(before).config.atm_pool.atms;
            assert_eq!(parse(new).keep_atm_names(&before, have_moved), file(result));
        }
        assert!(Document::parse(&file("a,b name=a"), BTreeMap::new()).is_none());
    }
}
