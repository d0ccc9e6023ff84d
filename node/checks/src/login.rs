//! Credentials for health checks that log in.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// The maximum length of a user name or password, in bytes.
const BYTES_MAX: usize = 255;

/// A user name and password.
#[derive(Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Login {
    name: String,
    password: String,
}

/// An error from reading a credentials file.
#[derive(Debug, thiserror::Error)]
pub enum BadLogin {
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    /// The file is accessible to its group or to other users.
    #[error("other users can read or change it: chmod 600")]
    NotPrivate,
    /// The file belongs to another user. Holds the owner's UID and this process's UID.
    #[error("it belongs to user {0}, who could change it: chown it to user {1}")]
    WrongOwner(u32, u32),
    /// The file is not a single `NAME:PASSWORD` line.
    #[error(
        "it is not one line of the form NAME:PASSWORD, each of 1 to {BYTES_MAX} bytes without control characters"
    )]
    Malformed,
}

impl Login {
    /// Reads a file that contains one line, `NAME:PASSWORD`.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or malformed, or is not private to this process's user.
    pub fn read(path: &Path) -> Result<Self, BadLogin> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        let me = rustix::process::geteuid().as_raw();
        if metadata.uid() != me {
            return Err(BadLogin::WrongOwner(metadata.uid(), me));
        }
        if metadata.mode() & 0o077 != 0 {
            return Err(BadLogin::NotPrivate);
        }
        let mut text = String::new();
        let read_limit = 2 * BYTES_MAX as u64 + 4;
        file.take(read_limit).read_to_string(&mut text)?;
        Self::parse(&text).ok_or(BadLogin::Malformed)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let line = text.strip_suffix('\n').unwrap_or(text);
        let (name, password) = line.strip_suffix('\r').unwrap_or(line).split_once(':')?;
        let fits = |part: &str| {
            (1..=BYTES_MAX).contains(&part.len()) && !part.contains(|c: char| c.is_control())
        };
        (fits(name) && fits(password)).then(|| Self {
            name: name.to_owned(),
            password: password.to_owned(),
        })
    }

    /// Returns the name and password as IMAP quoted strings (RFC 9051 section 4.3).
    pub(crate) fn quoted(&self) -> [String; 2] {
        let quoted = |word: &str| {
            let escaped = word.replace('\\', "\\\\").replace('"', "\\\"");
            format!("\"{escaped}\"")
        };
        [quoted(&self.name), quoted(&self.password)]
    }

    /// Returns the name and password, unescaped.
    pub(crate) fn name_and_password(&self) -> [&str; 2] {
        [&self.name, &self.password]
    }

    /// Encodes the credentials for HTTP Basic authentication (RFC 7617).
    pub(crate) fn basic(&self) -> String {
        STANDARD.encode(format!("{}:{}", self.name, self.password))
    }

    /// Encodes the credentials for SASL PLAIN (RFC 4616).
    pub(crate) fn plain(&self) -> String {
        STANDARD.encode(format!("\0{}\0{}", self.name, self.password))
    }
}

/// Omits the password to keep it out of logs.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Login").field(&self.name).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_login_is_one_line_that_nobody_else_can_read() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("login");
        let read = |text: &str, mode: u32| {
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            Login::read(&path).map(|login| login.name_and_password().join(" "))
        };
        assert_eq!(read("check:a:b\n", 0o600).unwrap(), "check a:b");
        assert_eq!(read("cn=check,dc=my:x", 0o400).unwrap(), "cn=check,dc=my x");
        assert!(matches!(read("check:x", 0o640), Err(BadLogin::NotPrivate)));
        for text in ["", "check", "check:", ":x", "a:b\nc:d\n", "a:b\r\nQUIT"] {
            assert!(
                matches!(read(text, 0o600), Err(BadLogin::Malformed)),
                "{text:?}"
            );
        }
        let long = format!("a:{}", "x".repeat(256));
        assert!(matches!(read(&long, 0o600), Err(BadLogin::Malformed)));
        let missing = Login::read(&directory.path().join("none"));
        assert!(matches!(missing, Err(BadLogin::Unreadable(_))));
    }

    #[test]
    fn each_protocol_has_its_form() {
        let login = Login::parse("a\"b:c\\d").unwrap();
        assert_eq!(login.quoted(), [r#""a\"b""#, r#""c\\d""#]);
        let login = Login::parse("Aladdin:open sesame").unwrap();
        // The example of RFC 7617 section 2.
        assert_eq!(login.basic(), "QWxhZGRpbjpvcGVuIHNlc2FtZQ==");
        assert_eq!(login.plain(), "AEFsYWRkaW4Ab3BlbiBzZXNhbWU=");
        assert_eq!(format!("{login:?}"), r#"Login("Aladdin")"#);
    }
}
