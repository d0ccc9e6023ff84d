//! The steps that replace the cluster's CA without locking a host out (ADR-0048).
//!
//! | stage | issuing CA | trusted CAs |
//! |---|---|---|
//! | 3n | old | old |
//! | 3n + 1 | old | old, new |
//! | 3n + 2 | new | new, old |
//! | 3n + 3 | new | new |
//!
//! Invariant: hosts in adjacent stages accept each other.

use std::fmt;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{self, SystemRandom};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::authority::{Authority, each_block};
use crate::file::KeyError;

const STEPS: u64 = 3;

/// The text before the generation in the common name of a CA. A cluster's first CA has neither.
pub(crate) const GENERATION: &str = ", generation ";

/// The number of rotation steps that led to a list of trusted CAs. It follows from their
/// certificates alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stage(pub u64);

impl Stage {
    /// Returns the stage of the CA certificates in PEM text. The issuing CA comes first.
    pub(crate) fn of_authorities(text: &str) -> Self {
        let certificates = CertificateDer::pem_slice_iter(text.as_bytes()).flatten();
        let mut generations = certificates.map(|it| u64::from(generation(&it).unwrap_or(0)));
        let issuing = generations.next().unwrap_or(0);
        Self(match generations.next() {
            Some(other) if other == issuing + 1 => STEPS * issuing + 1,
            Some(other) if other + 1 == issuing => STEPS * issuing - 1,
            Some(_) | None => STEPS * issuing,
        })
    }

    /// Returns true if a rotation has begun and has not ended.
    pub fn is_rotating(self) -> bool {
        !self.0.is_multiple_of(STEPS)
    }

    /// Returns the stage that ends the current rotation, or else the next one.
    #[must_use]
    pub fn next_end(self) -> Self {
        Self((self.0 / STEPS + 1) * STEPS)
    }
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

fn generation(certificate: &[u8]) -> Option<u32> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let name = parsed.subject().iter_common_name().next()?.as_str().ok()?;
    name.split_once(GENERATION)?.1.parse().ok()
}

impl Authority {
    pub fn stage(&self) -> Stage {
        Stage::of_authorities(&self.certificates)
    }

    /// Returns the CA of the next stage. The first step of a rotation creates a new private key.
    ///
    /// # Errors
    /// Fails if this CA also trusts one that is not part of a rotation.
    pub fn next_step(&self) -> Result<Self, KeyError> {
        let certificates = each_block(&self.certificates, "CERTIFICATE");
        let keys = each_block(&self.key, "PRIVATE KEY");
        let stage = self.stage().0;
        Self::from_pem(&match (stage % STEPS, &certificates[..], &keys[..]) {
            (0, [old], [old_key]) => {
                let new = Self::create_generation(stage / STEPS + 1)?;
                format!("{old}{}{old_key}{}", new.certificates, new.key)
            }
            (1, [old, new], [_, new_key]) => format!("{new}{old}{new_key}"),
            (2, [new, _], [new_key]) => format!("{new}{new_key}"),
            _ => {
                return Err(KeyError::Kind(
                    "it also has other certificates or private keys: remove them on all ATMs",
                ));
            }
        })
    }

    /// Encrypts this CA's file, so that only a holder of its issuing key can read or forge it.
    pub fn seal(&self) -> Result<Vec<u8>, KeyError> {
        let failed = |_| KeyError::Kind("it cannot be encrypted");
        let nonce = rand::generate::<[u8; NONCE_LEN]>(&SystemRandom::new()).map_err(failed)?;
        let (nonce, mut bytes) = (nonce.expose(), self.to_pem().into_bytes());
        let (key, once) = (self.sealing_key(), Nonce::assume_unique_for_key(nonce));
        key.seal_in_place_append_tag(once, Aad::empty(), &mut bytes)
            .map_err(failed)?;
        Ok([&nonce[..], &bytes].concat())
    }

    /// Reads the output of another ATM's [`seal`](Self::seal). Returns its CA if that is this CA's
    /// next step, and `None` if the two are the same.
    ///
    /// # Errors
    /// Fails for any other input, including an earlier step.
    pub fn follow(&self, sealed: &[u8]) -> Result<Option<Self>, KeyError> {
        let other =
            || KeyError::Kind("it has another certificate authority, or is in another step");
        let next = self.stage().is_rotating().then(|| self.next_step());
        let next = next.transpose()?;
        let text = self.unseal(sealed);
        let text = text.or_else(|| next.as_ref()?.unseal(sealed));
        let text = text.ok_or_else(other)?;
        if text == self.to_pem() {
            return Ok(None);
        }
        let offered = Self::from_pem(&text)?;
        let follows = match next {
            Some(next) => text == next.to_pem(),
            None => offered.stage().0 == self.stage().0 + 1 && text.starts_with(&self.certificates),
        };
        follows.then_some(Some(offered)).ok_or_else(other)
    }

    fn unseal(&self, sealed: &[u8]) -> Option<String> {
        let (nonce, bytes) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let (nonce, mut bytes) = (Nonce::assume_unique_for_key(*nonce), bytes.to_vec());
        let key = self.sealing_key();
        let text = key.open_in_place(nonce, Aad::empty(), &mut bytes).ok()?;
        String::from_utf8(text.to_vec()).ok()
    }

    /// Derives a key for encryption from the issuing key (RFC 5869).
    fn sealing_key(&self) -> LessSafeKey {
        let secret = Salt::new(HKDF_SHA256, &[]).extract(self.issuer.key().serialized_der());
        let key = secret.expand(&[b"ATM1 rotation"], &AES_256_GCM);
        LessSafeKey::new(key.expect("HKDF can produce 32 bytes").into())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Identity, Keys, Role};

    /// Returns the CAs of stages 0 to 6.
    fn two_rotations() -> Vec<Authority> {
        let all = std::iter::successors(Authority::create().ok(), |it| it.next_step().ok());
        all.take(7).collect()
    }

    fn keys(authority: &Authority) -> Keys {
        let who = Identity::new(Role::Server, "serv1").unwrap();
        Keys::from_pem(&authority.issue(&who, Duration::from_hours(24)).unwrap()).unwrap()
    }

    #[test]
    fn adjacent_stages_accept_each_other_and_the_old_authority_ends() {
        let all = two_rotations();
        assert!(all.iter().map(Authority::stage).eq((0..7).map(Stage)));
        let all = Vec::from_iter(all.iter().map(keys));
        let accept = |one: &Keys, other: &Keys| one.is_compatible_with(other.certificates());
        assert!(all.windows(2).all(|pair| accept(&pair[0], &pair[1])));
        assert!(!accept(&all[0], &all[3]) && !accept(&all[3], &all[6]));
    }

    #[test]
    fn an_atm_follows_only_the_next_step_of_its_own_authority() {
        let (all, strangers) = (two_rotations(), two_rotations());
        for (at, own) in all.iter().enumerate() {
            for (step, offered) in all.iter().enumerate() {
                let followed = own.follow(&offered.seal().unwrap()).ok();
                let expected = match step.checked_sub(at) {
                    Some(0) => Some(None),
                    Some(1) => Some(Some(offered.stage())),
                    _ => None,
                };
                let followed = followed.map(|it| it.as_ref().map(Authority::stage));
                assert_eq!(followed, expected, "from {at} to {step}");
                assert!(own.follow(&strangers[step].seal().unwrap()).is_err());
            }
        }
        let rival = all[0].next_step().unwrap().seal().unwrap();
        assert!(all[1].follow(&rival).is_err() && all[1].follow(&[]).is_err());
        let with_stranger = Authority::create().unwrap().also_trust(&all[0]);
        assert!(with_stranger.next_step().is_err());
    }

    #[test]
    fn a_server_keeps_its_key_through_every_step_and_never_goes_back() {
        let all = two_rotations();
        let first = keys(&all[0]);
        let mut own = first.clone();
        for pair in all.windows(2) {
            let late = pair[0].extend(&own.certificate()).unwrap();
            let renewal = pair[1].extend(&own.certificate()).unwrap();
            own = own.renewed(&renewal).unwrap();
            assert_eq!(own.stage(), pair[1].stage());
            assert!(own.renewed(&late).is_none());
            // A restart combines the key file with the key state.
            let restarted = first.extended(own.certificates()).unwrap();
            assert_eq!(restarted.certificates(), own.certificates());
        }
        assert_eq!(own.own.serial, first.own.serial);
    }

    #[test]
    fn an_atm_without_the_authority_cannot_make_a_server_trust_its_own() {
        let (all, strangers) = (two_rotations(), two_rotations());
        let own = keys(&all[0]);
        let renewal = all[1].extend(&own.certificate()).unwrap();
        let leaf = &each_block(&renewal, "CERTIFICATE")[0];
        let forged = format!("{leaf}{}{}", all[0].certificates, strangers[3].certificates);
        assert!(own.renewed(&forged).is_none_or(|it| it.stage() == Stage(0)));

        let text = strangers[2].to_pem();
        let stranger = &each_block(&text, "CERTIFICATE")[1];
        let thief = Authority::from_pem(&text.replace(stranger, &all[0].certificates)).unwrap();
        assert!(
            own.renewed(&thief.extend(&own.certificate()).unwrap())
                .is_none()
        );
    }
}
