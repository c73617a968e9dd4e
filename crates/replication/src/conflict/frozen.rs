//! Frozen rows: decides whether a frozen row's `xmin` still names the transaction that wrote it.
//!
//! Freezing keeps the 32-bit `xmin`. After wraparound the number belongs to a new transaction, whose commit timestamp is
//! not the row's. The row itself does not say which case it is. But a row can only be frozen after its writer has
//! committed: if nothing could have frozen it since that transaction, an earlier one with the same number wrote it.
//! Otherwise its age is in doubt, and no change may lose to it until the provider has confirmed its version.

/// Facts about a table that has a frozen row, relative to the transaction that now has the row's `xmin`.
#[derive(Clone, Copy, Debug, Default)]
pub struct FreezeEvidence {
    /// The server's transaction numbers have wrapped around at least once.
    pub wrapped: bool,
    /// The transaction's commit timestamp is from this server's clock.
    pub local: bool,
    /// The table's `relfrozenxid` is later than the transaction.
    pub horizon_passed: bool,
    /// A VACUUM may be running, or the table may have got new storage since (VACUUM FULL, CLUSTER, COPY FREEZE).
    pub other_freeze: bool,
    /// The last VACUUM ended after the transaction's commit. None: the statistics know of no VACUUM.
    pub vacuumed_since: Option<bool>,
}

impl FreezeEvidence {
    /// False if the row was written before the last wraparound.
    pub fn xmin_may_be_current(self) -> bool {
        !self.wrapped
            || self.other_freeze
            || match self.vacuumed_since {
                Some(true) => true,
                // The timestamps contradict `relfrozenxid` if a clock is wrong.
                Some(false) => self.horizon_passed && !self.local,
                None => self.horizon_passed,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRAPPED: FreezeEvidence = FreezeEvidence {
        wrapped: true,
        local: true,
        horizon_passed: false,
        other_freeze: false,
        vacuumed_since: Some(false),
    };

    #[test]
    fn a_row_that_nothing_has_frozen_since_is_old() {
        assert!(!WRAPPED.xmin_may_be_current());
        assert!(
            !FreezeEvidence {
                vacuumed_since: None,
                ..WRAPPED
            }
            .xmin_may_be_current()
        );
    }

    #[test]
    fn a_row_that_was_just_frozen_does_not_count_as_old() {
        for evidence in [
            FreezeEvidence {
                vacuumed_since: Some(true),
                ..WRAPPED
            },
            FreezeEvidence {
                other_freeze: true,
                ..WRAPPED
            },
            // The statistics were lost in a crash or a failover.
            FreezeEvidence {
                vacuumed_since: None,
                horizon_passed: true,
                ..WRAPPED
            },
            FreezeEvidence {
                vacuumed_since: None,
                wrapped: false,
                ..WRAPPED
            },
            // The writer's clock is ahead, or this server's stepped backwards.
            FreezeEvidence {
                horizon_passed: true,
                local: false,
                ..WRAPPED
            },
            // A VACUUM that was canceled leaves no other trace than its frozen rows.
            FreezeEvidence {
                wrapped: false,
                ..WRAPPED
            },
        ] {
            assert!(evidence.xmin_may_be_current(), "{evidence:?}");
        }
    }
}
