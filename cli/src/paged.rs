//! Prints a list that arrives in pages, in constant memory.

use proto::admin::v1;
use serde::Serialize;
use tonic::{Status, Streaming};

use crate::args::{CONNECTIONS_MAX, Format, Global};
use crate::client::{self, Admin};
use crate::endpoint::Endpoint;
use crate::error::CliError;
use crate::output;
use crate::table::{Cell, Table};

/// The entries that are printed together. A shorter list is aligned as a whole, and is fetched from
/// the next endpoint if one fails.
const BATCH: usize = 4096;

/// A response with a part of a list.
pub(crate) trait Page: Default + Serialize {
    type Entry: Serialize;
    /// The name of the entries in JSON.
    const FIELD: &str;

    fn entries(&mut self) -> &mut Vec<Self::Entry>;
    fn total(&self) -> u64;
}

impl Page for v1::ListConnectionsResponse {
    type Entry = v1::Connection;
    const FIELD: &str = "connections";

    fn entries(&mut self) -> &mut Vec<Self::Entry> {
        &mut self.connections
    }

    fn total(&self) -> u64 {
        self.total
    }
}

impl Page for v1::ListStickyClientsResponse {
    type Entry = v1::StickyClient;
    const FIELD: &str = "clients";

    fn entries(&mut self) -> &mut Vec<Self::Entry> {
        &mut self.clients
    }

    fn total(&self) -> u64 {
        self.total
    }
}

pub(crate) struct Paged<P: Page> {
    pages: Pages<P>,
    endpoint: Endpoint,
    /// The entries that have arrived and are not yet printed.
    batch: Vec<P::Entry>,
}

struct Pages<P> {
    stream: Streaming<P>,
    /// The latest page, without its entries.
    last: P,
    /// The entries that `--limit` still allows, even if the ATM sends more.
    left: usize,
}

impl<P: Page> Pages<P> {
    /// Returns the next batch, which is empty at the end.
    async fn next(&mut self) -> Result<Vec<P::Entry>, Status> {
        let mut batch = Vec::new();
        while batch.len() < BATCH.min(self.left) {
            let Some(page) = self.stream.message().await? else {
                self.left = batch.len();
                break;
            };
            self.last = page;
            batch.append(self.last.entries());
        }
        batch.truncate(self.left);
        self.left -= batch.len();
        Ok(batch)
    }
}

impl<P: Page> Paged<P> {
    /// Calls an ATM, and waits for the first batch.
    pub(crate) async fn open(
        global: &Global,
        limit: Option<u64>,
        call: impl AsyncFn(Admin) -> Result<Streaming<P>, Status>,
    ) -> Result<Self, CliError> {
        let left = usize::try_from(limit.unwrap_or(CONNECTIONS_MAX)).unwrap_or(usize::MAX);
        let opened = client::first_part(global, async |admin| {
            let (stream, last) = (call(admin).await?, P::default());
            let mut pages = Pages { stream, last, left };
            Ok((pages.next().await?, pages))
        });
        let ((batch, pages), endpoint) = opened.await?;
        Ok(Self {
            pages,
            endpoint,
            batch,
        })
    }

    /// Returns the entries that will be printed first.
    pub(crate) fn first(&self) -> &[P::Entry] {
        &self.batch
    }

    /// Returns the latest page, without its entries.
    pub(crate) fn last(&self) -> &P {
        &self.pages.last
    }

    /// Prints the list as one JSON response, or as rows of an empty `table`.
    pub(crate) async fn print<const COLUMNS: usize>(
        &mut self,
        global: &Global,
        mut table: Table<COLUMNS>,
        row: impl Fn(&P::Entry) -> [Cell; COLUMNS],
    ) -> Result<(), CliError> {
        let mut shown = 0;
        if global.output == Format::Json {
            output::print(&format!("{{\"{}\":[", P::FIELD))?;
        }
        loop {
            let text = match global.output {
                Format::Json => {
                    let entries: Result<Vec<_>, _> = self.batch.iter().map(output::json).collect();
                    String::from(if shown > 0 { "," } else { "" }) + &entries?.join(",")
                }
                Format::Table => {
                    self.batch.iter().for_each(|entry| table.push(row(entry)));
                    table.render_part(global.color.on_stdout())
                }
            };
            output::print(&text)?;
            shown += self.batch.len();
            // Each batch has its own time limit, because a pager may keep stdout blocked.
            self.batch = client::next_part(global, &self.endpoint, self.pages.next()).await?;
            if self.batch.is_empty() {
                break;
            }
        }
        if global.output == Format::Table {
            output::log(format_args!(
                "{shown} shown, {} in total",
                self.last().total()
            ));
            return Ok(());
        }
        let rest = output::json(self.last())?.replacen(&format!("\"{}\":[],", P::FIELD), "", 1);
        output::print(&format!("],{}\n", rest.trim_start_matches('{')))
    }
}
