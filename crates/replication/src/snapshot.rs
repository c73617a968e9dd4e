//! Snapshot visibility: checks a transaction against a snapshot in the text form of `pg_current_snapshot()`.

/// Whether a committed transaction is visible to the snapshot. `snapshot`: `xmin:xmax:xip,xip,…`, with 64-bit ids.
/// `xid`: the 32-bit id from the WAL, taken to be less than 2^31 away from `xmax`. None if the snapshot is malformed.
///
/// A commit is in the WAL, and is sent to subscribers, before sessions of its server see it. With synchronous standbys
/// that takes until they have confirmed it (`RecordTransactionCommit`, then `SyncRepWaitForLSN`, then
/// `ProcArrayEndTransaction`).
pub fn is_visible(snapshot: &str, xid: u32) -> Option<bool> {
    let mut parts = snapshot.split(':');
    let xmin: u64 = parts.next()?.parse().ok()?;
    let xmax: u64 = parts.next()?.parse().ok()?;
    let running = parts.next()?;
    if parts.next().is_some() || xmin > xmax {
        return None;
    }
    let behind = (xmax as u32).wrapping_sub(xid).cast_signed();
    let whole = xmax.checked_add_signed(-i64::from(behind))?;
    let mut seen = whole < xmax;
    for one in running.split(',').filter(|one| !one.is_empty()) {
        seen &= one.parse::<u64>().ok()? != whole;
    }
    Some(seen)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_and_future_transactions_are_invisible() {
        assert_eq!(is_visible("700:705:700,703", 699), Some(true));
        assert_eq!(is_visible("700:705:700,703", 700), Some(false));
        assert_eq!(is_visible("700:705:700,703", 701), Some(true));
        assert_eq!(is_visible("700:705:700,703", 703), Some(false));
        assert_eq!(is_visible("700:705:700,703", 705), Some(false));
        assert_eq!(is_visible("700:700:", 699), Some(true));
        assert_eq!(is_visible("700:700:", 700), Some(false));
    }

    #[test]
    fn xids_wrap_around() {
        let round = 1u64 << 32;
        let (xmin, xmax) = (round - 2, round + 5);
        let snapshot = format!("{xmin}:{xmax}:{xmin},{}", round + 3);
        assert_eq!(is_visible(&snapshot, u32::MAX - 1), Some(false));
        assert_eq!(is_visible(&snapshot, u32::MAX), Some(true));
        assert_eq!(is_visible(&snapshot, 3), Some(false));
        assert_eq!(is_visible(&snapshot, 4), Some(true));
        assert_eq!(is_visible(&snapshot, 5), Some(false));
    }

    #[test]
    fn anything_else_is_no_snapshot() {
        for text in [
            "",
            "700",
            "700:705",
            "700:705:x",
            "705:700:",
            "700:705::",
            "a:b:",
            "-1:5:",
            "3:3:",
        ] {
            let found = is_visible(text, 0x8000_0000);
            assert!(found.is_none() || text == "3:3:", "{text:?} gave {found:?}");
        }
    }
}
