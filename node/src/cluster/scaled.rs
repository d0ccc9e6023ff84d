//! Keeps work that grows with the configuration off the thread of Raft (ADR-0061).

use model::state::State;

use super::Node;
use crate::host::workers::may_block_if;

/// The number of services, servers and addresses up to which a task may go through all of them on
/// the thread of Raft. Leaving that thread costs a wakeup, which a small, idle ATM should save.
const SMALL_MAX: usize = 100;

impl Node {
    /// Wraps a task whose work grows with the configuration.
    pub(crate) fn scaled<F: Future>(&self, task: F) -> impl Future<Output = F::Output> + use<F> {
        let machine = self.state_machine.clone();
        may_block_if(move || machine.read(is_large), task)
    }
}

fn is_large(state: &State) -> bool {
    let hosts = state.current().into_iter();
    let hosts = hosts
        .flat_map(|it| &it.config.virtual_hosts)
        .take(SMALL_MAX + 1);
    let addresses: usize = hosts
        .map(|it| it.addresses.len().max(1) + it.routes.len())
        .sum();
    addresses + state.services().len() + state.servers().len() > SMALL_MAX
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use model::command::{Command, Control};

    use super::*;

    #[test]
    fn many_addresses_make_a_configuration_large() {
        for (addresses, expected) in [(2, false), (SMALL_MAX + 1, true)] {
            let host = |n| format!("VirtualHost 10.0.1.{n}/16\nEndVirtualHost\n");
            let hosts = String::from_iter((1..=addresses).map(host));
            let text = format!("AtmPool a\nAddAtm 10.0.0.1\nEndAtmPool\n{hosts}");
            let version = Control::apply_text(&text, BTreeMap::new(), None, "10.0.0.1").unwrap();
            let mut state = State::default();
            state.apply(Command::Control(version));
            assert_eq!(is_large(&state), expected);
        }
    }
}
