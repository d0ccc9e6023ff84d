//! Records how each version was made. The mark is the end of the author's text, which every format
//! level stores. A comment cannot forge it, because a comment ends with a parenthesis.

use crate::ids::ConfigNumber;
use crate::state::State;

/// The author of a version that restores an earlier one, whose number follows.
pub(crate) const REVERT: &str = "the revert to version ";

/// How a version was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// From a file that its author keeps.
    File,
    /// From the text of a version, so that no file has the change.
    Edit,
}

impl Origin {
    const fn mark(self) -> &'static str {
        match self {
            Self::File => " [file]",
            Self::Edit => " [edit]",
        }
    }

    /// Returns the text that a version by `author` stores.
    #[must_use]
    pub fn sign(self, author: &str) -> String {
        format!("{author}{}", self.mark())
    }

    /// Splits a stored text into the author and the origin.
    #[must_use]
    pub fn split(by: &str) -> (&str, Option<Self>) {
        let mut all = [Self::File, Self::Edit].into_iter();
        let marked = all.find_map(|it| Some((by.strip_suffix(it.mark())?, Some(it))));
        marked.unwrap_or((by, None))
    }
}

impl State {
    /// Returns how a version was made, or `None` if 0.2.0 or an earlier release has made it.
    pub fn origin(&self, number: ConfigNumber) -> Option<Origin> {
        match self.versions().get(&self.original(number)) {
            Some(version) => Origin::split(&version.by).1,
            // Nothing is known of a version that is no longer kept.
            None => Some(Origin::Edit),
        }
    }

    /// Returns the version that the last file has made, or 0 if it is no longer kept. Versions that
    /// were reverted do not count.
    pub fn last_file(&self) -> ConfigNumber {
        let mut number = self.original(self.config_number());
        while self.versions().contains_key(&number) {
            if self.origin(number) != Some(Origin::Edit) {
                return number;
            }
            number = self.original(ConfigNumber(number.0.saturating_sub(1)));
        }
        ConfigNumber(0)
    }

    /// Returns the version that the revert `number` has restored, or else `number`.
    fn original(&self, mut number: ConfigNumber) -> ConfigNumber {
        let restored = |number: ConfigNumber| {
            let by = &self.versions().get(&number)?.by;
            let earlier = ConfigNumber(by.strip_prefix(REVERT)?.parse().ok()?);
            (earlier < number).then_some(earlier)
        };
        while let Some(earlier) = restored(number) {
            number = earlier;
        }
        number
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Control};
    use crate::config::entries::VERSIONS_MAX;

    #[test]
    fn the_last_file_is_found_behind_edits_and_reverts() {
        let mut state = State::default();
        let mut apply = |by: &str| {
            let text = "AtmPool\nAddAtm 10.0.0.1\nEndAtmPool\n";
            let control = Control::apply_text(text, [].into(), None, by).unwrap();
            state.apply(Command::Control(control));
            state.last_file().0
        };
        let (file, edit) = (Origin::File.sign("a"), Origin::Edit.sign("a"));
        assert_eq!(apply("an earlier release ( [edit])"), 1);
        assert_eq!(apply(&edit), 1);
        assert_eq!(apply(&file), 3);
        assert_eq!(apply(&format!("{REVERT}2")), 1);
        assert_eq!(apply(&edit), 1);
        assert_eq!(apply(&file), 6);
        for _ in 1..VERSIONS_MAX {
            assert_eq!(apply(&edit), 6);
        }
        assert_eq!(apply(&edit), 0);
    }
}
