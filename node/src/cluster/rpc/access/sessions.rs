//! Console sessions: single-use login tickets, and the tokens that browsers get in exchange.
//!
//! A session stores its caller rather than a role. Every call is authorized again, so a session
//! stops working when the key that opened it becomes invalid.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::time::Instant;
use tonic::Status;
use trust::Keys;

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
    throwaway: OnceLock<Option<Arc<Keys>>>,
    /// The open sessions, oldest first.
    open: Mutex<Vec<Session>>,
}

#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) caller: Caller,
    /// Serializes the calls of all sessions that belong to the same caller.
    pub(crate) turn: Arc<tokio::sync::Mutex<Option<Instant>>>,
    /// The SHA-256 of the secret. Comparing digests leaks nothing about the secret through timing.
    digest: [u8; 32],
    /// The ATM's keys when the session began. Replacing them ends the session, because the new
    /// certificate authority may not recognize the caller.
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

    /// Returns the console's TLS keys: the ATM's own, or a temporary set if it has none.
    pub(crate) fn keys(&self) -> Option<Arc<Keys>> {
        let make = || Keys::throwaway().ok().map(Arc::new);
        self.keyring
            .now()
            .or_else(|| self.throwaway.get_or_init(make).clone())
    }

    /// Returns a single-use login link and the fingerprint of the console's certificate.
    pub(crate) fn link(&self, caller: Caller) -> Result<(String, String), Status> {
        let (Some(address), Some(keys)) = (self.address.get(), self.keys()) else {
            let why = "this ATM serves no console: see `console_listen` in its atmd.toml";
            return Err(Status::failed_precondition(why));
        };
        let link = format!("https://{address}/#ticket={}", self.add(caller, true)?);
        Ok((link, hex(&Sha256::digest(&keys.certificate))))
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

    pub(crate) fn find(&self, token: &str) -> Option<Session> {
        let open = self.open();
        position(&open, token, false).map(|at| open[at].clone())
    }

    fn add(&self, caller: Caller, is_ticket: bool) -> Result<String, Status> {
        let mut secret = [0; 16];
        getrandom::fill(&mut secret).map_err(|error| Status::internal(error.to_string()))?;
        let (secret, mut open) = (hex(&secret), self.open());
        let is_own = |session: &Session| match (&session.caller, &caller) {
            (Caller::Certified(one, ..), Caller::Certified(other, ..)) => one == other,
            (one, other) => one == other,
        };
        let oldest = open.iter().position(is_own);
        let turn = oldest.map_or_else(Arc::default, |at| Arc::clone(&open[at].turn));
        if let Some(at) = oldest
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
            turn,
            digest: Sha256::digest(&secret).into(),
            keys: self.keyring.now(),
            is_ticket,
            until,
        });
        Ok(secret)
    }

    fn open(&self) -> MutexGuard<'_, Vec<Session>> {
        let (mut open, now) = (
            self.open.lock().unwrap_or_else(PoisonError::into_inner),
            Instant::now(),
        );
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
