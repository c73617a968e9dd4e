//! Slot retention: decides when a replication slot retains too much WAL.

/// A slot of a subscriber, as the provider sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotUsage {
    /// Bytes of WAL that it keeps from being removed.
    pub retained: u64,
    /// The process that reads from it.
    pub reader: Option<i32>,
    /// It goes away with its reader by itself.
    pub temporary: bool,
}

/// The action for a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetentionAction {
    /// Nothing.
    Keep,
    /// Terminate this process, which reads from the slot. For a temporary slot nothing else is needed.
    TerminateReader(i32),
    /// The slot is inactive: invalidate it now.
    Invalidate,
}

/// Decides the action for a slot. `limit`: the most bytes that a slot may retain; None for any amount.
pub fn decide(slot: SlotUsage, limit: Option<u64>) -> RetentionAction {
    if limit.is_none_or(|limit| slot.retained <= limit) {
        return RetentionAction::Keep;
    }
    match (slot.reader, slot.temporary) {
        (Some(process), _) => RetentionAction::TerminateReader(process),
        (None, false) => RetentionAction::Invalidate,
        // The slot is already being dropped.
        (None, true) => RetentionAction::Keep,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOT: SlotUsage = SlotUsage {
        retained: 101,
        reader: None,
        temporary: false,
    };

    #[test]
    fn only_slots_over_the_limit_are_invalidated() {
        assert_eq!(decide(SLOT, Some(100)), RetentionAction::Invalidate);
        assert_eq!(decide(SLOT, Some(101)), RetentionAction::Keep);
        assert_eq!(decide(SLOT, None), RetentionAction::Keep);
        let huge = SlotUsage {
            retained: u64::MAX,
            ..SLOT
        };
        assert_eq!(decide(huge, None), RetentionAction::Keep, "no limit is no limit");
        assert_eq!(decide(huge, Some(0)), RetentionAction::Invalidate);
    }

    #[test]
    fn readers_go_first() {
        let read = SlotUsage {
            reader: Some(42),
            ..SLOT
        };
        assert_eq!(decide(read, Some(100)), RetentionAction::TerminateReader(42));
        assert_eq!(decide(read, Some(200)), RetentionAction::Keep);
        let copy = SlotUsage {
            temporary: true,
            ..read
        };
        assert_eq!(decide(copy, Some(100)), RetentionAction::TerminateReader(42));
        let left = SlotUsage { reader: None, ..copy };
        assert_eq!(
            decide(left, Some(100)),
            RetentionAction::Keep,
            "it goes with its reader"
        );
    }
}
