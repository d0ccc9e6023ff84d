//! Runs the tutorials block by block, on lab machines. A block that cannot run here is reported as
//! skipped.

mod document;
mod floating;
mod joining;
mod machines;
mod pages;
mod player;
mod secrets;

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use chaos_tests::demo::mail_lacks;
use chaos_tests::lab::{Lab, RoutingDaemon, program, ready, skipped};
use document::{Block, blocks};

use crate::common::lacks_ipv6;

const MAIL: &str = include_str!("../../../../../docs/tutorial/clustered-mail-server.md");

const NAT: &str = include_str!("../../../../../docs/tutorial/nat-behind-two-networks.md");

/// The web farm tutorial and the pages that reuse its cluster, in the order in which they run.
const WEB_FARM: [&str; 10] = [
    "docs/tutorial/web-farm.md",
    "docs/how-to/firewall.md",
    "docs/how-to/maintenance.md",
    "docs/how-to/deploy.md",
    "docs/how-to/upgrade.md",
    "docs/how-to/restore-a-configuration.md",
    "docs/troubleshooting.md",
    "docs/how-to/back-up.md",
    "docs/how-to/add-a-server-or-vip.md",
    "docs/how-to/replace-an-atm.md",
];

/// Returns whether this machine can run the tutorials. Reports a skip if not.
fn can_play() -> bool {
    if !ready() {
        return false;
    }
    let lacks = mail_lacks();
    if let Some(reason) = &lacks {
        skipped(reason);
    }
    lacks.is_none()
}

/// Runs the blocks that belong to `part` or have no `part=` tag.
fn play(lab: &Lab, blocks: &[Block], part: Option<&str>) {
    let mut player = player::Player::new(lab, part);
    for block in blocks {
        player.play(block);
    }
    let summary = player.summary();
    println!("{summary}");
    for reason in summary
        .lines()
        .filter_map(|line| line.strip_prefix("skipped: "))
    {
        skipped(reason);
    }
}

fn play_mail(part: Option<&str>) {
    if can_play() {
        let lab = machines::start(part).unwrap();
        play(&lab, &blocks(MAIL).unwrap(), part);
        // An NFS client that outlives its server takes a minute to unmount.
        for client in ["atm1", "serv1", "serv2", "serv3"] {
            lab.power_off(client).unwrap();
        }
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn a_web_farm_is_built_and_looked_after() {
    let pages = WEB_FARM.map(|page| blocks(&pages::read(page)).expect(page));
    if can_play() {
        let lab = machines::start_web_farm(&pages[0]).unwrap();
        let start = Instant::now();
        for (page, blocks) in WEB_FARM.iter().zip(&pages) {
            println!("{page}, after {:.0?}", start.elapsed());
            play(&lab, blocks, None);
        }
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn postgresql_and_redis_have_a_single_writer() {
    if !can_play() {
        return;
    }
    let programs = [
        "/usr/lib/postgresql/15/bin/postgres",
        "/usr/bin/redis-server",
    ];
    if !programs.iter().all(|program| Path::new(program).exists()) {
        skipped("packages are missing; as root: apt-get install postgresql-15 redis-server");
        return;
    }
    let pages = [WEB_FARM[0], "docs/how-to/single-writer.md"];
    let pages = pages.map(|page| blocks(&pages::read(page)).expect(page));
    let lab = machines::start_web_farm(&pages[0]).unwrap();
    for blocks in &pages {
        play(&lab, blocks, None);
    }
    // The shared memory of a killed PostgreSQL would outlive the lab.
    let stop = blocks("```sh host=serv1\npg_ctlcluster 15 main stop\n```\n").unwrap();
    play(&lab, &stop, None);
}

#[test]
fn from_fresh_machines_to_a_cluster_that_survives() {
    play_mail(None);
}

#[test]
#[ignore = "slow: make test-full"]
fn an_atm_becomes_a_server_as_well() {
    play_mail(Some("combined"));
}

#[test]
#[ignore = "slow: make test-full"]
fn servers_behind_two_networks_are_reached_and_reach_the_outside() {
    if can_play() {
        let all = blocks(NAT).unwrap();
        let lab = machines::start_between_networks(&all).unwrap();
        play(&lab, &all, None);
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn a_vip_is_announced_by_bgp() {
    if !can_play() {
        return;
    }
    if let Err(missing) = RoutingDaemon::Bird.require() {
        return skipped(missing);
    }
    if lacks_ipv6() {
        return;
    }
    let all = blocks(&pages::read("docs/tutorial/bgp.md")).unwrap();
    play(&machines::start_routed(&all).unwrap(), &all, None);
}

#[test]
fn the_configuration_in_the_readme_has_no_problem() {
    let blocks = blocks(&pages::read("README.md")).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, &blocks[0].text).unwrap();
    let checked = Command::new(program("atmctl").unwrap())
        .args(["--output", "json", "config", "check"])
        .arg(file.path())
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&checked.stdout).trim(), "[]");
}

#[test]
fn every_tag_of_the_tutorials_means_something() {
    for (text, blocks_min, expectations_min) in [(MAIL, 40, 15), (NAT, 20, 8)] {
        let blocks = blocks(text).unwrap();
        assert!(blocks.len() > blocks_min, "{}", blocks.len());
        let expectations = blocks.iter().filter(|block| block.expected.is_some());
        assert!(expectations.count() > expectations_min);
    }
}
