//! Property tests of the replicated state (P4, P6, P7, P8) and of decoding its stored forms (P9).

mod applied;
mod merged;
mod pinned;
mod script;
mod stored;
