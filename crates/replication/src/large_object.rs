//! The OIDs of new large objects: each group uses those of its sequence slot, so that no two groups choose the same.

/// PostgreSQL keeps the lower ones for itself.
const FIRST: u32 = 16_384;
/// Applications that store an OID as a signed integer fail from here on.
const END: u32 = 1 << 31;

/// The OID that the group in `slot` derives from a value of its server's OID counter. It may be in use already. `None`
/// if there is no such slot.
pub fn candidate_oid(counter: u32, slot: i32, stride: i32) -> Option<u32> {
    let (slot, stride) = (u32::try_from(slot).ok()?, u32::try_from(stride).ok()?);
    if slot >= stride {
        return None;
    }
    let first = FIRST.div_ceil(stride);
    let count = (END / stride).checked_sub(first)?;
    Some((first + counter.checked_rem(count)?) * stride + slot)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn groups_never_share_an_oid() {
        for stride in [1, 3, 16, 1024] {
            // The counters pass the point at which the OIDs wrap around.
            for start in [FIRST, END / stride - FIRST.div_ceil(stride) - 50, u32::MAX - 100] {
                let mut seen = BTreeSet::new();
                for (counter, slot) in (start..start + 100).flat_map(|c| (0..stride).map(move |s| (c, s))) {
                    let oid = candidate_oid(counter, slot.cast_signed(), stride.cast_signed()).unwrap();
                    assert!((FIRST..END).contains(&oid) && oid % stride == slot, "{oid}");
                    assert!(seen.insert(oid), "{oid}");
                }
            }
        }
    }

    #[test]
    fn an_invalid_slot_has_none() {
        for (slot, stride) in [(-1, 16), (16, 16), (0, 0), (0, -1), (0, i32::MAX)] {
            assert_eq!(candidate_oid(FIRST, slot, stride), None);
        }
    }
}
