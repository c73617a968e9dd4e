//! Prefetch policy: when the applier looks ahead, and which of the queued changes it looks up.

use crate::protocol::codec::{Decoder, Message, OldKind, Tuple};

/// With fewer changes than this there is no backlog, and too few reads to overlap.
pub const MIN_CHANGES: usize = 8;

/// Decides from the applier's reads from storage whether looking ahead pays.
///
/// A lookup costs CPU time for each change, and saves a wait only for a page that is in no cache. Each page read
/// therefore earns the lookups of a few changes, and each applied change spends one. Prefetched pages count too, so
/// prefetch goes on for as long as it finds pages to read.
#[derive(Debug, Default)]
pub struct ReadCredit {
    changes: u64,
}

impl ReadCredit {
    /// About as many lookups as take the time of one read from a fast disk.
    const CHANGES_PER_PAGE: u64 = 8;
    /// The most changes that are looked up in vain once the data are cached. It exceeds a batch, whose reads all come
    /// before its first change.
    const LIMIT: u64 = 16_384;

    /// Records the pages read and the changes applied since the last call.
    pub fn record(&mut self, pages: u64, changes: u64) {
        let earned = pages.saturating_mul(Self::CHANGES_PER_PAGE);
        self.changes = self
            .changes
            .saturating_add(earned)
            .saturating_sub(changes)
            .min(Self::LIMIT);
    }

    /// Whether to look ahead.
    pub fn is_available(&self) -> bool {
        self.changes > 0
    }
}

/// A row change that is not applied yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueuedChange<'a> {
    /// The relation's id.
    pub relation: u32,
    /// The row that has the key to search for; none for an insert.
    pub search: Option<(OldKind, Tuple<'a>)>,
    /// The row to write; none for a delete.
    pub new: Option<Tuple<'a>>,
}

/// The row changes of frames that are next to be applied, as far as the current descriptions of their relations hold.
///
/// A relation's changes after a new description are left out, because their columns may have other types. An undecodable
/// message ends the list; the applier reports it when it gets there.
pub fn queued_changes<'a>(frames: impl IntoIterator<Item = &'a [u8]>) -> Vec<QueuedChange<'a>> {
    let (mut changes, mut described) = (Vec::new(), Vec::new());
    for frame in frames {
        let mut decoder = Decoder::new(frame);
        loop {
            let (relation, search, new) = match decoder.next() {
                Ok(Some(Message::Insert(insert))) => (insert.relation, None, Some(insert.new)),
                Ok(Some(Message::Update(update))) => {
                    let search = update.old.unwrap_or((OldKind::Full, update.new));
                    (update.relation, Some(search), Some(update.new))
                }
                Ok(Some(Message::Delete(delete))) => (delete.relation, Some(delete.old), None),
                Ok(Some(Message::Relation(relation))) => {
                    described.push(relation.id);
                    continue;
                }
                Ok(Some(_)) => continue,
                Ok(None) => break,
                Err(_) => return changes,
            };
            if !described.contains(&relation) {
                changes.push(QueuedChange {
                    relation,
                    search,
                    new,
                });
            }
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::codec::{Encoder, List, Relation, ReplicaIdentity};

    #[test]
    fn credit_lasts_while_one_page_is_read_in_eight_changes() {
        let mut credit = ReadCredit::default();
        assert!(!credit.is_available());
        for _ in 0..1000 {
            credit.record(15, 128);
            assert!(!credit.is_available());
        }
        for _ in 0..1000 {
            credit.record(17, 128);
            assert!(credit.is_available());
        }
    }

    #[test]
    fn credit_outlasts_a_batch_and_ends_when_the_data_are_cached() {
        let mut credit = ReadCredit::default();
        credit.record(u64::MAX, 128);
        credit.record(0, 10_000);
        assert!(credit.is_available());
        credit.record(0, 10_000);
        assert!(!credit.is_available());
    }

    /// A frame with a message for each letter and relation id.
    fn frame(messages: &[(char, u32)]) -> Vec<u8> {
        let mut out = Encoder::new();
        for &(kind, id) in messages {
            match kind {
                'I' => out.start_insert(id, 1),
                'U' => {
                    out.start_update(id, None);
                    out.start_new_tuple(1);
                }
                'D' => out.start_delete(id, OldKind::Key, 1),
                _ => {
                    let relation = Relation {
                        id,
                        namespace: "public",
                        name: "t",
                        replica_identity: ReplicaIdentity::Default,
                        columns: List::EMPTY,
                    };
                    out.relation(&relation).unwrap();
                    continue;
                }
            }
            out.plain_i32(7);
            out.finish_message().unwrap();
        }
        out.as_bytes().to_vec()
    }

    /// Each change's relation, the kind of its search row, and whether it has a new row.
    fn summary(frames: &[Vec<u8>]) -> Vec<(u32, Option<OldKind>, bool)> {
        let kind = |change: &QueuedChange<'_>| change.search.map(|(kind, _)| kind);
        queued_changes(frames.iter().map(Vec::as_slice))
            .iter()
            .map(|change| (change.relation, kind(change), change.new.is_some()))
            .collect()
    }

    #[test]
    fn a_new_description_hides_the_later_changes_of_its_relation() {
        let frames = [
            frame(&[('I', 1), ('R', 1), ('I', 1), ('U', 2)]),
            frame(&[('D', 1), ('D', 2)]),
        ];
        assert_eq!(
            summary(&frames),
            [
                (1, None, true),
                (2, Some(OldKind::Full), true),
                (2, Some(OldKind::Key), false)
            ]
        );
    }

    #[test]
    fn nothing_is_listed_beyond_an_undecodable_message() {
        let mut broken = frame(&[('I', 1), ('R', 2)]);
        broken.pop();
        assert_eq!(summary(&[broken, frame(&[('I', 2)])]), [(1, None, true)]);
    }
}
