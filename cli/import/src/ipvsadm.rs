//! Parses the output of `ipvsadm -S` into the equivalent keepalived statements.

use std::collections::BTreeMap;
use std::path::Path;

use crate::statement::Statement;
use crate::{Error, endpoint};

pub(crate) fn parse(file: &Path, text: &str) -> Result<Statement, Error> {
    let mut root = Statement::new(&format!("{}:1", file.display()), Vec::new());
    let mut services = BTreeMap::new();
    for (index, line) in text.lines().enumerate() {
        let place = format!("{}:{}", file.display(), index + 1);
        let words: Vec<&str> = line
            .split('#')
            .take(1)
            .flat_map(str::split_whitespace)
            .collect();
        let ipv6 = words.contains(&"-6");
        let words: Vec<&str> = words.into_iter().filter(|word| *word != "-6").collect();
        match words.as_slice() {
            [] => {}
            [
                "-A",
                kind @ ("-t" | "-u" | "-f" | "--sctp-service"),
                address,
                options @ ..,
            ] => {
                if services
                    .insert((*kind, *address, ipv6), root.block.len())
                    .is_some()
                {
                    return Err(Error::at(&place, "this service is added twice"));
                }
                let meaning = match *kind {
                    "-f" => format!("virtual_server fwmark {address}"),
                    _ => format!("virtual_server {}", split_address(&place, address)?),
                };
                let mut service = restate(&place, &words[..3], &meaning);
                service.block = read_options(&place, &[&[*kind][..], options].concat());
                service
                    .block
                    .extend(ipv6.then(|| restate(&place, &["-6"], "ip_family inet6")));
                root.block.push(service);
            }
            ["-a", kind, service, "-r", address, options @ ..] => {
                let Some(service) = services.get(&(*kind, *service, ipv6)) else {
                    return Err(Error::at(
                        &place,
                        "no -A line before this one adds its service",
                    ));
                };
                let meaning = format!("real_server {}", split_address(&place, address)?);
                let mut server = restate(&place, &words[..5], &meaning);
                server.block = read_options(&place, options);
                if server.list("lvs_method").is_empty() {
                    server.block.extend(read_options(&place, &["-g"]));
                }
                root.block[*service].block.push(server);
            }
            _ => {
                return Err(Error::at(
                    &place,
                    "this is not a line that `ipvsadm -S` prints",
                ));
            }
        }
    }
    Ok(root)
}

fn read_options(place: &str, words: &[&str]) -> Vec<Statement> {
    let mut statements = Vec::new();
    for option in words.chunk_by(|_, next| !next.starts_with('-')) {
        let value = option[1..].join(" ");
        let keyword = match option[0] {
            "-t" | "-f" => "protocol TCP",
            "-u" => "protocol UDP",
            "--sctp-service" => "protocol SCTP",
            "-s" => "lvs_sched",
            "-p" => "persistence_timeout",
            "-M" => "persistence_granularity",
            "-o" | "--ops" => "ops",
            "-g" => "lvs_method DR",
            "-i" => "lvs_method TUN",
            "-m" => "lvs_method NAT",
            "-w" => "weight",
            "--tun-type" if value == "ipip" => continue,
            "-b" => {
                statements.extend(
                    value
                        .split(',')
                        .map(|flag| restate(place, &["-b", flag], flag)),
                );
                continue;
            }
            other => other,
        };
        statements.push(restate(place, option, &format!("{keyword} {value}")));
    }
    statements
}

fn restate(place: &str, original: &[&str], meaning: &str) -> Statement {
    Statement::restate(place, &original.join(" "), meaning)
}

fn split_address(place: &str, word: &str) -> Result<String, Error> {
    let (address, port) = endpoint::parse(word).map_err(|why| Error::at(place, why))?;
    Ok(format!("{address} {port}"))
}
