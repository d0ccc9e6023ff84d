//! The PostgreSQL check: optional TLS, a startup message and, with a login, one query. The chapter
//! "Frontend/Backend Protocol" of PostgreSQL's manual defines the messages.

use std::io;

use bytes::BytesMut;
use fallible_iterator::FallibleIterator as _;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::backend::{ErrorResponseBody, Message};
use postgres_protocol::message::frontend;

use super::ANONYMOUS;
use crate::connection::{BYTES_MAX, CheckSession};
use crate::failure::{Cause, CheckFailure, Step};
use crate::login::Login;
use crate::options::Tls;
use crate::text::{plain, quoted};

const SSL: Step = Step::new("SSLRequest", "S");
const STARTUP: Step = Step::new("startup", "a session");
const QUERY: Step = Step::new("query", "one row");

/// `initdb` creates this database for utilities.
const DEFAULT_DATABASE: &str = "postgres";

/// This is `on` in a hot standby, and in a primary that was made read-only. libpq asks the same.
const IS_READ_ONLY: &str = "SHOW transaction_read_only";

pub(super) async fn run_check(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    let options = connection.options;
    if options.tls == Tls::StartTls {
        let request = |buffer: &mut BytesMut| {
            frontend::ssl_request(buffer);
            Ok(())
        };
        send(connection, &SSL, request).await?;
        let reply = connection.read_exact(&SSL, 1).await?;
        if reply != b"S" {
            return Err(SSL.answered(&[&reply[..], connection.unread()].concat()));
        }
        connection.encrypt().await?;
    }
    let login = options.login.as_ref();
    let database = options.database.as_deref();
    let parameters = [
        (
            "user",
            login.map_or(ANONYMOUS, |it| it.name_and_password()[0]),
        ),
        ("database", database.unwrap_or(DEFAULT_DATABASE)),
        ("application_name", ANONYMOUS),
    ];
    let startup = |buffer: &mut BytesMut| frontend::startup_message(parameters, buffer);
    send(connection, &STARTUP, startup).await?;
    let is_in_session = match start_session(connection, login).await {
        Err(failure) if login.is_none() && turns_strangers_away(&failure, database) => false,
        other => other?,
    };
    if !is_in_session {
        return Ok(());
    }
    if is_read_only(connection).await? && options.standby_text.is_some() {
        return Err(QUERY.failed(Cause::Standby));
    }
    Ok(())
}

/// Answers the server's challenges until it is ready. Returns false if there is no login to do so.
/// The server logs nothing about a client that then hangs up, because psql does that too.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the protocol has 30 messages"
)]
async fn start_session(
    connection: &mut CheckSession<'_>,
    login: Option<&Login>,
) -> Result<bool, CheckFailure> {
    let mut has_sent_password = false;
    loop {
        let message = receive(connection, &STARTUP).await.map_err(|failure| {
            let failure = failure.login_refused_if(|it| login.is_some() && is_refusal(it));
            match has_sent_password {
                true => failure.without_text(),
                false => failure,
            }
        })?;
        let Some([name, password]) = login.map(Login::name_and_password) else {
            match message {
                Message::ReadyForQuery(_) => return Ok(true),
                Message::AuthenticationOk | Message::BackendKeyData(_) => continue,
                _ => return Ok(false),
            }
        };
        let reply = match message {
            Message::ReadyForQuery(_) => return Ok(true),
            Message::AuthenticationOk | Message::BackendKeyData(_) => continue,
            Message::AuthenticationSasl(_) => {
                let proved = prove_by_scram(connection, password).await;
                proved.map_err(|failure| failure.login_refused_if(is_refusal))?;
                continue;
            }
            Message::AuthenticationMd5Password(body) => {
                md5_hash(name.as_bytes(), password.as_bytes(), body.salt())
            }
            Message::AuthenticationCleartextPassword => {
                has_sent_password = true;
                password.to_owned()
            }
            _ => {
                let why = "the server asks for no password: give this user scram-sha-256 in \
                           pg_hba.conf";
                return Err(STARTUP.failed(Cause::Local(why.to_owned())));
            }
        };
        let reply = |buffer: &mut BytesMut| frontend::password_message(reply.as_bytes(), buffer);
        send(connection, &STARTUP, reply).await?;
    }
}

/// Logs in by SCRAM-SHA-256 (RFC 7677).
async fn prove_by_scram(
    connection: &mut CheckSession<'_>,
    password: &str,
) -> Result<(), CheckFailure> {
    let invalid = |error: io::Error| {
        let why = plain(&error.to_string());
        STARTUP.failed(Cause::Response(format!("an invalid SCRAM message ({why})")))
    };
    let missing = || invalid(io::ErrorKind::InvalidData.into());
    let mut scram = ScramSha256::new(password.as_bytes(), ChannelBinding::unsupported());
    let first = |buffer: &mut BytesMut| {
        frontend::sasl_initial_response(SCRAM_SHA_256, scram.message(), buffer)
    };
    send(connection, &STARTUP, first).await?;
    let Message::AuthenticationSaslContinue(body) = receive(connection, &STARTUP).await? else {
        return Err(missing());
    };
    scram.update(body.data()).map_err(invalid)?;
    let proof = |buffer: &mut BytesMut| frontend::sasl_response(scram.message(), buffer);
    send(connection, &STARTUP, proof).await?;
    let Message::AuthenticationSaslFinal(body) = receive(connection, &STARTUP).await? else {
        return Err(missing());
    };
    scram.finish(body.data()).map_err(invalid)
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the protocol has 30 messages"
)]
async fn is_read_only(connection: &mut CheckSession<'_>) -> Result<bool, CheckFailure> {
    let mut terminate = BytesMut::new();
    frontend::terminate(&mut terminate);
    connection.parting = terminate.to_vec();
    send(connection, &QUERY, |it| frontend::query(IS_READ_ONLY, it)).await?;
    let mut found = None;
    loop {
        match receive(connection, &QUERY).await? {
            Message::DataRow(row) => {
                let first = row.ranges().next().ok().flatten().flatten();
                let value = first.and_then(|range| row.buffer().get(range));
                found = value.map(|it| it != b"off");
            }
            Message::ReadyForQuery(_) => {
                return found.ok_or_else(|| QUERY.failed(Cause::Response("empty".to_owned())));
            }
            _ => {}
        }
    }
}

/// Class 28 is "invalid authorization specification".
fn is_refusal(error: &str) -> bool {
    error.starts_with("SQLSTATE 28")
}

/// Returns true for an error that a working server sends to a user that it does not know.
fn turns_strangers_away(failure: &CheckFailure, database: Option<&str>) -> bool {
    let Cause::Response(error) = &failure.cause else {
        return false;
    };
    let is = |state: &str| error.starts_with(&format!("SQLSTATE {state}"));
    // PgBouncer has one code for all its errors.
    let is_of_pooler = is("08P01") && !error.contains("no more connections");
    is_refusal(error) || is("42501") || (is("3D000") && database.is_none()) || is_of_pooler
}

async fn send(
    connection: &mut CheckSession<'_>,
    step: &Step,
    encode: impl FnOnce(&mut BytesMut) -> io::Result<()>,
) -> Result<(), CheckFailure> {
    let mut buffer = BytesMut::new();
    encode(&mut buffer).map_err(|error| step.failed(Cause::Local(error.to_string())))?;
    connection.send(step, &buffer).await
}

/// Reads the next message that is neither a notice nor a setting. An error message is a failure.
async fn receive(connection: &mut CheckSession<'_>, step: &Step) -> Result<Message, CheckFailure> {
    loop {
        let mut bytes = connection.read_exact(step, 5).await?;
        let length = (bytes[1..].iter()).fold(0, |all, byte| all << 8 | usize::from(*byte));
        // The parser would reserve any length that the server claims.
        if (4..BYTES_MAX).contains(&length) {
            bytes.extend(connection.read_exact(step, length - 4).await?);
            match Message::parse(&mut BytesMut::from(&bytes[..])) {
                Ok(Some(Message::NoticeResponse(_) | Message::ParameterStatus(_))) => continue,
                Ok(Some(Message::ErrorResponse(body))) => return Err(step.failed(describe(&body))),
                Ok(Some(message)) => return Ok(message),
                Ok(None) | Err(_) => {}
            }
        }
        let said = quoted(&[&bytes[..], connection.unread()].concat());
        return Err(step.failed(Cause::Response(format!("{said}, not a PostgreSQL message"))));
    }
}

fn describe(error: &ErrorResponseBody) -> Cause {
    let field = |kind: u8| {
        let found = error.fields().find(|it| Ok(it.type_() == kind));
        let found = found.ok().flatten();
        found.map_or(Vec::new(), |it| it.value_bytes().to_vec())
    };
    let state = plain(&String::from_utf8_lossy(&field(b'C')));
    Cause::Response(format!("SQLSTATE {state} {}", quoted(&field(b'M'))))
}
