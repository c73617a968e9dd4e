//! A member's concerns: what only it can see, and what the other members need for their verdict.

use std::cell::RefCell;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::time::{Duration, Instant};

use pg_ha_model::marker;
use pg_ha_model::verdict::Concern;
use pg_ha_router_api::status::{Trouble, VerdictFacts};
use serde::{Deserialize, Serialize};

use crate::pg::slot::holders;
use crate::pg::{self, server};
use crate::shmem::layout::{Database, MemberView};
use crate::shmem::{self, databases};

/// Between two looks at the subscriptions and the slots.
const INTERVAL: Duration = Duration::from_millis(500);

/// It is part of every control packet, so what is empty is left out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Concerns {
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) damaged_pages: u32,
    /// On a standby: it would lack something as the primary.
    #[serde(skip_serializing_if = "is_default")]
    would_lack: bool,
    /// It refuses writes for lack of room.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_full: bool,
    /// On a primary: its first database refuses writes.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_closed: bool,
    /// On a primary: why a strict database cannot get its token.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) no_token: Option<Trouble>,
    /// On a primary: a fault of its replication with other groups.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) replication: Option<Trouble>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Concerns {
    pub(crate) fn comes_last(&self) -> bool {
        self.damaged_pages > 0 || self.would_lack
    }

    /// The member's `last_error`, after any `other` one.
    pub(crate) fn error(&self, other: Option<&str>) -> Option<String> {
        let full = self.is_full.then_some(marker::DISK_FULL);
        let damaged = (self.damaged_pages > 0).then_some(marker::DAMAGED);
        let all: Vec<&str> = [other, full, damaged].into_iter().flatten().collect();
        (!all.is_empty()).then(|| all.join("; "))
    }
}

/// This server's.
pub(crate) fn current() -> Concerns {
    thread_local! {
        static REPLICATION: RefCell<Option<(Instant, Option<Trouble>)>> = const { RefCell::new(None) };
    }
    let is_primary = !server::in_recovery();
    let replication = REPLICATION.with_borrow_mut(|last| {
        last.take_if(|(at, _)| at.elapsed() >= INTERVAL);
        let look = || (Instant::now(), is_primary.then(of_replication).flatten());
        last.get_or_insert_with(look).1.clone()
    });
    Concerns {
        damaged_pages: shmem::scrub::damaged_pages(),
        would_lack: !is_primary && shmem::area().is_some_and(|area| area.would_lack.load(Relaxed)),
        is_full: is_primary && shmem::area().is_some_and(|area| area.is_disk_full.load(Relaxed)),
        is_closed: is_primary && databases::first().is_some_and(|first| first.is_closed.load(Acquire)),
        no_token: databases::all()
            .filter(|_| is_primary)
            .find_map(of_token)
            .map(Trouble::from),
        replication,
    }
}

fn of_token(database: &Database) -> Option<Concern> {
    let holder = u32::try_from(database.tokens.database_holder.load(Acquire))
        .ok()
        .filter(|id| *id != 0)?;
    if holder == database.local_node()?.origin_id {
        return (!database.tokens.has_contact.load(Acquire)).then(Concern::of_first_contact);
    }
    let stream = database.subscription_from(holder)?;
    let provider = stream.text.read(|text| text.provider);
    Concern::of_token(provider.as_str(), stream.status().as_str())
}

/// Adds what the verdict needs to know of a member.
pub(super) fn add_member(facts: &mut VerdictFacts, member: &MemberView, concerns: Option<&Concerns>) {
    let id = member.node_id;
    facts.learners.extend((!member.votes).then_some(id));
    if member.last_error.as_str().contains(marker::NOT_FLUSHING) {
        facts.not_flushing.push(id);
    }
    if member.state.as_str() == "unreachable" {
        facts.last_seen.insert(id, pg::unix_time(member.last_seen));
    }
    if member.role.as_str() != "primary" {
        return;
    }
    let Some(concerns) = concerns else {
        let name = member.node_name.as_str();
        facts.replication = Some(Trouble::from(Concern {
            what: format!("the primary {name} does not say how its subscriptions are"),
            advice: format!("Run pg_ha status on {name}."),
        }));
        return;
    };
    facts.is_full = concerns.is_full;
    facts.is_closed = concerns.is_closed;
    facts.no_token.clone_from(&concerns.no_token);
    facts.replication.clone_from(&concerns.replication);
}

fn of_replication() -> Option<Trouble> {
    let name = shmem::area()?.group.read(|group| group.local_name);
    let name = name.as_str();
    let of_slots = || {
        let mut slots = holders::all().into_iter();
        let idle = slots.find(|slot| slot.has_subscriber && !slot.temporary && slot.reader.is_none())?;
        Some(Concern {
            what: format!("the subscriber of slot {} is not connected", idle.name),
            advice: format!("Run pg_ha doctor on {name}."),
        })
    };
    let concern = databases::all().find_map(|database| of_subscriptions(database, name));
    concern.or_else(of_slots).map(Trouble::from)
}

fn of_subscriptions(database: &Database, name: &str) -> Option<Concern> {
    let entries = database.subscriptions.iter().zip(&database.held_back);
    entries
        .filter(|(entry, _)| entry.id.load(Acquire) != 0)
        .find_map(|(entry, held)| {
            let provider = entry.text.read(|text| text.provider);
            Concern::of_subscription(
                name,
                provider.as_str(),
                entry.status().as_str(),
                held.load(Relaxed) != 0,
            )
        })
}
