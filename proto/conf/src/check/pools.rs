//! Validates the `ServerPool` and `AtmPool` blocks.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::super::bounds::{
    ATM_POOL_NAME_DEFAULT, ATMS_MAX, CHECK_FREQUENCY_DEFAULT, CHECK_FREQUENCY_MIN, CHECK_MAX,
    CHECK_TIMEOUT_DEFAULT, CHECK_TIMEOUT_MIN, CONNECTION_TIMEOUT_MAX, CONNECTION_TIMEOUT_MIN,
    HEARTBEAT_DELAY_MAX, HEARTBEAT_DELAY_MIN, MAX_LOST_HEARTBEATS_MAX, MAX_LOST_HEARTBEATS_MIN,
    NUM_CONNECTIONS_MAX, NUM_SERVERS_MAX, NUM_SERVICES_MAX, SEND_ARP_DELAY_MAX, SEND_ARP_DELAY_MIN,
};
use super::super::code::Code;
use super::super::diagnostic::Finding;
use super::super::keywords::{ATM_OPTIONS, BACKUP, Directive, MAX_CONNECTIONS, POOL_OPTIONS};
use super::super::lex::Token;
use super::super::parse::{ParsedBlock, ParsedStatement};
use super::super::places::{AddServerSpans, PoolSpans};
use super::super::track::TieBreaker;
use super::super::types::{AddAtm, AddServer, AtmPool, HostAddr, Offer, ServerPool};
use super::super::values::{self, print_duration};
use super::options::LineOptions;
use super::{Checker, NameKind, Singles};

/// Accumulates the `AddServer` lines of a server pool.
struct PoolBuilder<'a> {
    pool: ServerPool,
    places: PoolSpans,
    /// Maps each server's name, and whether it is a backup, to its index in the pool.
    servers: BTreeMap<(&'a str, bool), usize>,
    /// The span of each `<service>/<weight>` token, keyed by server name and service name.
    offers: BTreeMap<(&'a str, &'a str), Range<usize>>,
}

impl<'a> Checker<'a> {
    pub(super) fn server_pool(&mut self, block: &ParsedBlock<'a>) {
        let name = self.reader.optioned_block_argument(block);
        let options = block.arguments.get(1..).unwrap_or_default();
        let options = self.reader.options("ServerPool", POOL_OPTIONS, options);
        let singles = self.reader.singles(&block.statements);
        let pool = self.check_settings(name.map_or("", |word| word.text), &singles, &options);
        let mut builder = PoolBuilder {
            pool,
            places: PoolSpans {
                name: name.map_or(block.span(), Token::span),
                servers: Vec::new(),
            },
            servers: BTreeMap::new(),
            offers: BTreeMap::new(),
        };
        for statement in block
            .statements
            .iter()
            .filter(|statement| statement.directive == Directive::AddServer)
        {
            self.add_server(statement, &mut builder);
        }
        let PoolBuilder { pool, places, .. } = builder;
        let Some(name) = name else { return };
        if self.declare(NameKind::ServerPool, name) {
            self.places.server_pools.push(places);
            self.draft.server_pools.push(pool);
        }
    }

    /// Parses health check intervals, timeouts and thresholds into a pool without servers.
    pub(super) fn check_settings(
        &mut self,
        name: &str,
        singles: &Singles<'_, 'a>,
        options: &LineOptions<'a>,
    ) -> ServerPool {
        let mut pool = ServerPool::named(name);
        let server = [
            Directive::CheckServerTimeout,
            Directive::CheckServerFrequency,
        ];
        let port = [Directive::CheckPortTimeout, Directive::CheckPortFrequency];
        [pool.check_server_timeout, pool.check_server_frequency] =
            self.check_times(singles, server);
        [pool.check_port_timeout, pool.check_port_frequency] = self.check_times(singles, port);
        pool.rise = self
            .reader
            .rise_or_fall("rise=", options)
            .unwrap_or(pool.rise);
        pool.fall = self
            .reader
            .rise_or_fall("fall=", options)
            .unwrap_or(pool.fall);
        pool
    }

    /// Parses the timeout and the interval of a health check, and warns if the timeout is longer.
    fn check_times(
        &mut self,
        singles: &Singles<'_, 'a>,
        directives: [Directive; 2],
    ) -> [Duration; 2] {
        let mut values = [CHECK_TIMEOUT_DEFAULT, CHECK_FREQUENCY_DEFAULT];
        let [timeout, frequency] = &mut values;
        let errors = self.reader.findings.errors();
        self.reader.duration(
            singles,
            directives[0],
            CHECK_TIMEOUT_MIN..=CHECK_MAX,
            timeout,
        );
        self.reader.duration(
            singles,
            directives[1],
            CHECK_FREQUENCY_MIN..=CHECK_MAX,
            frequency,
        );
        // The default timeout equals the default interval, so a conflict implies that at least one
        // directive is present.
        let line = directives
            .iter()
            .find_map(|directive| singles.get(directive));
        // Skip the warning if either value was already reported as invalid.
        if let (Some(line), true) = (
            line,
            timeout > frequency && self.reader.findings.errors() == errors,
        ) {
            let [name, limit_name] = directives.map(Directive::name);
            let (long, short) = (print_duration(*timeout), print_duration(*frequency));
            let message = format!("`{name}` ({long}) is longer than `{limit_name}` ({short})");
            self.reader.findings.push(
                Finding::warning(Code::TimeoutExceedsFrequency, line.span(), message)
                    .help("the next check waits for the last one; give the check less time, or check less often"),
            );
        }
        values
    }

    /// Adds an `AddServer` line to the pool. Several lines for the same server are merged.
    fn add_server(&mut self, statement: &ParsedStatement<'a>, builder: &mut PoolBuilder<'a>) {
        let Some((server, words)) = statement.arguments.split_first() else {
            return self.reader.count(statement, 2, usize::MAX);
        };
        let is_flag = |word: &&Token<'_>| {
            word.text.eq_ignore_ascii_case(BACKUP) && !self.has_service_named_backup
        };
        let (flags, offers): (Vec<&Token<'a>>, Vec<_>) = words.iter().partition(is_flag);
        let (options, offers): (Vec<Token<'a>>, Vec<_>) = offers
            .into_iter()
            .copied()
            .partition(|word| word.text.contains('='));
        let least = 2 + flags.len() + options.len();
        self.reader.count(statement, least, usize::MAX);
        let options = self
            .reader
            .options("AddServer", &[MAX_CONNECTIONS], &options);
        let max_connections = self.reader.value(&options, MAX_CONNECTIONS, |text| {
            values::number(MAX_CONNECTIONS, text, 1..=NUM_CONNECTIONS_MAX)
        });
        let is_backup = !flags.is_empty();
        let index = *builder
            .servers
            .entry((server.text, is_backup))
            .or_insert_with(|| {
                builder.pool.servers.push(AddServer {
                    server: server.text.to_owned(),
                    offers: Vec::new(),
                    is_backup,
                });
                builder.places.servers.push(AddServerSpans {
                    server: server.span(),
                    offers: Vec::new(),
                });
                builder.pool.servers.len() - 1
            });
        for word in offers {
            let (service, weight) = self.offer(word);
            if let Some(first) = builder.offers.get(&(server.text, service.text)) {
                let message = format!(
                    "`{}` offers `{}` twice in this pool",
                    server.text, service.text
                );
                self.reader.findings.push(
                    Finding::error(Code::DuplicateOffer, word.span(), message)
                        .label("again here")
                        .related(first.clone(), "first offered here")
                        .help("remove one of the two"),
                );
                continue;
            }
            builder
                .offers
                .insert((server.text, service.text), word.span());
            let at = if service.text.is_empty() {
                word.span()
            } else {
                service.span()
            };
            if let (Some(added), Some(places)) = (
                builder.pool.servers.get_mut(index),
                builder.places.servers.get_mut(index),
            ) {
                added.offers.push(Offer {
                    service: service.text.to_owned(),
                    weight,
                    max_connections,
                });
                places.offers.push(at);
            }
        }
    }

    /// Parses `<service>[/<weight>]`. An invalid weight becomes 0, so that the service is not also
    /// reported as unused.
    fn offer(&mut self, word: Token<'a>) -> (Token<'a>, u16) {
        let Some((service, weight)) = word.split('/') else {
            return (word, 1);
        };
        // An empty weight cannot be underlined, so point at the whole token.
        let at = if weight.text.is_empty() { word } else { weight };
        let weight = self.reader.accept(at, values::weight(weight.text));
        (service, weight.unwrap_or_default())
    }

    pub(super) fn atm_pool(&mut self, block: &ParsedBlock<'a>) {
        let (keyword, usage) = (block.kind.begin(), block.kind.usage());
        self.reader
            .count_words(keyword, usage, block.span(), &block.arguments, 0, 1);
        let name = block.arguments.first().copied();
        if let Some(name) = name {
            self.reader.accept(name, values::name(name.text));
        }
        let singles = self.reader.singles(&block.statements);
        let mut pool = AtmPool::named(name.map_or(ATM_POOL_NAME_DEFAULT, |word| word.text));
        let arp = SEND_ARP_DELAY_MIN..=SEND_ARP_DELAY_MAX;
        let heartbeat = HEARTBEAT_DELAY_MIN..=HEARTBEAT_DELAY_MAX;
        let lost = MAX_LOST_HEARTBEATS_MIN..=MAX_LOST_HEARTBEATS_MAX;
        let idle = CONNECTION_TIMEOUT_MIN..=CONNECTION_TIMEOUT_MAX;
        self.reader.duration(
            &singles,
            Directive::SendArpDelay,
            arp,
            &mut pool.send_arp_delay,
        );
        self.reader.duration(
            &singles,
            Directive::HeartBeatDelay,
            heartbeat,
            &mut pool.heartbeat_delay,
        );
        self.reader.duration(
            &singles,
            Directive::ConnectionTimeout,
            idle,
            &mut pool.connection_timeout,
        );
        self.reader.number(
            &singles,
            Directive::MaxLostHeartbeats,
            lost,
            &mut pool.max_lost_heartbeats,
        );
        self.reader.number(
            &singles,
            Directive::NumConnections,
            1..=NUM_CONNECTIONS_MAX,
            &mut pool.num_connections,
        );
        self.reader.number(
            &singles,
            Directive::NumServers,
            1..=NUM_SERVERS_MAX,
            &mut pool.num_servers,
        );
        self.reader.number(
            &singles,
            Directive::NumServices,
            1..=NUM_SERVICES_MAX,
            &mut pool.num_services,
        );
        let atms = self.add_atms(block, &mut pool);
        pool.tie_breaker = self.reader.tie_breaker(&singles, pool.atms.len());
        pool.preempt = self.reader.preempt(&singles);
        pool.tracks = self.reader.tracks(block);
        self.number_of_atms(block, &pool, &atms);
        if let Some(first) = self.atm_pool.clone() {
            self.duplicate_block(block, first);
            return;
        }
        self.atm_pool = Some(block.span());
        self.places.atm_pool = name.map_or(block.span(), Token::span);
        self.places.atms = atms;
        let tie_breaker = singles.get(&Directive::TieBreaker);
        let tie_breaker = tie_breaker.and_then(|line| line.arguments.first());
        self.places.tie_breaker = tie_breaker.map_or(block.span(), |word| word.span());
        self.draft.atm_pool = pool;
    }

    fn add_atms(&mut self, block: &ParsedBlock<'a>, pool: &mut AtmPool) -> Vec<Range<usize>> {
        let mut places: Vec<Range<usize>> = Vec::new();
        let mut seen: BTreeMap<HostAddr, Range<usize>> = BTreeMap::new();
        let lines = block
            .statements
            .iter()
            .filter(|statement| statement.directive == Directive::AddAtm);
        let mut names = seen.clone();
        for statement in lines {
            self.reader.count(statement, 1, usize::MAX);
            let Some(word) = statement.arguments.first().copied() else {
                continue;
            };
            let options = self.reader.options(
                "AddAtm",
                ATM_OPTIONS,
                statement.arguments.get(1..).unwrap_or_default(),
            );
            let Some(host) = self.reader.accept(word, values::host(word.text)) else {
                // Add a placeholder, so that a mistyped ATM is not also reported as missing.
                pool.atms.push(AddAtm {
                    host: super::no_host(),
                    given_name: None,
                    witness: false,
                });
                places.push(word.span());
                continue;
            };
            let given = self.reader.value(&options, "name=", values::host);
            let name = given.clone().unwrap_or_else(|| host.clone());
            if let Some((same, first)) = seen.get_key_value(&host).or(names.get_key_value(&name)) {
                let message = format!("the ATM `{same}` is added twice");
                self.reader.findings.push(
                    Finding::error(Code::DuplicateName, word.span(), message)
                        .label("again here")
                        .related(first.clone(), "first added here")
                        .help("remove one of the two lines"),
                );
                continue;
            }
            seen.insert(host.clone(), word.span());
            names.insert(name, word.span());
            places.push(word.span());
            pool.atms.push(AddAtm {
                host,
                given_name: given.map(|it| it.to_string()),
                witness: options.contains_key("witness"),
            });
        }
        places
    }

    fn number_of_atms(&mut self, block: &ParsedBlock<'a>, pool: &AtmPool, places: &[Range<usize>]) {
        if pool.atms.is_empty() {
            self.reader.findings.push(
                Finding::error(Code::MissingDirective, block.span(), "`AtmPool` has no ATM")
                    .label("no `AddAtm` in this block")
                    .help("add `AddAtm <host-or-ip>` for each ATM, in the order of promotion"),
            );
        } else if pool.atms.iter().all(|atm| atm.witness) {
            self.reader.findings.push(
                Finding::error(
                    Code::OnlyWitnesses,
                    block.span(),
                    "every ATM of this pool is a witness",
                )
                .label("no ATM can forward traffic")
                .help("remove `witness` from at least one `AddAtm` line"),
            );
        }
        if let [_, second] = places
            && pool.atms.iter().all(|atm| !atm.witness)
            && pool.tie_breaker == TieBreaker::None
        {
            self.reader.findings.push(
                Finding::warning(
                    Code::TwoAtms,
                    second.clone(),
                    "two ATMs without a tie-breaker cannot survive a crash: the remaining ATM has no quorum",
                )
                .label("forwarding stops if either ATM fails")
                .help("remove `TieBreaker none`, or add a third ATM; a witness (`AddAtm <host-or-ip> witness`) need not be on the network of the virtual addresses"),
            );
        }
        if let Some(excess) = places.get(ATMS_MAX) {
            let message = format!(
                "there are {} ATMs; at most {ATMS_MAX} are allowed",
                places.len()
            );
            self.reader.findings.push(
                Finding::error(Code::TooManyAtms, excess.clone(), message)
                    .label("one too many")
                    .help("every ATM votes, so more ATMs make commits slower; three or five are typical"),
            );
        }
    }
}
