//! Parses commands of ipvsadm(8), as `ipvsadm -S` prints them and `ipvsadm -R` reads them, into the
//! equivalent keepalived statements.

use std::collections::BTreeMap;
use std::path::Path;

use crate::statement::Statement;
use crate::{Error, commands, endpoint, input, reasons};

/// The long options, each with the short one that means the same.
const LONG_OPTIONS: [(&str, &str); 25] = [
    ("--add-service", "-A"),
    ("--edit-service", "-E"),
    ("--delete-service", "-D"),
    ("--clear", "-C"),
    ("--add-server", "-a"),
    ("--edit-server", "-e"),
    ("--delete-server", "-d"),
    ("--zero", "-Z"),
    ("--tcp-service", "-t"),
    ("--udp-service", "-u"),
    ("--fwmark-service", "-f"),
    ("--scheduler", "-s"),
    ("--persistent", "-p"),
    ("--netmask", "-M"),
    ("--real-server", "-r"),
    ("--gatewaying", "-g"),
    ("--ipip", "-i"),
    ("--masquerading", "-m"),
    ("--weight", "-w"),
    ("--u-threshold", "-x"),
    ("--l-threshold", "-y"),
    ("--ipv6", "-6"),
    ("--ops", "-o"),
    ("--sched-flags", "-b"),
    ("--list", "-L"),
];
/// The short options without a value. Another option may follow them in the same word.
const FLAGS: &str = "AEDCaedZLlSngim6o";
const NO_COMMAND: &str = "this is not a line that `ipvsadm -S` prints; import the output of \
                          `ipvsadm -Sn`";

/// An option and its values.
type Given = (String, Vec<String>);

/// Entries in the order in which they were added.
struct Table<T> {
    entries: BTreeMap<String, (usize, T)>,
    added: usize,
}

struct Service {
    head: Statement,
    servers: Table<Statement>,
}

/// One line of the input.
struct Command {
    place: String,
    options: Vec<Given>,
}

pub(crate) fn parse(file: &Path, text: &str) -> Result<Statement, Error> {
    let mut root = Statement::new(&format!("{}:1", file.display()), Vec::new());
    let (mut services, mut globals) = (Table::new(), Vec::new());
    for (index, line) in text.lines().enumerate() {
        let place = format!("{}:{}", file.display(), index + 1);
        let code = line.split('#').next().unwrap_or_default();
        input::check_characters(&place, line, code)?;
        let mut words = code.split_whitespace().peekable();
        words.next_if_eq(&"sudo");
        words.next_if(|word| commands::file_name(word) == "ipvsadm");
        let options = split_options(words).ok_or_else(|| Error::at(&place, NO_COMMAND))?;
        let mut command = Command { place, options };
        if command.options.is_empty() {
            continue;
        }
        if let Some(set) = command.remove(&["--set"]) {
            let pairs = ["tcp", "tcpfin", "udp"].iter().zip(&set.1);
            let pairs =
                String::from_iter(pairs.map(|(kind, seconds)| format!(" {kind} {seconds}")));
            globals = vec![command.restate(&[&set], &format!("lvs_timeouts{pairs}"))];
        } else {
            command.apply(&mut services)?;
        }
    }
    for Service { mut head, servers } in services.into_ordered() {
        head.block.extend(servers.into_ordered());
        root.block.push(head);
    }
    let mut block = Statement::new(&root.place, vec!["global_defs".to_owned()]);
    block.block = globals;
    root.block.push(block);
    Ok(root)
}

/// Groups words into options as getopt does. Returns `None` if the first word is no option.
fn split_options<'a>(words: impl Iterator<Item = &'a str>) -> Option<Vec<Given>> {
    let mut options: Vec<Given> = Vec::new();
    for word in words {
        if word.starts_with("--") {
            let mut parts = word.splitn(2, '=');
            let name = parts.next()?;
            let short = LONG_OPTIONS.iter().find(|(long, _)| *long == name);
            let name = short.map_or(name, |(_, short)| short).to_owned();
            options.push((name, parts.map(str::to_owned).collect()));
        } else if let Some(letters) = word.strip_prefix('-') {
            let mut rest = letters.trim_start_matches(|it| FLAGS.contains(it)).chars();
            let flags = &letters[..letters.len() - rest.as_str().len()];
            let names = flags.chars().chain(rest.next());
            options.extend(names.map(|letter| (format!("-{letter}"), Vec::new())));
            if !rest.as_str().is_empty() {
                options.last_mut()?.1.push(rest.collect());
            }
        } else {
            options.last_mut()?.1.push(word.to_owned());
        }
    }
    Some(options)
}

impl Command {
    /// Changes the table as ipvsadm would.
    fn apply(mut self, services: &mut Table<Service>) -> Result<(), Error> {
        // These change no service. The ATMs always share their connections.
        let idle = ["-Z", "-L", "-l", "-S", "--start-daemon", "--stop-daemon"];
        if self.remove(&idle).is_some() {
            return Ok(());
        }
        if self.remove(&["-C"]).is_some() {
            *services = Table::new();
            return Ok(());
        }
        let verb = self.remove(&["-A", "-E", "-D", "-a", "-e", "-d"]);
        let address = self.remove(&["-t", "-u", "-f", "--sctp-service"]);
        let (Some(verb), Some(address)) = (verb, address) else {
            return Err(self.fail(NO_COMMAND));
        };
        let family = self
            .remove(&["-6"])
            .map(|it| self.restate(&[&it], "ip_family inet6"));
        let (head, protocol) = match address.0.as_str() {
            "-f" => (format!("fwmark {}", address.1.join(" ")), None),
            "-t" => (self.read_endpoint(&address)?, Some("protocol TCP")),
            "-u" => (self.read_endpoint(&address)?, Some("protocol UDP")),
            _ => (self.read_endpoint(&address)?, Some("protocol SCTP")),
        };
        let key = format!(
            "{} {head} {}",
            address.0,
            protocol.is_none() && family.is_some()
        );
        let mut head = self.restate(&[&verb, &address], &format!("virtual_server {head}"));
        head.block
            .extend(protocol.map(|it| self.restate(&[&address], it)));
        head.block.extend(family);
        match (verb.0.as_str(), services.entries.get_mut(&key)) {
            ("-A", Some(_)) => return Err(self.fail("this service is added twice")),
            ("-A", None) => {
                head.block.extend(self.read_options());
                let servers = Table::new();
                services.add(key, Service { head, servers });
            }
            (_, None) => return Err(self.fail("no -A line before this one adds its service")),
            ("-E", Some((_, service))) => {
                head.block.extend(self.read_options());
                service.head = head;
            }
            ("-D", Some(_)) => _ = services.entries.remove(&key),
            (_, Some((_, service))) => self.apply_to_server([&verb, &address], service)?,
        }
        Ok(())
    }

    fn apply_to_server(mut self, head: [&Given; 2], service: &mut Service) -> Result<(), Error> {
        let real = self.remove(&["-r"]).ok_or_else(|| self.fail(NO_COMMAND))?;
        let endpoint = self.read_endpoint(&real)?;
        let meaning = format!("real_server {endpoint}");
        let mut server = self.restate(&[head[0], head[1], &real], &meaning);
        server.block = self.read_options();
        if !server.block.iter().any(|it| it.word(0) == "lvs_method") {
            server.block.push(self.restate(&[], "lvs_method DR"));
        }
        // A server without a port has that of its service.
        let key = match endpoint.strip_suffix(" 0") {
            Some(host) if service.head.word(1) != "fwmark" => {
                format!("{host} {}", service.head.word(2))
            }
            Some(_) | None => endpoint,
        };
        match (head[0].0.as_str(), service.servers.entries.get_mut(&key)) {
            ("-a", Some(_)) => return Err(self.fail("this server is added twice")),
            ("-a", None) => service.servers.add(key, server),
            (_, None) => return Err(self.fail("no -a line before this one adds its server")),
            ("-e", Some((_, old))) => *old = server,
            (_, Some(_)) => _ = service.servers.entries.remove(&key),
        }
        Ok(())
    }

    fn read_options(&self) -> Vec<Statement> {
        let is_persistent = self.options.iter().any(|(name, _)| name == "-p");
        let mut statements = Vec::new();
        for option in &self.options {
            let value = option.1.join(" ");
            let keyword = match option.0.as_str() {
                "-s" => "lvs_sched",
                "-p" => "persistence_timeout",
                "-M" if is_persistent => "persistence_granularity",
                "-o" => "ops",
                "-g" => "lvs_method DR",
                "-i" => "lvs_method TUN",
                "-m" => "lvs_method NAT",
                "-w" => "weight",
                "-x" => "uthreshold",
                "-y" => "lthreshold",
                "--pe" => "persistence_engine",
                "--tun-type" if value != "ipip" => {
                    let lost = self.restate(&[option], "--tun-type");
                    lost.todo(reasons::TUNNEL);
                    statements.push(lost);
                    continue;
                }
                "-M" | "--tun-type" | "--tun-port" | "--tun-nocsum" | "--tun-csum"
                | "--tun-remcsum" => continue,
                "-b" => {
                    let flags = value.split(',').map(|it| self.restate(&[option], it));
                    statements.extend(flags);
                    continue;
                }
                other => other,
            };
            statements.push(self.restate(&[option], &format!("{keyword} {value}")));
        }
        statements
    }

    fn read_endpoint(&self, (_, values): &Given) -> Result<String, Error> {
        let (host, port) = endpoint::parse(&values.join(" ")).map_err(|why| self.fail(&why))?;
        Ok(format!("{host} {port}"))
    }

    /// Takes the first option that has one of the `names`.
    fn remove(&mut self, names: &[&str]) -> Option<Given> {
        let mut options = self.options.iter();
        let at = options.position(|(name, _)| names.contains(&name.as_str()))?;
        Some(self.options.remove(at))
    }

    fn restate(&self, original: &[&Given], meaning: &str) -> Statement {
        let words = original
            .iter()
            .flat_map(|(name, values)| [name].into_iter().chain(values));
        let words = Vec::from_iter(words.map(String::as_str));
        Statement::restate(&self.place, &words.join(" "), meaning)
    }

    fn fail(&self, why: &str) -> Error {
        Error::at(&self.place, why)
    }
}

impl<T> Table<T> {
    fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            added: 0,
        }
    }

    fn add(&mut self, key: String, entry: T) {
        self.entries.insert(key, (self.added, entry));
        self.added += 1;
    }

    fn into_ordered(self) -> impl Iterator<Item = T> {
        BTreeMap::from_iter(self.entries.into_values()).into_values()
    }
}
