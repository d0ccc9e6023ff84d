//! `atmctl pki`: manages the cluster's certificate authority and its certificates. Only `revoke`
//! and `rotate` contact the cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use proto::admin::v1;
use serde::Serialize;
use trust::{Authority, Identity, Issued, KeyError, Role, parse_serial};

use crate::args::{Format, Global, PkiCommand};
use crate::client;
use crate::error::CliError;
use crate::output;
use crate::table::{Cell, Column, Table, Tone};

/// Converts an error from reading or creating the key file at `path`.
fn failed(path: &Path, error: &KeyError) -> CliError {
    if let KeyError::File { source, .. } = error
        && source.kind() == io::ErrorKind::AlreadyExists
    {
        return CliError::Usage(format!(
            "{} already exists: choose another name, or remove it",
            path.display()
        ));
    }
    CliError::Usage(error.in_file(path))
}

pub(super) async fn run(global: &Global, command: &PkiCommand) -> Result<(), CliError> {
    match command {
        PkiCommand::Init { file } => {
            let made = Authority::create().and_then(|authority| authority.write(file));
            made.map_err(|error| failed(file, &error))?;
            output::log(format_args!(
                "{} is a new certificate authority: copy it to /etc/clusterserver/cluster.key on each ATM, and nowhere else",
                file.display()
            ));
            Ok(())
        }
        PkiCommand::Issue {
            name,
            role,
            days,
            authority,
            out,
        } => {
            let who = Identity::new(*role, name).map_err(|bad| CliError::Usage(bad.to_string()))?;
            let issuer = Authority::read(authority).map_err(|error| {
                CliError::Usage(format!("{} (see --authority)", error.in_file(authority)))
            })?;
            let valid = Duration::from_hours(24) * *days;
            let out = &out.clone().unwrap_or_else(|| format!("{name}.key").into());
            let issued = issuer.issue_to(out, &who, valid);
            issued.map_err(|error| failed(out, &error))?;
            output::log(format_args!(
                "{} is the certificate of {who}",
                out.display()
            ));
            Ok(())
        }
        PkiCommand::Renew {
            file,
            days,
            authority,
        } => {
            let issuer = Authority::read(authority).map_err(|error| failed(authority, &error))?;
            let old = issuer.renew(file, Duration::from_hours(24) * *days);
            let old = old.map_err(|error| failed(file, &error))?.serial;
            output::log(format_args!(
                "the old certificate works until it expires, or until `atmctl pki revoke {old}`"
            ));
            show(global, std::slice::from_ref(file))
        }
        PkiCommand::Rotate { skip_absent } => super::rotate::run(global, *skip_absent).await,
        PkiCommand::Revoke { revoked, comment } => revoke(global, revoked, comment.text()).await,
        PkiCommand::Show { files } => show(global, files),
    }
}

async fn revoke(global: &Global, key: &Path, comment: String) -> Result<(), CliError> {
    let request = if key.exists() {
        let certificates = Issued::all_in(key).map_err(|error| failed(key, &error))?;
        let mut owned = certificates.into_iter().filter_map(|issued| {
            let until = issued.not_after.duration_since(SystemTime::UNIX_EPOCH);
            let who = issued.identity?;
            // Revocations of ATM and server certificates must never expire. An ATM's certificate is
            // accepted even after its expiry, and a server may have renewed its certificate.
            let until = until.ok().filter(|_| who.role >= Role::Part);
            let until = until.unwrap_or_default().as_millis();
            Some(v1::RevokeKeyRequest {
                expected_revision: 0,
                serial: issued.serial,
                subject: who.to_string(),
                until_unix_ms: u64::try_from(until).unwrap_or(u64::MAX),
                comment: String::new(),
            })
        });
        let authority = || {
            CliError::Usage(format!(
                "{} is a certificate authority and cannot be revoked: create a new one",
                key.display()
            ))
        };
        let request = owned.next().ok_or_else(authority)?;
        if owned.any(|other| other.serial != request.serial) {
            return Err(CliError::Usage(format!(
                "{} holds several certificates: revoke each serial number that `atmctl pki show` prints",
                key.display()
            )));
        }
        request
    } else {
        let key = key.to_string_lossy();
        let neither = || CliError::Usage(format!("{key} is neither a file nor a serial number"));
        v1::RevokeKeyRequest {
            serial: parse_serial(&key).ok_or_else(neither)?,
            subject: "unknown".to_owned(),
            ..Default::default()
        }
    };
    let request = v1::RevokeKeyRequest { comment, ..request };
    let reply = client::change(global, async |mut admin| {
        admin.revoke_key(request.clone()).await
    });
    let reply = reply.await?.into_inner();
    let revoked = RevocationJson {
        serial: request.serial.clone(),
        changed: reply.changed,
    };
    match global.output {
        Format::Json => output::print_json(&revoked),
        Format::Table if reply.changed => output::print(&format!(
            "the certificate {} of {} is revoked\n",
            request.serial, request.subject
        )),
        Format::Table => output::print("unchanged: the certificate was already revoked\n"),
    }
}

/// The JSON output of `pki revoke`.
#[derive(Serialize)]
struct RevocationJson {
    serial: String,
    changed: bool,
}

/// One certificate in the output of `pki show`.
#[derive(Serialize)]
struct CertificateJson {
    file: String,
    /// The holder's role, or `authority` for a CA certificate.
    role: String,
    name: String,
    serial: String,
    valid_from: String,
    valid_until: String,
    valid: bool,
}

impl CertificateJson {
    fn new(path: &Path, issued: Issued) -> Self {
        let now = SystemTime::now();
        let day = |time| humantime::format_rfc3339_seconds(time).to_string();
        let who = issued.identity;
        Self {
            file: path.display().to_string(),
            role: who
                .as_ref()
                .map_or_else(|| "authority".to_owned(), |who| who.role.to_string()),
            name: who.map_or_else(String::new, |who| who.name().to_owned()),
            serial: issued.serial,
            valid_from: day(issued.not_before),
            valid_until: day(issued.not_after),
            valid: (issued.not_before..=issued.not_after).contains(&now),
        }
    }
}

fn show(global: &Global, files: &[PathBuf]) -> Result<(), CliError> {
    let mut rows = Vec::new();
    for path in files {
        let certificates = Issued::all_in(path).map_err(|error| failed(path, &error))?;
        rows.extend(
            certificates
                .into_iter()
                .map(|issued| CertificateJson::new(path, issued)),
        );
    }
    if global.output == Format::Json {
        return output::print_json(&rows);
    }
    let mut table = Table::new(
        [
            "FILE",
            "ROLE",
            "NAME",
            "SERIAL",
            "VALID-FROM",
            "VALID-UNTIL",
        ]
        .map(Column::Left),
    );
    for row in rows {
        let tone = if row.valid { Tone::Plain } else { Tone::Bad };
        table.push([
            row.file.into(),
            row.role.into(),
            row.name.into(),
            row.serial.into(),
            Cell::new(row.valid_from, tone),
            Cell::new(
                format!(
                    "{}{}",
                    row.valid_until,
                    if row.valid { "" } else { " (not valid)" }
                ),
                tone,
            ),
        ]);
    }
    output::print(&table.render(global.color.on_stdout()))
}
