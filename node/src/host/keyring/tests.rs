//! Tests of the rules for starting with certificates and for replacing them, against real TLS
//! listeners.

use std::fs;

use rustix::fs::{CWD, Mode, mkfifoat};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use trust::{Authority, Identity};

use super::*;
use crate::host::{Linux, damage};

const DAY: Duration = Duration::from_hours(24);

/// The files of one host. They are in memory, because a busy disk can exceed `SAVE_TIMEOUT`.
struct Files(TempDir);

impl Files {
    fn with(authority: &Authority) -> Self {
        let files = Self(damage::directory());
        files.install(authority);
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn install(&self, authority: &Authority) {
        authority.write(&self.path("new.key")).unwrap();
        fs::rename(self.path("new.key"), self.path("cluster.key")).unwrap();
    }

    fn open(&self, role: Role) -> Result<Keyring, KeyringError> {
        let (key, state) = (self.path("cluster.key"), self.path("state"));
        Keyring::open(key, &state, role, "atm1".to_owned())
    }

    async fn start(&self) -> Keyring {
        let keyring = self.open(Role::Peer).unwrap();
        keyring.save().await.unwrap();
        keyring
    }
}

/// Starts a TLS listener that acts as an ATM with this CA.
async fn atm(authority: &Authority) -> SocketAddr {
    let who = Identity::new(Role::Peer, "atm2").unwrap();
    let keys = Keys::from_pem(&authority.issue(&who, DAY).unwrap()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            if let Ok((.., mut stream)) = keys.accept(stream).await {
                let _closed = stream.write_u8(0).await;
                let _closed = stream.flush().await;
            }
        }
    });
    address
}

/// Returns an address at which nothing listens.
fn down() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 1))
}

/// Returns the four stages of a CA rotation: `old`, `both-old`, `both-new` and `new`.
fn change_of_authority() -> [Authority; 4] {
    let mut all = std::iter::successors(Authority::create().ok(), |it| it.next_step().ok());
    std::array::from_fn(|_| all.next().unwrap())
}

#[tokio::test]
async fn a_host_that_has_had_keys_starts_without_them_only_on_request() {
    let authority = Authority::create().unwrap();
    for role in [Role::Peer, Role::Server] {
        let files = Files(damage::directory());
        let running = files.open(role).unwrap();
        running.save().await.unwrap();
        assert!(!files.path("state").exists());
        files.install(&authority);
        running.reload(&Linux, &[down()]).await.unwrap();
        running.save().await.unwrap();

        fs::remove_file(files.path("cluster.key")).unwrap();
        assert!(running.reload(&Linux, &[]).await.is_err() && running.now().is_some());
        let Err(KeyringError::Missing { certificates, .. }) = files.open(role) else {
            panic!("a {role} starts without its certificates");
        };
        fs::remove_file(certificates).unwrap();
        running.save().await.unwrap();
        assert!(!files.open(role).unwrap().requires_tls());
    }
}

#[tokio::test]
async fn new_keys_are_used_only_if_no_atm_is_lost() {
    let all = change_of_authority();
    let (old, both_old, both_new, new) = (0, 1, 2, 3);
    // `None` stands for an ATM that is down.
    for (in_use, file, others, is_used) in [
        (old, both_old, [Some(old), None], true),
        (both_old, both_new, [Some(both_old), Some(both_new)], true),
        (both_new, new, [Some(both_new), Some(new)], true),
        (old, old, [None, None], true),
        (old, new, [Some(old), Some(old)], false),
        (old, new, [None, None], false),
        (old, new, [Some(new), Some(old)], false),
        // Another ATM has missed a step of the CA rotation.
        (both_old, both_new, [Some(both_old), Some(old)], false),
        (both_new, new, [Some(both_old), Some(new)], false),
        // This ATM has missed all steps of the CA rotation.
        (old, new, [Some(new), None], true),
        // An ATM that is already cut off is ignored.
        (old, old, [Some(old), Some(new)], true),
    ] {
        let mut atms = Vec::new();
        for other in others {
            atms.push(match other {
                Some(other) => atm(&all[other]).await,
                None => down(),
            });
        }
        let files = Files::with(&all[in_use]);
        let keyring = files.start().await;
        let before = keyring.now().unwrap();
        files.install(&all[file]);
        let reloaded = keyring.reload(&Linux, &atms).await;
        let has_changed = !Arc::ptr_eq(&before, &keyring.now().unwrap());
        assert_eq!(
            [reloaded.is_ok(), has_changed],
            [is_used; 2],
            "from {in_use} to {file} with {others:?}: {reloaded:?}"
        );
    }
}

#[tokio::test]
async fn first_keys_must_match_those_of_the_other_atms() {
    let [ours, _, _, other] = change_of_authority();
    let files = Files(damage::directory());
    let (keyring, atms) = (files.start().await, [atm(&ours).await, down()]);
    files.install(&other);
    assert!(keyring.reload(&Linux, &atms).await.is_err() && keyring.now().is_none());
    files.install(&ours);
    keyring.reload(&Linux, &atms).await.unwrap();
}

#[tokio::test]
async fn an_atm_starts_with_another_authority_only_if_accepted_or_on_request() {
    let [old, both_old, _, new] = change_of_authority();
    let files = Files::with(&old);
    files.start().await;
    let check = async |authority: &Authority, atms: &[SocketAddr]| {
        files.install(authority);
        files.open(Role::Peer).unwrap().check_authority(atms).await
    };
    let (with_old, with_new) = (atm(&old).await, atm(&new).await);
    check(&old, &[down()]).await.unwrap();
    check(&both_old, &[down()]).await.unwrap();
    check(&new, &[with_old, with_new]).await.unwrap();
    check(&new, &[down()]).await.unwrap_err();
    let refused = check(&new, &[with_old]).await;
    let Err(KeyringError::OtherAuthority { certificates, .. }) = refused else {
        panic!("{refused:?}");
    };
    fs::remove_file(certificates).unwrap();
    check(&new, &[with_old]).await.unwrap();
}

#[tokio::test]
async fn revocations_close_connections_and_survive_a_restart() {
    let files = Files::with(&Authority::create().unwrap());
    let keyring = files.start().await;
    let [revoked, valid] = ["a", "b"].map(|serial| keyring.revocation(serial));
    keyring.revoke("a", "eve (admin)", u64::MAX);
    keyring.close_revoked();
    assert!(revoked.is_cancelled() && !valid.is_cancelled());
    keyring.save().await.unwrap();

    let restarted = files.start().await;
    assert_eq!(restarted.revoked(), keyring.revoked());
    assert!(restarted.revocation("a").is_cancelled());
    fs::write(files.path("state/peer-revoked.json"), "{").unwrap();
    let damaged = files.open(Role::Peer);
    assert!(matches!(damaged, Err(KeyringError::State { .. })));
}

#[tokio::test]
async fn a_key_file_that_hangs_delays_no_revocation() {
    let files = Files::with(&Authority::create().unwrap());
    let (keyring, key) = (files.start().await, files.path("cluster.key"));
    let revoked = keyring.revocation("a");
    fs::remove_file(&key).unwrap();
    mkfifoat(CWD, &key, Mode::RUSR | Mode::WUSR).unwrap();
    // A read of the pipe hangs for as long as this end is open.
    let _writer = fs::File::options()
        .read(true)
        .write(true)
        .open(&key)
        .unwrap();
    let revoke = async {
        keyring.revoke("a", "eve (admin)", u64::MAX);
        revoked.cancelled().await;
    };
    tokio::select! {
        biased;
        () = keyring.keep(&Linux, Vec::new, drop) => unreachable!(),
        () = revoke => fs::remove_file(&key).unwrap(),
    }
}

#[test]
fn only_expired_revocations_make_room() {
    let keyring = Keyring::default();
    keyring.revoke("expired", "", 1);
    for serial in 1..REMEMBERED_MAX {
        keyring.revoke(&serial.to_string(), "", u64::MAX);
    }
    assert!(keyring.is_revoked("expired"));
    keyring.revoke("last", "", u64::MAX);
    keyring.revoke("surplus", "", u64::MAX);
    let known = ["expired", "1", "last", "surplus"].map(|serial| keyring.is_revoked(serial));
    assert_eq!(known, [false, true, true, false]);
}
