//! `atmctl report`: writes an archive for a bug report. It reads no files on any host, so the
//! archive cannot contain a key.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use proto::admin::v1;
use serde_json::{json, to_vec_pretty};

use crate::args::{Format, Global};
use crate::client::{self, CHANGE_TIMEOUT};
use crate::error::CliError;
use crate::output::{self, printable};

pub(super) async fn run(global: &Global, path: &Path) -> Result<(), CliError> {
    if path.exists() {
        let path = path.display();
        return Err(CliError::Usage(format!(
            "{path} already exists: choose another name, or remove it"
        )));
    }
    let asked = client::read_within(global, CHANGE_TIMEOUT, async |mut admin| {
        let atms = admin
            .get_report(v1::GetReportRequest {})
            .await?
            .into_inner()
            .atms;
        let mut pages = admin
            .list_events(v1::ListEventsRequest::default())
            .await?
            .into_inner();
        Ok((atms, pages.message().await?.unwrap_or_default().events))
    });
    let (atms, events) = asked.await?;
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    let written = file
        .and_then(|file| write(file, &atms, &events).inspect_err(|_| drop(fs::remove_file(path))));
    written.map_err(|source| CliError::Write {
        path: path.to_owned(),
        source,
    })?;
    let mut missing = Vec::new();
    for atm in atms.iter().filter(|atm| !atm.error.is_empty()) {
        let (name, why) = (printable(&atm.name), printable(&atm.error));
        output::log(format_args!(
            "{name} is missing ({why}): add its `journalctl -u atmd`"
        ));
        missing.push(name);
    }
    let file = path.display().to_string();
    match global.output {
        Format::Json => output::print_json(&json!({ "file": file, "missing": missing })),
        Format::Table => output::print(&format!(
            "{file} written; it contains host names and addresses, but no keys\n"
        )),
    }
}

fn write(file: File, atms: &[v1::AtmReport], events: &[v1::Event]) -> io::Result<()> {
    let mut archive = tar::Builder::new(file);
    let mut add = |name: &str, bytes: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
        archive.append_data(&mut header, format!("atm-report/{name}"), bytes)
    };
    let mut versions = format!("atmctl {}\n", env!("CARGO_PKG_VERSION"));
    for v1::AtmReport {
        name,
        error,
        software,
        status,
        counters,
        log,
    } in atms
    {
        versions += &format!("{name}: {software}{error}\n");
        if error.is_empty() {
            add(&format!("{name}/status.json"), &to_vec_pretty(status)?)?;
            add(&format!("{name}/counters.json"), &to_vec_pretty(counters)?)?;
            add(&format!("{name}/atmd.log"), log.as_bytes())?;
        }
    }
    add("versions.txt", versions.as_bytes())?;
    add("events.json", &to_vec_pretty(events)?)?;
    archive.into_inner()?.sync_all()
}
