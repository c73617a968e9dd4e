//! The word in shared memory by which the router sees that roles, databases or their settings have changed.
//!
//! Its low bits count the transactions that are committing such a change, and the others those that have ended.

/// More than a server can have processes.
const GENERATION: u64 = 1 << 20;

/// Added before a change commits.
pub const BEGIN: u64 = 1;
/// Added once every new transaction sees the change, or after its abort.
pub const END: u64 = GENERATION - BEGIN;

/// A number that differs after each change. None while one is being committed.
pub fn generation(word: u64) -> Option<u64> {
    word.is_multiple_of(GENERATION).then_some(word / GENERATION)
}

/// The word once all of the server's processes are gone, some perhaps within a commit.
pub fn after_crash(word: u64) -> u64 {
    (word + 1).next_multiple_of(GENERATION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_no_generation_until_all_commits_have_ended() {
        assert_eq!(generation(BEGIN), None);
        assert_eq!(generation(BEGIN + BEGIN + END), None);
        assert_eq!(generation(BEGIN + BEGIN + END + END), Some(2));
        assert_eq!(generation(after_crash(BEGIN + END + BEGIN)), Some(2));
        assert_eq!(generation(after_crash(BEGIN + END)), Some(2));
    }
}
