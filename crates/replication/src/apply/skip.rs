//! Skip LSN: decides whether a transaction is the one that the administrator asked to skip.

use pg_ha_model::Lsn;

/// The action for one transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Apply it.
    Apply,
    /// Skip it.
    PassOver,
    /// Apply it and clear the skip LSN: the stream is past that position, so no transaction ended there.
    ApplyAndForget,
}

/// Compares a transaction with `skip_lsn`, if that is set. Both the start and the end of its commit record identify it.
pub fn judge(wanted: Option<Lsn>, commit_lsn: Lsn, end_lsn: Lsn) -> Verdict {
    match wanted {
        None => Verdict::Apply,
        Some(wanted) if wanted == end_lsn || wanted == commit_lsn => Verdict::PassOver,
        Some(wanted) if wanted < end_lsn => Verdict::ApplyAndForget,
        Some(_) => Verdict::Apply,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_named_transaction_is_passed_over() {
        let judged = |wanted: u64| judge(Some(Lsn(wanted)), Lsn(100), Lsn(110));
        assert_eq!(judged(110), Verdict::PassOver);
        assert_eq!(judged(100), Verdict::PassOver);
        for between in [1, 99, 101, 109] {
            assert_eq!(
                judged(between),
                Verdict::ApplyAndForget,
                "{between} is no transaction"
            );
        }
        assert_eq!(judged(111), Verdict::Apply, "it is still to come");
        assert_eq!(judge(None, Lsn(100), Lsn(110)), Verdict::Apply);
    }
}
