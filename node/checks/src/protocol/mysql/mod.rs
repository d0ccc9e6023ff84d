//! The MySQL and MariaDB check: greeting, optional TLS, a login and one statement.
//!
//! Invariant: the check answers every request of the handshake, if only with a wrong password. A
//! server blocks a host after `max_connect_errors` broken handshakes, but counts no refused login.

mod packets;

use self::packets::{CACHING_SHA2, Challenge, Greeting, Response, frame};
use super::ANONYMOUS;
use crate::connection::{BYTES_MAX, CheckSession};
use crate::failure::{Cause, CheckFailure, Step};
use crate::login::Login;
use crate::options::Tls;
use crate::text::quoted;

const GREETING: Step = Step::new("greeting", "a handshake");
const LOGIN: Step = Step::new("login", "OK");
const QUERY: Step = Step::new("query", "a result");

const COM_QUIT: u8 = 1;
const COM_QUERY: u8 = 3;

/// The errors that concern only the check's own account or host: no access to the database, access
/// denied (twice), host blocked, host not allowed, unsupported plugin, password expired (twice),
/// account locked (twice), TLS required, and plugin not loaded. MySQL gives an unknown user a
/// random plugin, which 8.4 may have switched off.
const REFUSALS: [u16; 12] = [
    1044, 1045, 1698, 1129, 1130, 1251, 1820, 1862, 3118, 4151, 3159, 1524,
];

pub(super) async fn run_check(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    let (target, options, progress) = (connection.target, connection.options, connection.progress);
    let mut first = Session::new(connection);
    if options.login.is_some() {
        let greeting = first.greet().await?;
        return first.visit(greeting).await;
    }
    let outcome = async {
        let greeting = first.greet().await?;
        // A full server keeps one more connection for its administrator, and greets whoever takes
        // that. Only the next client is told at once that there are too many.
        let second = async {
            let mut connection = CheckSession::open(target, options, progress).await?;
            if options.tls == Tls::Implicit {
                connection.encrypt().await?;
            }
            let mut session = Session::new(&mut connection);
            let greeting = session.greet().await?;
            session.visit(greeting).await
        };
        let second = pass_if_refused(second.await);
        second.and(first.visit(greeting).await)
    };
    pass_if_refused(outcome.await)
}

/// A working server refuses a check that has no login.
fn pass_if_refused(outcome: Result<(), CheckFailure>) -> Result<(), CheckFailure> {
    match outcome {
        Err(failure) if matches!(failure.cause, Cause::LoginRefused(_)) => Ok(()),
        other => other,
    }
}

struct Session<'c, 'p> {
    connection: &'c mut CheckSession<'p>,
    /// The sequence number of the next packet.
    sequence: u8,
}

impl<'c, 'p> Session<'c, 'p> {
    /// A server that greets only after the timeout finds a login without a password waiting.
    fn new(connection: &'c mut CheckSession<'p>) -> Self {
        let stranger = Response {
            user: ANONYMOUS,
            database: None,
            uses_tls: false,
        };
        let response = stranger.encode(&Challenge::default(), &[]);
        connection.parting = [frame(1, &response), frame(3, &[])].concat();
        Self {
            connection,
            sequence: 0,
        }
    }

    async fn greet(&mut self) -> Result<Greeting, CheckFailure> {
        let packet = self.receive(&GREETING).await?;
        Greeting::parse(&packet).ok_or_else(|| self.unexpected(&GREETING, &packet))
    }

    async fn visit(&mut self, greeting: Greeting) -> Result<(), CheckFailure> {
        let options = self.connection.options;
        let (login, challenge) = (options.login.as_ref(), greeting.challenge);
        // After a restart, MySQL 8 needs the password itself, which must not travel in the clear.
        let prefers_tls = login.is_some() && challenge.plugin == CACHING_SHA2;
        let wants_tls = options.tls == Tls::StartTls || (options.tls == Tls::None && prefers_tls);
        let uses_tls = wants_tls && greeting.has_tls;
        let mut response = Response {
            user: login.map_or(ANONYMOUS, |it| it.name_and_password()[0]),
            database: options.database.as_deref(),
            uses_tls,
        };
        let secured = if uses_tls {
            self.connection.parting.clear();
            self.send(&LOGIN, &response.head()).await?;
            self.connection.encrypt().await
        } else if options.tls == Tls::StartTls {
            Err(GREETING.failed(Cause::Response("one without TLS".to_owned())))
        } else {
            Ok(())
        };
        if secured.is_err() {
            response.user = ANONYMOUS;
            let _refused_anyway = self.log_in(&response, challenge, None).await;
            return secured;
        }
        self.log_in(&response, challenge, login).await?;
        // A Galera node outside its cluster refuses this, but not a SELECT without a table.
        self.query("DO 1").await?;
        if options.standby_text.is_some() && self.is_read_only().await? {
            return Err(QUERY.failed(Cause::Standby));
        }
        Ok(())
    }

    async fn log_in(
        &mut self,
        response: &Response<'_>,
        mut challenge: Challenge,
        login: Option<&Login>,
    ) -> Result<(), CheckFailure> {
        let password = login.map(|it| it.name_and_password()[1]);
        let is_private = response.uses_tls || self.connection.options.tls == Tls::Implicit;
        let proof = password.and_then(|it| challenge.prove(it));
        let mut reply = Some(response.encode(&challenge, &proof.unwrap_or_default()));
        let mut obstacle = None;
        loop {
            if let Some(reply) = reply.take() {
                self.send(&LOGIN, &reply).await?;
                self.connection.parting = frame(self.sequence.wrapping_add(1), &[]);
            }
            let packet = self.receive(&LOGIN).await;
            let packet = packet.map_err(|failure| match (&failure.cause, obstacle.take()) {
                (Cause::LoginRefused(_), Some(why)) => LOGIN.failed(Cause::Local(why)),
                (_, _) => failure,
            })?;
            reply = match (&packet[..], password) {
                ([0, ..], _) => break,
                ([0xfe, request @ ..], _) => {
                    challenge = Challenge::parse(request);
                    let proof = password.and_then(|it| challenge.prove(it));
                    if password.is_some() && proof.is_none() {
                        obstacle = Some(format!(
                            "the account is missing or has the plugin {}: use \
                             mysql_native_password or {CACHING_SHA2}",
                            quoted(challenge.plugin.as_bytes())
                        ));
                    }
                    Some(proof.unwrap_or_else(|| challenge.no_password()))
                }
                // The proof matches the server's cache, and OK follows.
                ([1, 3], _) => None,
                // The server has no cached hash.
                ([1, 4], Some(password)) if is_private => Some([password, "\0"].concat().into()),
                ([1, 4], Some(_)) => {
                    obstacle = Some(format!(
                        "{CACHING_SHA2} needs TLS, which the server does not offer"
                    ));
                    Some(vec![0])
                }
                (_, _) => Some(challenge.no_password()),
            };
        }
        self.connection.parting = frame(0, &[COM_QUIT]);
        Ok(())
    }

    /// Sends a statement, and returns the first packet of its result.
    async fn query(&mut self, statement: &str) -> Result<Vec<u8>, CheckFailure> {
        self.sequence = 0;
        let command = [&[COM_QUERY], statement.as_bytes()].concat();
        self.send(&QUERY, &command).await?;
        self.receive(&QUERY).await
    }

    async fn is_read_only(&mut self) -> Result<bool, CheckFailure> {
        let columns = self.query("SELECT @@global.read_only").await?;
        if columns != [1] {
            return Err(self.unexpected(&QUERY, &columns));
        }
        let _definition = self.receive(&QUERY).await?;
        let _end_of_columns = self.receive(&QUERY).await?;
        let row = self.receive(&QUERY).await?;
        let _end_of_rows = self.receive(&QUERY).await?;
        // The value follows its length. MariaDB 12 has words where others have 0 and 1.
        Ok(!matches!(row.get(1..), Some(b"0" | b"OFF")))
    }

    async fn send(&mut self, step: &Step, payload: &[u8]) -> Result<(), CheckFailure> {
        let packet = frame(self.sequence, payload);
        self.sequence = self.sequence.wrapping_add(1);
        self.connection.send(step, &packet).await
    }

    /// Reads the payload of the next packet. An error packet is a failure.
    async fn receive(&mut self, step: &Step) -> Result<Vec<u8>, CheckFailure> {
        let head = self.connection.read_exact(step, 4).await?;
        let length = (head[..3].iter().rev()).fold(0, |all, byte| all << 8 | usize::from(*byte));
        if length >= BYTES_MAX {
            return Err(self.unexpected(step, &head));
        }
        self.sequence = head[3].wrapping_add(1);
        let packet = self.connection.read_exact(step, length).await?;
        let Some((code, message)) = packets::error(&packet) else {
            return Ok(packet);
        };
        // The server closes the connection after an error in the handshake.
        if *step != QUERY {
            self.connection.parting.clear();
        }
        let failure = step.failed(Cause::Response(format!("error {code} {}", quoted(message))));
        Err(failure.login_refused_if(|_| REFUSALS.contains(&code)))
    }

    fn unexpected(&mut self, step: &Step, bytes: &[u8]) -> CheckFailure {
        self.connection.parting.clear();
        let said = quoted(&[bytes, self.connection.unread()].concat());
        step.failed(Cause::Response(format!("{said}, not a MySQL packet")))
    }
}
