//! The promises P1 to P13 of docs/ARCHITECTURE.md, on real daemons.

mod mixed_faults;
mod p01_no_split_brain;
mod p01_pairs_and_floating;
mod p01_planted_bug;
mod p01_two_groups;
mod p02_busy_cluster;
mod p02_connections_survive;
mod p02_homes;
mod p03_catch_up_first;
mod p04_same_state;
mod p05_every_packet_is_counted;
mod p06_full_table;
mod p07_config_is_a_transaction;
mod p07_damaged_files;
mod p08_clones;
mod p08_members;
mod p08_planned_stops;
mod p09_bad_input;
mod p10_access;
mod p11_clock_faults;
mod p11_disk_faults;
mod p11_everyday_faults;
mod p12_health;
mod p12_passive_checks;
mod p12_votes;
mod p13_ok_means_ok;
