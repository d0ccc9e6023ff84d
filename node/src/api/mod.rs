//! The Admin service: what operators and programs ask of the cluster, at any ATM.

mod audit;
mod change;
mod clients;
mod cluster;
mod confirmed_commit;
mod convert;
mod counters;
mod errors;
mod explain;
pub(crate) mod http;
mod keys;
mod limits;
mod lists;
mod orders;
mod read;
mod relay;
mod report;
mod service;
mod status;
mod trace;
mod traffic;

use tonic_reflection::server::{Builder, v1};

pub(crate) use cluster::Cluster;
pub(crate) use orders::{EventFollowers, event};
pub(crate) use service::AdminService;

/// Tells clients what the API consists of, so that they need no `.proto` file.
pub(crate) fn reflection() -> v1::ServerReflectionServer<impl v1::ServerReflection> {
    Builder::configure()
        .register_encoded_file_descriptor_set(proto::admin::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .expect("the build script made these bytes of a contract that compiles")
}
