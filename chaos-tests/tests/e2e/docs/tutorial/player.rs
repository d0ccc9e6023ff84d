//! Runs the blocks of a tutorial on the machines of a lab.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::process::Output;
use std::time::{Duration, Instant};

use chaos_tests::cluster::SETTLE_MAX;
use chaos_tests::lab::{Lab, tool_path};

use super::document::{Block, Kind, check_output};
use super::machines::{hosts, install_command};
use crate::common::retry;

/// The pause between two attempts of a block with `retry=`.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Time limit for one block. apt may have to build its package cache first, which takes minutes on
/// a busy machine.
const BLOCK_MAX: Duration = Duration::from_secs(600);

/// The command with which the tutorials install the package.
const INSTALL: &str = "apt-get install ./atm_*.deb";

/// The delimiter of here-documents.
const END: &str = "END-OF-FILE";

/// Root's `PATH` on Debian (`ENV_SUPATH` in login.defs(5)).
const ROOT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

pub(crate) struct Player<'a> {
    lab: &'a Lab,
    part: Option<&'a str>,
    /// The host on which `host=active` was last run.
    killed: Option<String>,
    /// The last join token of each role that a command has printed.
    tokens: BTreeMap<String, String>,
    ran: usize,
    on: usize,
    summary: String,
}

impl<'a> Player<'a> {
    pub(crate) fn new(lab: &'a Lab, part: Option<&'a str>) -> Self {
        Self {
            lab,
            part,
            killed: None,
            tokens: BTreeMap::new(),
            ran: 0,
            on: 0,
            summary: String::new(),
        }
    }

    /// Returns the number of blocks that ran, and a line for each skipped block.
    pub(crate) fn summary(&self) -> String {
        format!(
            "{} blocks run, {} times in all\n{}",
            self.ran, self.on, self.summary
        )
    }

    /// Runs a block on its hosts, and checks its output.
    pub(crate) fn play(&mut self, block: &Block) {
        let part = block.tags.get("part").map(String::as_str);
        if block.kind == Kind::Show || (part.is_some() && part != self.part) {
            return;
        }
        if let Some(reason) = self.skip_reason(block) {
            let _ = writeln!(self.summary, "skipped: line {}: {reason}", block.line);
            return;
        }
        self.ran += 1;
        let mut hosts = self.hosts_of(block);
        if block.has("apt") {
            // Use only one host: `apt-get --simulate` is slow, and all machines have the same
            // packages.
            hosts.truncate(1);
        }
        for host in hosts {
            self.on += 1;
            match &block.kind {
                Kind::File(path) => self.put(block, &host, path),
                Kind::Run if block.has("scp") => self.copy(block, &host),
                Kind::Run => self.run(block, &host),
                Kind::Show => {}
            }
        }
    }

    /// Returns the reason why a block cannot run on this machine, if there is one.
    fn skip_reason(&self, block: &Block) -> Option<String> {
        if block.has("nfs") && !has_nfs() {
            return Some("NFS; the mailboxes are a directory of this machine".to_owned());
        }
        if block.has("apt") && !apt_has_lists() {
            return Some("apt has no lists of packages; apt-get update gets them".to_owned());
        }
        None
    }

    fn hosts_of(&mut self, block: &Block) -> Vec<String> {
        let mut found = Vec::new();
        for host in &block.hosts {
            match host.as_str() {
                "all" => found.extend(hosts(self.lab)),
                "active" => {
                    let active = self.active();
                    self.killed = Some(active.clone());
                    found.push(active);
                }
                "killed" => found.extend(self.killed.clone()),
                "others" => {
                    let is_other = |host: &String| Some(host) != self.killed.as_ref();
                    let atms = hosts(self.lab)
                        .into_iter()
                        .filter(|host| host.starts_with("atm"));
                    found.extend(atms.filter(is_other));
                }
                name => found.push(name.to_owned()),
            }
        }
        assert!(!found.is_empty(), "line {}: no host", block.line);
        found
    }

    /// Returns the host of the active ATM.
    fn active(&self) -> String {
        retry("an active ATM", || {
            let output = self.shell("atm1", "atmctl --output json status");
            let status: serde_json::Value =
                serde_json::from_slice(&output.stdout).unwrap_or_default();
            let name = status["active"].as_str().filter(|name| !name.is_empty());
            let name = name.ok_or_else(|| format!("{output:?}"))?;
            Ok(name.split('.').next().unwrap().to_owned())
        })
    }

    fn put(&self, block: &Block, host: &str, path: &str) {
        if let Some(same) = block.tags.get("same") {
            let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
            let text = std::fs::read_to_string(root.join(same)).unwrap();
            assert_eq!(block.text, text, "line {}: not as {same}", block.line);
        }
        let script = format!(
            "mkdir -p \"$(dirname {path})\"\ncat > {path} <<'{END}'\n{}{END}\n",
            block.text
        );
        let output = self.shell(host, &script);
        assert!(output.status.success(), "line {}: {output:?}", block.line);
    }

    /// Emulates `scp HOST:PATH... DIRECTORY/` without ssh.
    fn copy(&self, block: &Block, to: &str) {
        for line in block.text.lines() {
            let mut words = line.split_ascii_whitespace();
            assert_eq!(words.next(), Some("scp"), "line {}: {line}", block.line);
            let words: Vec<&str> = words.collect();
            let (dir, files) = words.split_last().unwrap();
            for file in files {
                let (from, path) = file.split_once(':').unwrap();
                let output = self.shell(from, &format!("cat {path}"));
                assert!(output.status.success(), "{file}: {output:?}");
                let text = String::from_utf8(output.stdout).unwrap();
                let name = path.rsplit('/').next().unwrap();
                let script = format!("cat > {dir}{name} <<'{END}'\n{text}{END}\n");
                let output = self.shell(to, &script);
                assert!(output.status.success(), "{file}: {output:?}");
            }
        }
    }

    fn run(&mut self, block: &Block, host: &str) {
        let mut text = block.text.clone();
        for (role, token) in &self.tokens {
            text = text.replace(&format!("ATM1-{role}-..."), token);
        }
        if block.has("apt") {
            // Only check that apt could install the packages.
            text = text.replace("apt-get install", "apt-get install --simulate --quiet");
        }
        if block.has("package") {
            assert!(text.contains(INSTALL), "line {}: no {INSTALL}", block.line);
            text = text.replace(INSTALL, &install_command(self.lab));
        }
        let exit: i32 = block
            .tags
            .get("exit")
            .map_or(0, |exit| exit.parse().unwrap());
        // Allow extra time: on a busy machine, a single failed attempt can exceed the `retry=`
        // limit.
        let patience = block.tags.get("retry").map_or(Duration::ZERO, |seconds| {
            Duration::from_secs(seconds.parse().unwrap()) + SETTLE_MAX
        });
        let by = Instant::now() + patience;
        loop {
            let output = self.shell(host, &text);
            let wrong = if output.status.code() == Some(exit) {
                find_mismatch(block, &output)
            } else {
                Some(format!("{} instead of {exit}", output.status))
            };
            let Some(wrong) = wrong else {
                let stdout = String::from_utf8_lossy(&output.stdout);
                if block.expected.is_some() {
                    // The page's sample output is taken from this printout.
                    println!("--- line {} on {host}\n{stdout}---", block.line);
                }
                self.remember_tokens(&stdout);
                return;
            };
            assert!(
                Instant::now() < by,
                "line {} on {host}: {wrong}\n{text}\nsaid:\n{}{}",
                block.line,
                String::from_utf8_lossy(&output.stdout),
                String::from_utf8_lossy(&output.stderr)
            );
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    fn remember_tokens(&mut self, output: &str) {
        for word in output.split_whitespace() {
            if let Ok(token) = word.parse::<trust::Token>() {
                self.tokens.insert(token.role().to_owned(), word.to_owned());
            }
        }
    }

    /// Runs commands as root on a host, and stops at the first one that fails.
    fn shell(&self, host: &str, text: &str) -> Output {
        let host = self.lab.host(host).unwrap();
        let script = format!("export PATH={ROOT_PATH}\ncd /root\n{text}");
        host.exec_within(BLOCK_MAX, ["sh", "-e", "-c", &script])
            .unwrap()
    }
}

/// Returns whether the kernel has an NFS server and client, and their tools are installed.
pub(crate) fn has_nfs() -> bool {
    let known = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
    let known: Vec<&str> = known.split_ascii_whitespace().collect();
    let programs = ["rpc.nfsd", "rpc.mountd", "exportfs", "mount.nfs4"];
    ["nfs4", "nfsd"].iter().all(|name| known.contains(name))
        && programs.iter().all(|program| tool_path(program).is_some())
}

/// Returns whether apt has downloaded its package lists.
fn apt_has_lists() -> bool {
    let lists = std::fs::read_dir("/var/lib/apt/lists")
        .into_iter()
        .flatten();
    let names = lists.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    names.into_iter().any(|name| name.contains("_Packages"))
}

/// Returns how the output of a block differs from the expected output, if it does.
fn find_mismatch(block: &Block, output: &Output) -> Option<String> {
    let (words, expected) = block.expected.as_ref()?;
    let any_order = words.iter().any(|word| word == "any-order");
    check_output(
        &String::from_utf8_lossy(&output.stdout),
        expected,
        any_order,
    )
    .err()
}
