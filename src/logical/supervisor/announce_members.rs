//! Member announcements: sends the group's members to its subscribers, so that they can find the next primary, and
//! disconnects them when this server is no longer the primary.

use std::time::{Duration, Instant};

use crate::node::catalog::Node;
use crate::node::peer::handshake::{self, MEMBERS_MESSAGE};
use crate::pg::bgworker::read;
use crate::pg::error::Report;
use crate::pg::slot::view;
use crate::pg::{latch, origin};
use crate::shmem::{self, fence};

/// After a server has been fenced for this long, another primary may have replaced it.
const FENCED_GRACE: Duration = Duration::from_secs(2);

/// The members last announced, and since when this server has been fenced.
#[derive(Default)]
pub(super) struct MemberAnnouncer {
    announced: Option<Vec<Node>>,
    fenced_since: Option<Instant>,
}

impl MemberAnnouncer {
    /// Called when the catalogs have changed. A subscriber fetches the members when it connects; only changes are sent.
    pub(super) fn announce_members(&mut self, members: Vec<Node>) -> Result<(), Report> {
        let before = self.announced.replace(members.clone());
        if before.is_none_or(|before| before == members) {
            return Ok(());
        }
        let content = handshake::members_message(&members)?;
        origin::log_message(MEMBERS_MESSAGE, &content, false);
        Ok(())
    }

    /// Ends the streams of a fenced server, so that their readers look for the primary. Returns when to check again.
    pub(super) fn maintain(&mut self) -> Option<Duration> {
        let area = shmem::area()?;
        if !shmem::is_group_of_several() {
            return None;
        }
        if fence::closed(&area.fence).is_none() {
            self.fenced_since = None;
            return Some(FENCED_GRACE);
        }
        let since = *self.fenced_since.get_or_insert_with(Instant::now);
        if let Some(left) = FENCED_GRACE.checked_sub(since.elapsed()) {
            return Some(left.max(Duration::from_millis(10)));
        }
        match read(view::readers) {
            Ok(readers) => readers.into_iter().for_each(latch::terminate),
            Err(error) => error.log_as("pg_ha could not read the replication slots"),
        }
        Some(FENCED_GRACE)
    }
}
