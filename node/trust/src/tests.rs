//! Tests of certificate issuing and mutual TLS.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime};

use crate::{Authority, Identity, Issued, Keys, Role, parse_serial};
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

const DAY: Duration = Duration::from_hours(24);

fn keys(authority: &Authority, role: Role, valid: Duration) -> Keys {
    let who = Identity::new(role, "somebody").unwrap();
    Keys::from_pem(&authority.issue(&who, valid).unwrap()).unwrap()
}

/// Connects `from` to `to`, exchanges data, and returns the identity that `to` sees.
async fn call(from: &Keys, to: &Keys) -> io::Result<Identity> {
    let (near, far) = duplex(64 * 1024);
    let calls = async {
        let (_, mut stream) = from.connect(near).await?;
        stream.write_all(b"?").await?;
        stream.read_u8().await
    };
    let answers = async {
        let (issued, mut stream) = to.accept(far).await?;
        let who = issued.unwrap().identity.unwrap();
        assert_eq!(stream.read_u8().await?, b'?');
        stream.write_all(b"!").await?;
        stream.shutdown().await?;
        Ok::<_, io::Error>(who)
    };
    let (called, answered) = tokio::join!(calls, answers);
    let who = answered?;
    assert_eq!(called?, b'!');
    Ok(who)
}

#[tokio::test]
async fn an_atm_knows_its_callers_and_they_know_an_atm() {
    let authority = Authority::create().unwrap();
    let atm = keys(&authority, Role::Peer, DAY);
    for role in Role::ALL {
        let caller = keys(&authority, role, DAY);
        assert_eq!(call(&caller, &atm).await.unwrap().role, role);
        // Only an ATM may act as the TLS server.
        assert_eq!(call(&atm, &caller).await.is_ok(), role == Role::Peer);
    }
    let other = Authority::create().unwrap();
    let foreign_keys = keys(&other, Role::Admin, DAY);
    assert!(call(&foreign_keys, &atm).await.is_err());
    let false_atm = keys(&other, Role::Peer, DAY);
    assert!(
        call(&keys(&authority, Role::Admin, DAY), &false_atm)
            .await
            .is_err()
    );

    // During CA rotation, hosts trust the new CA before it is used.
    let both = authority.also_trust(&other);
    assert!(
        call(&foreign_keys, &keys(&both, Role::Peer, DAY))
            .await
            .is_err()
    );
    let old = keys(&other.also_trust(&both), Role::Admin, DAY);
    assert!(call(&old, &keys(&both, Role::Peer, DAY)).await.is_ok());
}

#[tokio::test]
async fn atms_speak_with_one_another_after_their_certificates_have_expired() {
    let authority = Authority::create().unwrap();
    let atm = keys(&authority, Role::Peer, DAY);
    let late = keys(&authority, Role::Peer, Duration::ZERO);
    // Validity periods have a resolution of one second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(call(&late, &atm).await.is_ok());
    assert!(call(&atm, &late).await.is_ok());
}

#[test]
fn a_certificate_warns_a_month_before_it_expires() {
    let issued = keys(&Authority::create().unwrap(), Role::Server, 365 * DAY).own;
    let now = SystemTime::now();
    for (at, is_valid, warning) in [
        (now - 2 * DAY, false, Some("is")),
        (now + 334 * DAY, true, None),
        (now + 336 * DAY, true, Some("expires")),
        (now + 366 * DAY, false, Some("expired")),
    ] {
        assert_eq!(issued.invalid_at(at).is_none(), is_valid);
        let output = issued.warning_at(at);
        assert_eq!(
            output.as_ref().and_then(|output| output.split(' ').next()),
            warning
        );
    }
}

#[test]
fn a_serial_number_is_the_same_in_every_spelling() {
    for text in ["af1", "0AF1", "00:0a:f1"] {
        assert_eq!(parse_serial(text).as_deref(), Some("af1"));
    }
    for text in ["", "00", "alice.key", &"f".repeat(41)] {
        assert_eq!(parse_serial(text), None);
    }
}

#[test]
fn files_are_for_their_owner_and_say_what_they_are() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let authority = Authority::create().unwrap();
    authority.write(&path("cluster.key")).unwrap();
    assert!(authority.write(&path("cluster.key")).is_err(), "it exists");
    let mode = path("cluster.key").metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let read = Authority::read(&path("cluster.key")).unwrap();
    let alice = Identity::new(Role::Viewer, "alice").unwrap();
    read.issue_to(&path("alice.key"), &alice, DAY).unwrap();
    let found = Issued::all_in(&path("alice.key")).unwrap();
    let found: Vec<_> = found.into_iter().map(|issued| issued.identity).collect();
    assert_eq!(found, [Some(alice), None]);
    // An ATM issues its own certificate, while a user presents the one in the file.
    let atm = Keys::read(&path("cluster.key"), Role::Peer, "atm1").unwrap();
    let now = SystemTime::now();
    let due = [now - 2 * DAY, now, now + 46 * DAY].map(|at| atm.is_renewal_due(at));
    assert_eq!(due, [true, false, true]);
    assert_eq!(atm.own.identity.unwrap().to_string(), "atm1 (peer)");
    let person = Keys::read(&path("alice.key"), Role::Peer, "atm1").unwrap();
    assert_eq!(person.own.identity.unwrap().role, Role::Viewer);

    let open = |name| fs::set_permissions(path(name), PermissionsExt::from_mode(0o644));
    open("cluster.key").unwrap();
    let refused = Keys::read(&path("cluster.key"), Role::Peer, "atm1").unwrap_err();
    assert!(refused.to_string().contains("chmod 600"), "{refused}");
    for (text, lacks) in [("", "no"), ("-----BEGIN CERTIFICATE-----\n", "PEM")] {
        let refused = Keys::from_pem(text).unwrap_err().to_string();
        assert!(refused.contains(lacks), "{refused}");
    }
}

#[tokio::test]
async fn a_host_with_two_roles_finds_each_key_in_one_file() {
    let dir = tempfile::tempdir().unwrap();
    let (path, authority) = (dir.path().join("cluster.key"), Authority::create().unwrap());
    let owners = [(Role::Peer, "atm3"), (Role::Server, "serv1")];
    let owners = owners.map(|(role, name)| Identity::new(role, name).unwrap());
    let both = owners.iter().map(|who| authority.issue(who, DAY).unwrap());
    crate::file::write(&path, &both.collect::<String>()).unwrap();
    let atm = keys(&authority, Role::Peer, DAY);
    for who in owners {
        let own = Keys::read(&path, who.role, who.name()).unwrap();
        assert_eq!(call(&own, &atm).await.unwrap(), who);
    }
    assert!(authority.renew(&path, DAY).is_err(), "it would lose a key");
}

#[tokio::test]
async fn mistakes_of_another_pki_are_refused() {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    use rcgen::{CertificateParams, CertifiedIssuer, KeyPair, SanType};

    let key = || KeyPair::generate().unwrap();
    let authority = |name: &str, until| {
        let mut params = CertificateParams::default();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(until, 1, 1);
        params
    };
    let root = CertifiedIssuer::self_signed(authority("root", 4000), key()).unwrap();
    let issue = |uri: &str, usages, until| {
        let between = CertifiedIssuer::signed_by(authority(uri, until), key(), &root).unwrap();
        let (mut params, key) = (CertificateParams::default(), key());
        let uris = ["spiffe://my.org/x", uri].map(|uri| SanType::URI(uri.try_into().unwrap()));
        (params.subject_alt_names, params.extended_key_usages) = (uris.into(), usages);
        let own = params.signed_by(&key, &between).unwrap().pem();
        Keys::from_pem(&[own, key.serialize_pem(), between.pem(), root.pem()].concat())
    };
    for usage in [ClientAuth, ServerAuth] {
        assert!(issue("atm://peer/atm1", vec![usage], 4000).is_err());
    }
    let atm = issue("atm://peer/atm1", vec![ClientAuth, ServerAuth], 4000).unwrap();
    for (until, is_accepted) in [(4000, true), (2020, false)] {
        let person = issue("atm://admin/ada", vec![ClientAuth], until).unwrap();
        assert_eq!(call(&person, &atm).await.is_ok(), is_accepted);
    }
}

#[test]
fn a_certificate_is_extended_only_by_its_authority_and_for_its_key() {
    let [own, other] = [(); 2].map(|()| Authority::create().unwrap());
    let who = Identity::new(Role::Server, "serv1").unwrap();
    let issue = || Keys::from_pem(&own.issue(&who, Duration::from_hours(2)).unwrap()).unwrap();
    let (keys, twin) = (issue(), issue());
    let minutes = |count| keys.own.not_after - Duration::from_mins(count);
    assert!(!keys.own.is_past_half(minutes(61)) && keys.own.is_past_half(minutes(59)));
    assert!(other.extend(&keys.certificate()).is_err());
    // Certificate times have a resolution of one second.
    std::thread::sleep(Duration::from_millis(1100));
    let renewed = own.extend(&keys.certificate()).unwrap();
    let extended = keys.extended(&renewed).unwrap();
    assert_eq!(extended.own.serial, keys.own.serial);
    assert_eq!(extended.own.lifetime(), Duration::from_hours(2));
    assert!(extended.extended(keys.certificates()).is_none());
    assert!(twin.extended(&renewed).is_none());
}
