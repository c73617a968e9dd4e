//! Stream verification on the primary and in remote regions: which walsenders on the members' slots really serve those members.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pg_ha_failover::progress::STALL_TIME;
use pg_ha_failover::stream_owner::{self, MemberReply, Owner, Stream};
use pg_ha_model::group::{GroupState, Member};
use pg_ha_model::{Lsn, Millis, NodeId};

use super::{View, application_name, now};
use crate::group::run_id;
use crate::node::events::{self, Severity};
use crate::pg::server;
use crate::pg::wal::{self, Sender};
use crate::shmem::{self, streams};

/// A foreign standby reconnects every few seconds. It is reported once in this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(600);

/// The state of stream verification.
#[derive(Debug, Default)]
pub(super) struct StreamWatch {
    /// When each walsender on a member's slot was first seen, by process id.
    first_seen: BTreeMap<i32, Millis>,
    /// When a foreign standby was last reported on a member's slot.
    reported: BTreeMap<NodeId, Instant>,
}

/// A member that streams from this server.
#[derive(Debug, Clone, Copy)]
pub(super) struct Follower {
    pub(super) node: NodeId,
    pub(super) flushed: Lsn,
    pub(super) sender: Sender,
}

/// The members whose streams are verified.
pub(super) fn followers(state: &GroupState) -> Vec<Follower> {
    let senders = shmem::area().map(streams::MemberSenders::read);
    state
        .members
        .keys()
        .filter_map(|node| {
            let sender = senders.as_ref()?.of(*node)?;
            Some(Follower {
                node: *node,
                flushed: sender.flushed,
                sender,
            })
        })
        .collect()
}

impl StreamWatch {
    /// Publishes the walsenders that serve members, and terminates those that occupy a member's slot for another server.
    pub(super) fn step(&mut self, view: &View) {
        let state = view.state();
        // Any member of a remote region may become its relay.
        let is_remote = view
            .local
            .as_ref()
            .zip(state)
            .is_some_and(|(local, state)| state.is_remote(local.me.node));
        let (Some(area), Some(state), true) = (shmem::area(), state, is_remote || !server::in_recovery())
        else {
            return;
        };
        let senders = streams::MemberSenders::read(area);
        let (mut verified, mut foreign, mut first_seen) = (Vec::new(), Vec::new(), BTreeMap::new());
        for (node, member) in &state.members {
            let reader = wal::slot_reader(&application_name::slot_name(*node));
            let Some(sender) = senders.all.iter().find(|sender| Some(sender.pid) == reader) else {
                continue;
            };
            let since = self.first_seen.get(&sender.pid);
            let stream = Stream {
                run_id: streams::run_id(area, sender.pid),
                since: since.copied().unwrap_or_else(now),
                verified: senders.of(*node).is_some_and(|known| known.pid == sender.pid),
            };
            first_seen.insert(sender.pid, stream.since);
            match stream_owner::owner(stream, Self::last_reply(view, member)) {
                Owner::Member if Self::is_abandoned(view, *node, stream) => wal::terminate_sender(sender),
                Owner::Member => verified.push((*node, sender.pid)),
                Owner::Unknown => {}
                Owner::Foreign => foreign.push((*node, member.name.clone(), *sender)),
            }
        }
        streams::set_verified(area, &verified);
        self.first_seen = first_seen;
        for (node, name, sender) in foreign {
            wal::terminate_sender(&sender);
            self.report_foreign_stream(node, &name, sender.pid);
        }
    }

    /// Whether the member has lost this stream, as after a partition. The walsender would hold its slot until TCP gives up.
    fn is_abandoned(view: &View, node: NodeId, stream: Stream) -> bool {
        view.rules().is_some_and(|rules| {
            let lacks_stream = rules
                .peer_status(node)
                .is_some_and(|(at, status)| at.since(stream.since) >= STALL_TIME && !status.streams);
            lacks_stream && rules.is_up(node) && rules.stall(node).is_some()
        })
    }

    fn last_reply(view: &View, member: &Member) -> Option<MemberReply> {
        let (boot_id, at) = view.local.as_ref()?.core.last_answer(member.id)?;
        let run_id = run_id::of_boot_id(boot_id);
        Some(MemberReply { run_id, at })
    }

    fn report_foreign_stream(&mut self, node: NodeId, name: &str, pid: i32) {
        let last = self.reported.get(&node);
        if last.is_some_and(|at| at.elapsed() < REPORT_INTERVAL) {
            return;
        }
        self.reported.insert(node, Instant::now());
        let slot = application_name::slot_name(node);
        let message = format!(
            "terminated walsender {pid} on replication slot \"{slot}\" because its client is not the running member \
             \"{name}\""
        );
        pgrx::log!("pg_ha controller: {message}");
        let details = serde_json::json!({"slot_name": slot});
        events::record("foreign_standby", Severity::Warning, &message, details);
    }
}
