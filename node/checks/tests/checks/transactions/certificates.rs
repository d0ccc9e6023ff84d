//! Tests the expiry and the verification of certificates.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use checks::{BuiltInCheck, Options, Roots, Tls, Transport, examine};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::server::{judge, server_config, target};

fn params(year: i32, is_authority: bool) -> CertificateParams {
    let mut params = CertificateParams::new(["www.example".to_owned()]).unwrap();
    params.not_after = date_time_ymd(year, 1, 1);
    if is_authority {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    params
}

async fn examine_with(config: ServerConfig, root: Option<&rcgen::Certificate>) -> checks::Outcome {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = target(listener.local_addr().unwrap(), Transport::Tcp);
    let server = async {
        let (stream, _) = listener.accept().await.unwrap();
        TlsAcceptor::from(Arc::new(config)).accept(stream).await
    };
    let options = Options {
        tls: Tls::Implicit,
        server_name: Some("www.example".to_owned()),
        verify: root.map(|it| Roots::Own(vec![it.der().clone()])),
        ..Options::default()
    };
    let check = examine(
        BuiltInCheck::Connect,
        &target,
        &options,
        Duration::from_secs(10),
    );
    tokio::join!(check, server).0
}

#[tokio::test]
async fn the_expiry_is_known_even_if_the_certificate_fails() {
    let (key, root_key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let root = params(2400, true).self_signed(&root_key).unwrap();
    let issuer = Issuer::new(params(2400, true), root_key);
    for (year, seconds, failure) in [
        (
            2020,
            1_577_836_800,
            Some("invalid peer certificate: Expired"),
        ),
        (2400, 13_569_465_600, None),
    ] {
        let signed = params(year, false).signed_by(&key, &issuer).unwrap();
        let alone = params(year, true).self_signed(&key).unwrap();
        for (case, own, root, failure) in [
            ("not verified", &signed, None, None),
            ("verified", &signed, Some(&root), failure),
            ("its own root", &alone, Some(&alone), failure),
            (
                "another root",
                &signed,
                Some(&alone),
                Some("invalid peer certificate"),
            ),
        ] {
            let outcome = examine_with(server_config(own, &key), root).await;
            judge((year, case), &outcome.result, failure);
            let expected = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            assert_eq!(outcome.expires, Some(expected), "{case}");
        }
    }
}

#[tokio::test]
async fn a_verified_server_must_have_the_key_of_its_certificate() {
    let (key, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let own = params(2400, true).self_signed(&key).unwrap();
    let other = PrivateKeyDer::Pkcs8(other.serialize_der().into());
    let other = ring::sign::any_supported_type(&other).unwrap();
    let mismatch = SingleCertAndKey::from(CertifiedKey::new(vec![own.der().clone()], other));
    let mut config = server_config(&own, &key);
    config.cert_resolver = Arc::new(mismatch);
    let outcome = examine_with(config, Some(&own)).await;
    judge("another key", &outcome.result, Some("BadSignature"));
}

#[test]
fn roots_come_only_from_a_regular_file_with_certificates() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let own = params(2400, true)
        .self_signed(&KeyPair::generate().unwrap())
        .unwrap();
    std::fs::write(path("good"), own.pem()).unwrap();
    std::fs::write(path("text"), "no certificate").unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, path("fifo"), rustix::fs::Mode::RWXU).unwrap();
    assert_eq!(
        Roots::read(&path("good")).unwrap(),
        Roots::Own(vec![own.der().clone()])
    );
    for bad in ["text", "fifo", "missing", "."] {
        assert!(Roots::read(&path(bad)).is_err(), "{bad}");
    }
}
