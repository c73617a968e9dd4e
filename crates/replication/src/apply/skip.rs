//! Skip LSN: decides whether a transaction is the one that the administrator asked to skip.

use pg_ha_model::Lsn;

/// The action for one transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipAction {
    /// Apply it.
    Apply,
    /// Skip it.
    Skip,
    /// Apply it and clear the skip LSN: the stream is past that position, so no transaction ended there.
    ApplyAndClear,
}

/// Compares a transaction with `skip_lsn`, if that is set. Both the start and the end of its commit record identify it.
pub fn decide(skip_lsn: Option<Lsn>, commit_lsn: Lsn, end_lsn: Lsn) -> SkipAction {
    match skip_lsn {
        None => SkipAction::Apply,
        Some(skip_lsn) if skip_lsn == end_lsn || skip_lsn == commit_lsn => SkipAction::Skip,
        Some(skip_lsn) if skip_lsn < end_lsn => SkipAction::ApplyAndClear,
        Some(_) => SkipAction::Apply,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_transaction_is_skipped() {
        let action = |skip_lsn: u64| decide(Some(Lsn(skip_lsn)), Lsn(100), Lsn(110));
        assert_eq!(action(110), SkipAction::Skip);
        assert_eq!(action(100), SkipAction::Skip);
        for between in [1, 99, 101, 109] {
            assert_eq!(
                action(between),
                SkipAction::ApplyAndClear,
                "{between} is no transaction"
            );
        }
        assert_eq!(action(111), SkipAction::Apply, "it is still to come");
        assert_eq!(decide(None, Lsn(100), Lsn(110)), SkipAction::Apply);
    }
}
