//! `atmctl explain`: replays packet captures through the forwarding core and prints each verdict.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dataplane_core::{IfaceId, MacAddr};
use dataplane_replay::{
    Capture, CaptureError, CaptureWriter, Captured, Captures, Explained, Replay, Setup, SetupError,
};
use dataplane_wire::summary::Summary;

use crate::args::{CaptureFile, ExplainArgs, Format, Global};
use crate::error::CliError;
use crate::output::{self, printable};
use crate::{hosts, offline};

pub(super) fn run(global: &Global, arguments: &ExplainArgs) -> Result<(), CliError> {
    let inputs = arguments.pcap.iter().map(|capture| &capture.path);
    let inputs = inputs.chain([&arguments.conf]);
    if inputs.filter(|path| offline::is_stdin(path)).count() > 1 {
        let why = "only one of --conf and --pcap can be stdin: give a file for the others";
        return Err(CliError::Usage(why.to_owned()));
    }
    let interfaces = interfaces(&arguments.pcap)?;
    let mut atm = atm(global, arguments, &interfaces)?;
    let captures = arguments.pcap.iter().map(|CaptureFile { path, .. }| {
        Capture::new(open(path)?).map_err(|source| unreadable(path, source))
    });
    let mut captures = Captures::new(captures.collect::<Result<_, _>>()?);
    let mut sent = OutputCapture::create(arguments.write.as_deref(), &arguments.pcap)?;
    let mut printer = FramePrinter::new(global.output, interfaces);
    let mut bytes = Vec::new();
    // If a capture is damaged, print the results so far before reporting the error.
    let end = loop {
        let (iface, captured) = match captures.next(&mut bytes) {
            Ok(Some(next)) => next,
            Ok(None) => break Ok(()),
            Err((iface, error)) => {
                let path = &arguments.pcap[usize::from(iface.0)].path;
                break Err(unreadable(path, error));
            }
        };
        // Summarise the frame first, because the core may rewrite it.
        let summary = Summary::from_frame(&bytes);
        printer.note_destination(&atm, iface, &summary);
        sent.begin(&captures)?;
        let explained = atm
            .frame(iface, captured, &mut bytes, &mut |time, frame| {
                sent.frame(time, frame)
            })
            .map_err(|source| sent.failed(source))?;
        if !printer.frame(iface, captured, &summary, &explained)? {
            break Ok(());
        }
    };
    sent.begin(&captures)?;
    sent.finish()?;
    printer.finish(&atm, sent.count)?;
    end
}

/// Returns the interface name of each capture. The list is empty if there is a single capture
/// without a name.
fn interfaces(captures: &[CaptureFile]) -> Result<Vec<String>, CliError> {
    let mut names = Vec::new();
    for CaptureFile { interface, path } in captures {
        let path = path.display();
        let Some(name) = interface else {
            if captures.len() == 1 {
                break;
            }
            return Err(CliError::Usage(format!(
                "--pcap {path}: with several captures, each needs the name of its interface, as in --pcap eth0={path}"
            )));
        };
        if names.contains(name) {
            return Err(CliError::Usage(format!(
                "--pcap {name}={path}: {name} already has a capture: name another interface, or join the files with mergecap"
            )));
        }
        names.push(name.clone());
    }
    Ok(names)
}

fn unreadable(path: &Path, source: CaptureError) -> CliError {
    let path = path.to_owned();
    CliError::Capture { path, source }
}

/// Builds the simulated ATM that the options describe.
fn atm(
    global: &Global,
    arguments: &ExplainArgs,
    interfaces: &[String],
) -> Result<Replay, CliError> {
    let known = match &arguments.hosts {
        Some(path) => hosts::read(path)?,
        None => BTreeMap::new(),
    };
    let (checked, hosts) = offline::check_with_hosts(&arguments.conf, &known)?;
    output::log_verbatim(&checked.render(global.color.on_stderr()));
    if checked.has_errors() {
        return Err(CliError::Invalid { file: checked.name });
    }
    let mut neighbours = BTreeMap::new();
    for (ip, mac) in &arguments.neigh {
        if neighbours
            .insert(*ip, *mac)
            .is_some_and(|other| other != *mac)
        {
            return Err(CliError::Usage(format!(
                "--neigh: {ip} has two MAC addresses"
            )));
        }
    }
    let setup = Setup {
        source: checked.source,
        hosts,
        interfaces: interfaces.to_vec(),
        own: arguments.own.clone(),
        neighbours,
        mtu: Some(arguments.mtu),
        vlan: arguments.vlan,
    };
    Replay::new(setup).map_err(|error| match error {
        SetupError::Invalid(..) => CliError::Refused(error.to_string()),
        SetupError::Refused(refusal) => CliError::Refused(refusal.to_string()),
        SetupError::TooMany(_) => CliError::Usage(format!("--pcap: {error}")),
        SetupError::NoOwn
        | SetupError::NoOwnOn(_)
        | SetupError::UnknownInterface(..)
        | SetupError::TwoOwn(..)
        | SetupError::OwnIsVirtual(_) => CliError::Usage(format!("--own: {error}")),
    })
}

fn open(path: &Path) -> Result<Box<dyn Read>, CliError> {
    if offline::is_stdin(path) {
        return Ok(Box::new(BufReader::new(io::stdin())));
    }
    let file = File::open(path).map_err(|source| CliError::File {
        path: path.to_owned(),
        source,
    })?;
    Ok(Box::new(BufReader::new(file)))
}

/// Counts the frames that the ATM would send, and writes them to the `--write` file.
struct OutputCapture {
    /// The output file, or `None` if `--write` was not given.
    path: Option<PathBuf>,
    file: Option<File>,
    writer: Option<CaptureWriter<BufWriter<File>>>,
    count: u64,
}

impl OutputCapture {
    fn create(path: Option<&Path>, inputs: &[CaptureFile]) -> Result<Self, CliError> {
        let mut sent = Self {
            path: path.map(Path::to_owned),
            file: None,
            writer: None,
            count: 0,
        };
        if let Some(path) = path {
            if inputs.iter().any(|input| is_same(path, &input.path)) {
                let why = "--write would overwrite a capture that is read";
                return Err(CliError::Usage(why.to_owned()));
            }
            sent.file = Some(File::create(path).map_err(|source| sent.failed(source))?);
        }
        Ok(sent)
    }

    /// Writes the pcap header with the time resolution of `captures`. Later calls do nothing.
    fn begin(&mut self, captures: &Captures<Box<dyn Read>>) -> Result<(), CliError> {
        if let Some(file) = self.file.take() {
            let writer = CaptureWriter::new(BufWriter::new(file), captures.resolution());
            self.writer = Some(writer.map_err(|source| self.failed(source))?);
        }
        Ok(())
    }

    fn frame(&mut self, time: u64, frame: &[u8]) -> io::Result<()> {
        self.count += 1;
        match &mut self.writer {
            Some(writer) => writer.frame(time, frame),
            None => Ok(()),
        }
    }

    fn finish(&mut self) -> Result<(), CliError> {
        match &mut self.writer {
            Some(writer) => writer.flush().map_err(|source| self.failed(source)),
            None => Ok(()),
        }
    }

    fn failed(&self, source: io::Error) -> CliError {
        let path = self.path.clone().unwrap_or_default();
        CliError::Write { path, source }
    }
}

/// Returns whether both paths refer to the same existing file.
fn is_same(one: &Path, other: &Path) -> bool {
    let identity = |path| fs::metadata(path).map(|found| (found.dev(), found.ino()));
    match (identity(one), identity(other)) {
        (Ok(one), Ok(other)) => one == other,
        _ => false,
    }
}

/// One line of the JSON output.
#[derive(Debug, serde::Serialize)]
struct FrameJson<'a> {
    /// The frame's number in its capture, starting at 1.
    index: u64,
    verdict: &'a str,
    server: Option<&'a str>,
    reason: &'a str,
    emitted: u64,
    /// The interface that received the frame.
    in_interface: Option<&'a str>,
    out_interface: Option<&'a str>,
}

/// Prints one line per frame, followed by totals.
struct FramePrinter {
    format: Format,
    out: BufWriter<io::StdoutLock<'static>>,
    first: Option<u64>,
    /// Frame counts by verdict name.
    totals: BTreeMap<&'static str, u64>,
    emitted: u64,
    /// The interface name of each capture. Empty if there is a single, unnamed capture.
    interfaces: Vec<String>,
    destinations: BTreeMap<IfaceId, Destinations>,
}

/// The destination MAC addresses seen in a capture, used to detect a missing `--neigh`.
#[derive(Default)]
struct Destinations {
    /// Whether any frame was addressed to the ATM's MAC address.
    addressed: bool,
    /// The destination MAC address of the first frame that was meant for the ATM but sent
    /// elsewhere.
    elsewhere: Option<MacAddr>,
}

impl FramePrinter {
    fn new(format: Format, interfaces: Vec<String>) -> Self {
        Self {
            format,
            out: BufWriter::new(io::stdout().lock()),
            first: None,
            totals: BTreeMap::new(),
            emitted: 0,
            interfaces,
            destinations: BTreeMap::new(),
        }
    }

    fn note_destination(&mut self, atm: &Replay, iface: IfaceId, summary: &Summary) {
        let Some(mac) = summary.link_destination.filter(|mac| !mac.is_group()) else {
            return;
        };
        let destinations = self.destinations.entry(iface).or_default();
        if mac == atm.own(iface).1 {
            destinations.addressed = true;
        } else if atm.should_get(iface, summary) {
            destinations.elsewhere.get_or_insert(mac);
        }
    }

    /// Prints the verdict on a frame. Returns `false` if stdout has been closed.
    fn frame(
        &mut self,
        iface: IfaceId,
        captured: Captured,
        summary: &Summary,
        explained: &Explained<'_>,
    ) -> Result<bool, CliError> {
        let outcome = explained.outcome;
        let (verdict, reason) = (outcome.name(), outcome.why());
        *self.totals.entry(verdict).or_default() += 1;
        self.emitted += explained.emitted;
        let index = captured.index;
        let name = |iface: IfaceId| {
            self.interfaces
                .get(usize::from(iface.0))
                .map(String::as_str)
        };
        let (ingress, egress) = (name(iface), explained.out.and_then(name));
        let line = match self.format {
            Format::Json => {
                let frame = FrameJson {
                    index,
                    verdict,
                    server: explained.server,
                    reason,
                    emitted: explained.emitted,
                    in_interface: ingress,
                    out_interface: egress,
                };
                serde_json::to_string(&frame)
                    .map_err(|error| CliError::Output(io::Error::other(error)))?
            }
            Format::Table => {
                let heading = self.first.is_none();
                let time = seconds(captured.time, *self.first.get_or_insert(captured.time));
                let server = printable(explained.server.unwrap_or("-"));
                let interface_columns = ingress.map(|ingress| {
                    interface_columns(&printable(ingress), &printable(egress.unwrap_or("-")))
                });
                let row = row(
                    &index.to_string(),
                    &time,
                    &interface_columns.unwrap_or_default(),
                    &summary.text,
                    verdict,
                    &server,
                    reason,
                );
                if heading {
                    let head = header_row(ingress.is_some());
                    format!("{head}\n{row}")
                } else {
                    row
                }
            }
        };
        self.line(&line)
    }

    fn finish(&mut self, atm: &Replay, sent: u64) -> Result<(), CliError> {
        if self.format == Format::Table {
            let frames: u64 = self.totals.values().sum();
            let mut text = "\nFRAMES  OUTCOME".to_owned();
            for (name, count) in &self.totals {
                text.push_str(&format!("\n{count:>6}  {name}"));
            }
            text.push_str(&format!("\n{frames:>6}  in total\n{sent:>6}  sent"));
            if sent > self.emitted {
                let own = sent - self.emitted;
                text.push_str(&format!(", {own} of them unsolicited"));
            }
            self.line(&text)?;
        }
        self.written(Write::flush)?;
        for (iface, destinations) in &self.destinations {
            if let Some(elsewhere) = destinations.elsewhere.filter(|_| !destinations.addressed) {
                let (own, mac) = atm.own(*iface);
                output::log(format_args!(
                    "note: no frame was sent to the ATM ({mac}), but frames for its addresses were sent to {elsewhere}: \
                     if that is the captured ATM, pass --neigh {own}={elsewhere}"
                ));
            }
        }
        Ok(())
    }

    fn line(&mut self, line: &str) -> Result<bool, CliError> {
        self.written(|out| writeln!(out, "{line}"))
    }

    fn written(
        &mut self,
        write: impl FnOnce(&mut BufWriter<io::StdoutLock<'static>>) -> io::Result<()>,
    ) -> Result<bool, CliError> {
        match write(&mut self.out) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
            Err(error) => Err(CliError::Output(error)),
        }
    }
}

fn header_row(has_interfaces: bool) -> String {
    let interface_columns = if has_interfaces {
        interface_columns("IN", "OUT")
    } else {
        String::new()
    };
    row(
        "FRAME",
        "TIME",
        &interface_columns,
        "SUMMARY",
        "OUTCOME",
        "SERVER",
        "REASON",
    )
}

/// Formats the IN and OUT columns, which appear only if the interfaces have names.
fn interface_columns(ingress: &str, egress: &str) -> String {
    format!("{ingress:<8}  {egress:<8}  ")
}

/// Formats a row. Column widths are fixed, because a capture may be too large to buffer and
/// measure. An overlong cell shifts the remaining cells to the right.
fn row(
    index: &str,
    time: &str,
    interface_columns: &str,
    what: &str,
    verdict: &str,
    server: &str,
    why: &str,
) -> String {
    format!(
        "{index:>6}  {time:>12}  {interface_columns}{what:<56}  {verdict:<20}  {server:<12}  {why}"
    )
}

/// Formats the time since the first frame, in seconds with six decimals.
fn seconds(time: u64, first: u64) -> String {
    let sign = if time < first { "-" } else { "" };
    let micros = time.abs_diff(first) / 1000;
    format!("{sign}{}.{:06}", micros / 1_000_000, micros % 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_told_from_the_first_frame_on() {
        for (time, text) in [
            (10_000_000_000, "0.000000"),
            (11_000_001_999, "1.000001"),
            (9_500_000_000, "-0.500000"),
        ] {
            assert_eq!(seconds(time, 10_000_000_000), text);
        }
    }
}
