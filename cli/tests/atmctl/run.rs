//! Runs the `atmctl` binary and captures its output.

use std::process::{Command, Output, Stdio};

use crate::double::Double;

#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Outcome {
    /// Parses stdout, which must be exactly one line of JSON.
    pub(crate) fn json(&self) -> serde_json::Value {
        assert_eq!(self.stdout.lines().count(), 1, "{self:?}");
        serde_json::from_str(&self.stdout).unwrap()
    }

    /// Asserts that the command succeeded.
    pub(crate) fn done(self) -> Self {
        assert_eq!(self.code, 0, "{self:?}");
        self
    }

    /// Asserts that the command exited with `code` and printed nothing to stdout.
    pub(crate) fn failed(self, code: i32) -> Self {
        assert_eq!((self.code, &*self.stdout), (code, ""), "{self:?}");
        self
    }

    /// Parses each line of stdout.
    pub(crate) fn json_lines(&self) -> Vec<serde_json::Value> {
        let parse = |line| serde_json::from_str(line).unwrap();
        self.stdout.lines().map(parse).collect()
    }

    #[track_caller]
    pub(crate) fn assert_stdout_has(&self, text: &str) {
        assert!(self.stdout.contains(text), "{text}: {self:?}");
    }

    #[track_caller]
    pub(crate) fn assert_stderr_has(&self, text: &str) {
        assert!(self.stderr.contains(text), "{text}: {self:?}");
    }

    #[track_caller]
    pub(crate) fn assert_stderr_starts(&self, text: &str) {
        assert!(self.stderr.starts_with(text), "{text}: {self:?}");
    }
}

/// Builds an `atmctl` command that does not depend on the caller's environment variables.
pub(crate) fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_atmctl"));
    command
        .args(arguments)
        .env_remove("ATMCTL_ENDPOINT")
        .env_remove("NO_COLOR")
        .stdin(Stdio::null());
    command
}

pub(crate) fn atmctl(arguments: &[&str]) -> Outcome {
    outcome(command(arguments).output().unwrap())
}

/// Runs with `--endpoint` set to the double.
pub(crate) fn atmctl_against(double: &Double, arguments: &[&str]) -> Outcome {
    let endpoint = double.address.to_string();
    atmctl(&[&["--endpoint", &endpoint], arguments].concat())
}

/// Runs with JSON output against the double, asserts success, and parses the output.
pub(crate) fn json_from(double: &Double, arguments: &[&str]) -> serde_json::Value {
    let arguments = [arguments, &["--output", "json"]].concat();
    atmctl_against(double, &arguments).done().json()
}

/// Starts a command against the double, with pipes for its output.
pub(crate) fn spawn_against(double: &Double, arguments: &[&str]) -> std::process::Child {
    let endpoint = double.address.to_string();
    command(&[&["--endpoint", &endpoint], arguments].concat())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Splits a command line whose arguments contain no spaces.
pub(crate) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

pub(crate) fn outcome(output: Output) -> Outcome {
    Outcome {
        code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}
