//! Access control: blocked clients, revoked certificates, and the tokens with which hosts join.

pub mod bans;
pub mod blocks;
pub mod init_token;
pub mod joining;
pub mod revoked;
pub mod server_file;

use std::collections::BTreeMap;

use crate::Prefix;
use blocks::Block;
use joining::JoinToken;
use revoked::RevokedKey;

/// The blocked clients, the revoked certificates and the join tokens.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Access {
    pub(crate) blocks: BTreeMap<Prefix, Block>,
    pub(crate) revoked: BTreeMap<String, RevokedKey>,
    pub(crate) tokens: BTreeMap<String, JoinToken>,
}
