//! Console sessions: single-use login tickets, and the tokens of browsers and scripts.
//!
//! A session stores its caller rather than a role. Every call is authorized again, so a session
//! stops working when the certificate that opened it becomes invalid.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use proto::admin::v1::OpenConsoleResponse;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use trust::{Https, Keys};

use crate::host::{Caller, Keyring};

const TICKET_LIFE: Duration = Duration::from_mins(5);
const TOKEN_LIFE: Duration = Duration::from_hours(12);

/// The maximum number of tickets and tokens per caller. At the limit, a new one evicts the caller's
/// oldest.
const EACH_MAX: usize = 32;
/// The maximum number of tickets and tokens across all callers.
const ALL_MAX: usize = 4096;

/// The tickets and tokens of one ATM's console.
#[derive(Default)]
pub(crate) struct Sessions {
    /// The console's listening address, set once it is bound.
    pub(crate) address: OnceLock<SocketAddr>,
    keyring: Keyring,
    tls: watch::Sender<Option<Arc<Tls>>>,
    /// The open sessions, oldest first.
    open: Mutex<Vec<Session>>,
}

/// The console's TLS server, and the certificates whose CAs it trusts for clients.
pub(crate) struct Tls {
    pub(crate) https: Https,
    pub(crate) keys: Option<Arc<Keys>>,
}

impl Tls {
    /// Returns true if this server was built for exactly these certificates.
    pub(crate) fn trusts(&self, keys: Option<&Arc<Keys>>) -> bool {
        self.keys.as_ref().map(Arc::as_ptr) == keys.map(Arc::as_ptr)
    }
}

struct Session {
    caller: Caller,
    /// The SHA-256 of the secret. Comparing digests leaks nothing about the secret through timing.
    digest: [u8; 32],
    /// The ATM's certificates when the session began. Replacing them ends the session, because the
    /// new certificate authority may not recognize the caller.
    keys: Option<Arc<Keys>>,
    is_ticket: bool,
    until: Instant,
}

impl Sessions {
    pub(crate) fn new(keyring: Keyring) -> Self {
        Self {
            keyring,
            ..Self::default()
        }
    }

    pub(crate) fn set_tls(&self, tls: Option<Arc<Tls>>) {
        self.tls.send_replace(tls);
    }

    /// Waits until the console has a certificate, and returns its TLS server.
    pub(crate) async fn tls(&self) -> Option<Arc<Tls>> {
        let mut changes = self.tls.subscribe();
        let tls = changes.wait_for(Option::is_some).await.ok()?;
        tls.clone()
    }

    /// Returns true unless this ATM's certificates have been replaced since `tls` was built.
    pub(crate) fn is_current(&self, tls: &Tls) -> bool {
        tls.trusts(self.keyring.now().as_ref())
    }

    /// Creates a token or a single-use login link with the rights of `caller`.
    pub(crate) fn invite(
        &self,
        caller: Caller,
        token: bool,
    ) -> Result<OpenConsoleResponse, Status> {
        let (Some(address), Some(tls)) = (self.address.get(), self.tls.borrow().clone()) else {
            let why = "this ATM serves no console: see `console_listen` in its atmd.toml";
            return Err(Status::failed_precondition(why));
        };
        let secret = self.add(caller, !token)?;
        let (link, token) = if token {
            (format!("https://{address}/api/v1/"), secret)
        } else {
            (format!("https://{address}/#ticket={secret}"), String::new())
        };
        Ok(OpenConsoleResponse {
            link,
            token,
            fingerprint: hex(&Sha256::digest(&tls.https.certificate)),
            certificates: tls.https.chain.clone(),
        })
    }

    /// Consumes a ticket and returns the caller to whom it was issued.
    pub(crate) fn redeem(&self, ticket: &str) -> Option<Caller> {
        let mut open = self.open();
        let at = position(&open, ticket, true)?;
        Some(open.remove(at).caller)
    }

    /// Opens a session and returns its token.
    pub(crate) fn begin(&self, caller: Caller) -> Result<String, Status> {
        self.add(caller, false)
    }

    /// Returns the caller to whom a token was issued.
    pub(crate) fn find(&self, token: &str) -> Option<Caller> {
        let open = self.open();
        position(&open, token, false).map(|at| open[at].caller.clone())
    }

    /// Invalidates a token. Returns false if it was not valid.
    pub(crate) fn end(&self, token: &str) -> bool {
        let mut open = self.open();
        let at = position(&open, token, false);
        at.map(|at| open.remove(at)).is_some()
    }

    fn add(&self, caller: Caller, is_ticket: bool) -> Result<String, Status> {
        let mut secret = [0; 16];
        getrandom::fill(&mut secret).map_err(|error| Status::internal(error.to_string()))?;
        let (secret, mut open) = (hex(&secret), self.open());
        let is_own = |session: &Session| match (&session.caller, &caller) {
            (Caller::Certified(one, ..), Caller::Certified(other, ..)) => one == other,
            (one, other) => one == other,
        };
        if let Some(at) = open.iter().position(is_own)
            && open.iter().filter(|session| is_own(session)).count() >= EACH_MAX
        {
            open.remove(at);
        }
        if open.len() >= ALL_MAX {
            return Err(Status::resource_exhausted(
                "this console has too many sessions: use another ATM's",
            ));
        }
        let until = Instant::now() + if is_ticket { TICKET_LIFE } else { TOKEN_LIFE };
        open.push(Session {
            caller,
            digest: Sha256::digest(&secret).into(),
            keys: self.keyring.now(),
            is_ticket,
            until,
        });
        Ok(secret)
    }

    fn open(&self) -> MutexGuard<'_, Vec<Session>> {
        let (mut open, now) = (self.open.lock(), Instant::now());
        let keys = self.keyring.now().as_ref().map(Arc::as_ptr);
        open.retain(|session| {
            now < session.until && session.keys.as_ref().map(Arc::as_ptr) == keys
        });
        open
    }
}

fn position(open: &[Session], secret: &str, is_ticket: bool) -> Option<usize> {
    let digest: [u8; 32] = Sha256::digest(secret).into();
    open.iter()
        .position(|session| session.digest == digest && session.is_ticket == is_ticket)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn secrets_end_by_use_and_by_age_but_never_for_another_owner() {
        let (sessions, user) = (Sessions::default(), |name: &str| Caller::User(name.into()));
        let [used, old, token] =
            [true, true, false].map(|is_ticket| sessions.add(user("a"), is_ticket).unwrap());
        for _ in 0..ALL_MAX {
            sessions.begin(user("greedy")).unwrap();
        }
        assert!(sessions.find(&used).is_none());
        assert_eq!(
            [&used, &used, &token].map(|it| sessions.redeem(it)),
            [Some(user("a")), None, None]
        );
        tokio::time::advance(TICKET_LIFE).await;
        assert!(sessions.redeem(&old).is_none() && sessions.find(&token).is_some());
        tokio::time::advance(TOKEN_LIFE).await;
        assert!(sessions.find(&token).is_none());
    }
}
