//! Runs the checks of one target concurrently, and combines their results.

use futures_util::future::join_all;
use model::health::{Check, CheckSpec, Role};

use super::{CheckError, Checks, History, Reason};

impl Checks {
    pub(super) async fn check_several(
        &self,
        spec: &CheckSpec,
        history: &mut History,
    ) -> Result<Option<Role>, CheckError> {
        // One view of the other servers decides both which ports are asked and what counts.
        let rivals = self.standings.rivals_of(&spec.target);
        let role = self.observe(spec, history, &rivals).await?;
        Box::pin(self.compare(spec, history, &rivals)).await?;
        Ok(role)
    }

    /// Runs the service's own check and the added ones, which must all pass.
    pub(super) async fn check_required(
        &self,
        spec: &CheckSpec,
        history: &mut History,
    ) -> Result<Option<Role>, CheckError> {
        let specs = Vec::from_iter(
            spec.added
                .iter()
                .map(|it| spec.only(&it.check, it.is_at_vip)),
        );
        let mut histories = std::mem::take(&mut history.added);
        histories.resize_with(specs.len(), History::default);
        let mut added = Vec::new();
        for (spec, history) in specs.iter().zip(&mut histories) {
            added.push(self.check_named(spec, history));
        }
        let (own, added) = tokio::join!(self.check_named(spec, history), join_all(added));
        history.added = histories;
        let errors = own.clone().err().into_iter();
        let errors = errors.chain(added.into_iter().filter_map(Result::err));
        errors.min_by_key(doubt).map_or(own, Err)
    }

    async fn check_named(
        &self,
        spec: &CheckSpec,
        history: &mut History,
    ) -> Result<Option<Role>, CheckError> {
        let outcome = Box::pin(self.check_one(spec, history)).await;
        outcome.map_err(|error| error.at(&port_of(&spec.check)))
    }
}

/// Ranks failures by how little they say about the server. Panic mode must see an answer, even if
/// another check could not ask.
fn doubt(error: &CheckError) -> u8 {
    match (error, error.reason()) {
        (CheckError::Local(_), _) => 3,
        (_, Reason::LoginRefused(_) | Reason::ProgramNotStarted { .. }) => 2,
        (_, Reason::Connect(_)) => 1,
        (_, _) => 0,
    }
}

/// Names a check's port as the configuration does.
pub(super) fn port_of(check: &Check) -> String {
    match check {
        Check::Ping => "ping".to_owned(),
        Check::Service { protocol, port, .. } => format!("{}:{port}", protocol.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use conf::Agent;
    use model::health::AddedCheck;

    use super::super::tests::{local, service_check, without_vips};
    use super::*;

    #[tokio::test]
    async fn a_server_must_pass_every_added_check() {
        let [own, added] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let port = |listener: &TcpListener| listener.local_addr().unwrap().port();
        let connect = |port| service_check(Agent::Connect, None, port, None);
        let mut spec = local(connect(port(&own)), None);
        spec.added.push(AddedCheck {
            check: connect(port(&added)),
            is_at_vip: false,
        });
        let (checks, mut history) = (without_vips(), History::default());
        assert_eq!(checks.check(&spec, &mut history).await, Ok(None));
        let name = format!("tcp:{}: connection refused", port(&added));
        drop(added);
        let outcome = checks.check(&spec, &mut history).await;
        assert!(
            matches!(&outcome, Err(CheckError::Failed(Reason::Connect(why))) if why.starts_with(&name)),
            "{outcome:?}"
        );
    }
}
