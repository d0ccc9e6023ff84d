//! `atmctl token`: manages the tokens with which hosts join.

use proto::admin::v1;
use serde::Serialize;
use serde_json::json;
use trust::Token;

use super::{TokenCommand, progress};
use crate::args::{Format, Global};
use crate::client;
use crate::commands::events::format_time;
use crate::error::CliError;
use crate::output::{self, or_dash, printable};
use crate::table::{Column, Table};

/// A new token, as `token create` and `init` print it.
#[derive(Serialize)]
pub(super) struct NewToken {
    token: String,
    /// The command line for the other host.
    pub(super) command: String,
    #[serde(flatten)]
    pub(super) details: v1::JoinToken,
}

pub(crate) async fn run(global: &Global, command: &TokenCommand) -> Result<(), CliError> {
    match command {
        TokenCommand::Create {
            role,
            ttl,
            pool,
            comment,
        } => {
            let request = v1::CreateTokenRequest {
                role: role.to_string(),
                // Round `0s` up so that it is rejected. A value of 0 would mean the default.
                ttl_ms: u64::try_from(ttl.as_millis().max(1)).unwrap_or(u64::MAX),
                pool: pool.clone().unwrap_or_default(),
                comment: comment.text(),
            };
            let new = create(global, request).await?;
            if global.output == Format::Json {
                return output::print_json(&new);
            }
            let until = format_time(new.details.expires_unix_ms);
            progress(format_args!(
                "Run this as root on each new {role}, before {until}:"
            ));
            output::print(&format!("{}\n", printable(&new.command)))
        }
        TokenCommand::List => list(global).await,
        TokenCommand::Revoke { id, comment } => {
            let whole = id.parse::<Token>().ok();
            let id = whole.as_ref().map_or(id.as_str(), Token::id);
            let request = v1::RevokeTokenRequest {
                id: id.to_owned(),
                comment: comment.text(),
            };
            let call = async |mut admin: client::Admin| admin.revoke_token(request.clone()).await;
            client::change(global, call).await?;
            match global.output {
                Format::Json => output::print_json(&json!({ "id": id })),
                Format::Table => output::print(&format!("the token {id} is revoked\n")),
            }
        }
    }
}

pub(super) async fn create(
    global: &Global,
    request: v1::CreateTokenRequest,
) -> Result<NewToken, CliError> {
    let call = async |mut admin: client::Admin| admin.create_token(request.clone()).await;
    let created = client::change(global, call).await?.into_inner();
    let (endpoint, token) = (created.endpoint, created.token);
    let atm = endpoint.strip_suffix(":7410").unwrap_or(&endpoint);
    // A shell would treat the brackets of an IPv6 address as a glob pattern.
    let quote = if atm.starts_with('[') { "'" } else { "" };
    Ok(NewToken {
        command: format!("atmctl join {quote}{atm}{quote} --token {token}"),
        token,
        details: created.details.unwrap_or_default(),
    })
}

async fn list(global: &Global) -> Result<(), CliError> {
    let call = async |mut admin: client::Admin| admin.list_tokens(v1::ListTokensRequest {}).await;
    let tokens = client::read(global, call).await?.into_inner().tokens;
    if global.output == Format::Json {
        return output::print_json(&tokens);
    }
    let mut table = Table::new(["ID", "ROLE", "POOL", "EXPIRES", "CREATED-BY"].map(Column::Left));
    for token in &tokens {
        table.push([
            (&token.id).into(),
            (&token.role).into(),
            or_dash(&token.pool).into(),
            format_time(token.expires_unix_ms).into(),
            (&token.created_by).into(),
        ]);
    }
    output::print(&table.render(global.color.on_stdout()))
}
