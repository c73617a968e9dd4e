//! Group announcements: tells the subscribers how this group's own subscriptions are, for their reports.

use pg_ha_model::report::Group;
use pg_ha_model::slot_name;

use crate::group::survey;
use crate::pg::slot::holders;
use crate::pg::{origin, server};
use crate::shmem::survey::GROUP_MESSAGE;
use crate::shmem::{self, fence};

/// The last announcement, and the walsenders that it was for.
#[derive(Default)]
pub(super) struct GroupAnnouncer {
    announced: Option<(Group, Vec<i32>)>,
}

impl GroupAnnouncer {
    /// Writes a message after a change, and for each new stream, since a subscriber keeps it only in memory. A group that
    /// has never had a subscription has nothing to say.
    pub(super) fn maintain(&mut self, name: &str, primary: &str) {
        let group = survey::own_group(name, primary);
        let is_silent = self.announced.is_none() && group.streams.as_ref().is_none_or(Vec::is_empty);
        if is_silent || shmem::area().is_none_or(|area| fence::closed(&area.fence).is_some()) {
            return;
        }
        let slots = holders::all().into_iter();
        let slots = slots.filter(|slot| !slot.temporary && slot_name::subscriber_of(&slot.name).is_some());
        let readers: Vec<i32> = slots.filter_map(|slot| slot.reader).collect();
        let is_known = self
            .announced
            .as_ref()
            .is_some_and(|(said, told)| *said == group && readers.iter().all(|reader| told.contains(reader)));
        if is_known || readers.is_empty() {
            return;
        }
        // A structure of texts always serializes.
        let content = serde_json::to_string(&group).unwrap_or_default();
        // An idle server would not flush it for a long time.
        server::flush_wal(origin::log_message(GROUP_MESSAGE, &content, false));
        self.announced = Some((group, readers));
    }
}
