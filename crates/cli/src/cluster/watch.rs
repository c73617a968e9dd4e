//! The wait for the effect of a request to a group. The connected member may be stale, cut off, hung or restarting, so the
//! wait moves to whichever member knows more.

use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use pg_ha_model::{Backoff, Millis};

use super::connection::{ANSWER_TIMEOUT, Connection};
use super::node::Node;
use super::session::{RECONNECT_TIMEOUT, Session};
use crate::terminal::error::{Cause, Error, Result};
use crate::terminal::poll::Poll;

/// Between two surveys. It doubles, so that a long wait opens few connections.
const FIRST_PAUSE: Millis = Millis(2_000);
const LONGEST_PAUSE: Millis = Millis(16_000);
/// A member that takes longer to say what it knows counts as knowing nothing.
const KNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(5);

/// What a member knows of its group.
#[derive(Debug, Clone, Default)]
pub(crate) struct Knowledge {
    /// None if its controller does not answer.
    pub(crate) generation: Option<u64>,
    pub(crate) epoch: Option<u64>,
    /// The primary, if the member reaches it and it accepts writes.
    pub(crate) primary: Option<String>,
}

impl Knowledge {
    pub(crate) fn read(connection: &Connection) -> Result<Knowledge> {
        let sql = "SELECT l.epoch, p.node_name FROM ha.status l LEFT JOIN ha.status p \
                       ON p.group_name = l.group_name AND p.role = 'primary' AND p.state = 'running' \
                    WHERE l.is_local";
        let rows = connection.query(sql, &[])?;
        let column = |name| rows.iter().next()?.get(name);
        let generation = connection.value("SELECT max(generation) FROM ha.history", &[]);
        Ok(Knowledge {
            generation: generation.ok().flatten().and_then(|text| text.parse().ok()),
            epoch: column("epoch").and_then(|text| text.parse().ok()),
            primary: column("node_name").map(str::to_owned),
        })
    }

    fn read_in_time(connection: &Connection) -> Knowledge {
        let read = connection.within(KNOWLEDGE_TIMEOUT, || Knowledge::read(connection));
        read.unwrap_or_default()
    }

    fn exceeds(&self, other: &Knowledge) -> bool {
        let rank = |known: &Knowledge| (known.generation, known.epoch, known.primary.is_some());
        rank(self) > rank(other)
    }
}

/// Asks all members with data at once. Those that answer arrive in the channel, which closes after the last.
fn survey(session: &Session) -> Receiver<(Node, Knowledge)> {
    let (sender, answers) = mpsc::channel();
    for node in session.members().filter(|node| !node.is_witness) {
        let (login, node, sender) = (session.login.clone(), node.clone(), sender.clone());
        std::thread::spawn(move || {
            let known = Knowledge::read_in_time(&login.connect(&node).ok()?);
            sender.send((node, known)).ok()
        });
    }
    answers
}

/// The primary according to a member that knows more than `own`.
pub(crate) fn later_primary(session: &Session, own: &Knowledge) -> Option<String> {
    let mut later = survey(session)
        .into_iter()
        .filter(|(_, known)| known.exceeds(own));
    later.find_map(|(_, known)| known.primary)
}

/// Calls `check`, which only reads, until it returns something. The session may end up at another member of its group.
pub(crate) fn poll<T>(
    session: &mut Session,
    mut check: impl FnMut(&Connection) -> Result<Option<T>>,
) -> Result<T> {
    let mut pauses = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
    let (mut answers, mut surveyed_at, mut pause) = (None, Instant::now(), pauses.next());
    let mut answered_at = Instant::now();
    let mut poll = Poll::open_ended();
    loop {
        let connection = &session.connection;
        match connection.within(ANSWER_TIMEOUT, || check(connection)) {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => answered_at = Instant::now(),
            // A controller that is busy with the request may not answer a read.
            Err(error) if !error.is_transient() && !error.is_unanswered() => return Err(error),
            Err(error) if answered_at.elapsed() > RECONNECT_TIMEOUT => {
                return Err(
                    Error::new(format!("no member of group \"{}\" answers", session.group))
                        .detail(error.message)
                        .hint("The group may still do what was requested. \"pg_ha status\" shows its state."),
                );
            }
            Err(error) if error.cause == Cause::ConnectionLost && session.reconnect().is_ok() => {
                pauses.reset();
                pause = pauses.next();
            }
            Err(_) => {}
        }
        for (node, known) in answers.iter().flat_map(Receiver::try_iter) {
            if Knowledge::exceeds(&known, &Knowledge::read_in_time(&session.connection))
                && let Ok(connection) = session.login.connect(&node)
            {
                session.connection = connection;
            }
        }
        if surveyed_at.elapsed() >= Duration::from_millis(pause.0) {
            (answers, surveyed_at) = (Some(survey(session)), Instant::now());
            pause = pauses.next();
        }
        poll.pause();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_generation_counts_first_and_a_working_primary_last() {
        let known = |generation, epoch, primary: Option<&str>| Knowledge {
            generation,
            epoch: Some(epoch),
            primary: primary.map(str::to_owned),
        };
        let ascending = [
            known(None, 9, Some("e1")),
            known(Some(1), 7, None),
            known(Some(1), 7, Some("e1")),
            known(Some(1), 8, None),
            known(Some(2), 3, None),
        ];
        for pair in ascending.windows(2) {
            assert!(
                pair[1].exceeds(&pair[0]) && !pair[0].exceeds(&pair[1]),
                "{pair:?}"
            );
        }
        assert!(!known(Some(1), 7, Some("e2")).exceeds(&ascending[2]));
    }
}
