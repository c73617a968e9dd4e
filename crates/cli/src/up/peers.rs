//! The other members of the file: logins to those that run, and the question to those that do not.

use std::sync::{Mutex, PoisonError};
use std::thread;

use pg_ha_model::Conninfo;

use super::decision::{self, Entry, Founder, Host, Reply, Roster};
use super::question::{self, Key};
use super::record::{self, Record};
use crate::cluster::connection::{self, ANSWER_TIMEOUT};
use crate::cluster::session::Session;
use crate::cluster::{primary, superuser};
use crate::host::machine;
use crate::host::server::Server;
use crate::setup::address::Address;
use crate::setup::decision::{Answer, PeerState, Stage};
use crate::setup::roll_call::{Dialog, Hearing, Listener};
use crate::terminal::error::{Cause, Error, Result};

/// The superuser's login to the member at this address.
pub(super) fn login(address: &Address, password: &str) -> Result<Conninfo> {
    let port = address.port.to_string();
    let user = machine::account().name;
    let options = [
        ("host", address.host.as_str()),
        ("hostaddr", ""),
        ("port", &port),
        ("user", &user),
        ("password", password),
        ("dbname", "postgres"),
        ("target_session_attrs", "any"),
        ("connect_timeout", "3"),
    ];
    connection::with(&Conninfo::default(), &options)
}

/// A superuser's session with the working primary of this member's group.
pub(super) fn primary_of(member: Session) -> Result<Session> {
    let session = member.into_primary()?;
    superuser::require(&session.connection)?;
    if primary::is_primary(&session.connection) {
        return Ok(session);
    }
    Err(Error::new(format!("group \"{}\" has no primary", session.group)).hint("\"pg_ha status\" shows why."))
}

fn log_in(roster: &Roster, entry: &Entry, password: &str) -> Result<PeerState> {
    let session = Session::open(&login(&entry.address, password)?)?;
    let connection = &session.connection;
    connection.within(ANSWER_TIMEOUT, || {
        // A reinstalled primary waits until the group has replaced it.
        let sql = "SELECT node_name FROM ha.status \
                    WHERE group_name = $1 AND role = 'primary' AND state = 'running' AND node_name <> $2";
        let primary = connection.value(sql, &[&session.group, &roster.own.name])?;
        Ok(PeerState {
            cluster: connection.value("SELECT system_identifier FROM pg_control_system()", &[])?,
            is_primary: primary.as_ref() == Some(&session.name),
            is_ready: primary.is_some(),
            ..roster.state_of(entry, Stage::Member)
        })
    })
}

/// Why a login has failed, as the rest of a sentence about the member.
fn why_not(error: &Error) -> String {
    match error.cause {
        Cause::NotAdmitted => {
            "does not admit this host yet, which \"pg_ha up\" with this file on a member changes"
        }
        Cause::Rejected => "rejects the password",
        Cause::Unbound => "has a server without TLS or SCRAM",
        _ => "has no running member",
    }
    .to_owned()
}

/// Runs `work` for all at once, since each may wait for a timeout.
fn at_once<T: Sync>(items: &[T], work: impl Fn(&T) -> Answer + Sync) -> Vec<Answer> {
    thread::scope(|scope| {
        let threads = Vec::from_iter(items.iter().map(|item| scope.spawn(|| work(item))));
        // A missing answer would count as an empty host.
        let answers = threads.into_iter().map(|thread| thread.join());
        answers
            .map(|answer| answer.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

/// Which of the others run as members.
pub(super) fn look_for_group(roster: &Roster, password: &str) -> Vec<Answer> {
    at_once(&Vec::from_iter(roster.others()), |entry| {
        let state = if entry.is_witness {
            Err("is a witness".to_owned())
        } else {
            log_in(roster, entry, password).map_err(|error| why_not(&error))
        };
        (entry.address.clone(), state)
    })
}

/// Each other member with the key for the question to it.
pub(super) fn keys(roster: &Roster, password: &str) -> Vec<(Entry, Key)> {
    let others = roster.others();
    Vec::from_iter(others.map(|entry| (entry.clone(), Key::new(password, &entry.address))))
}

/// Asks the others whether they are empty. `logins` says what is known of those that do not listen.
pub(super) fn ask(
    roster: &Roster,
    keys: &[(Entry, Key)],
    founder: &Founder,
    logins: &[Answer],
) -> Vec<Answer> {
    at_once(keys, |(entry, key)| {
        let Ok(mut dialog) = Dialog::with_listener(&entry.address) else {
            let login = logins.iter().find(|(address, _)| *address == entry.address);
            let why = login
                .and_then(|(_, answer)| answer.clone().err())
                .unwrap_or_default();
            return (
                entry.address.clone(),
                Err(format!("{why}, and \"pg_ha up\" does not answer there")),
            );
        };
        let state = match question::ask(&mut dialog, key, founder, roster.list()) {
            Some(Reply::Empty) => Ok(roster.state_of(entry, Stage::Empty)),
            Some(Reply::OtherList) => Err("has a file with other members".to_owned()),
            Some(Reply::Promised(name)) => {
                Err(format!("has promised to join an earlier group of \"{name}\""))
            }
            Some(Reply::NotEmpty) => Err("is not empty".to_owned()),
            Some(Reply::Listening) => Err("listens for a running group".to_owned()),
            None => Err("has another password, or takes itself for another member".to_owned()),
        };
        (entry.address.clone(), state)
    })
}

/// Listens for the roll call, and replies to founders. It stores each promise before it gives it.
pub(super) fn listen(
    roster: &Roster,
    host: &Host,
    record: &Record,
    password: &str,
    unused: Option<&Server>,
) -> Result<Listener> {
    let key = Key::new(password, &roster.own.address);
    let own = roster.clone();
    let record = record.clone();
    let host = Mutex::new(host.clone());
    let answer = move |line: &str, dialog: &mut Dialog, hearing: &Hearing| {
        if line != question::OPENING {
            return;
        }
        question::answer(dialog, &key, |question| {
            let mut host = host.lock().unwrap_or_else(PoisonError::into_inner);
            // The owner may have removed the promise.
            host.promise = record.get(record::PROMISE).ok()?;
            host.caller = hearing.caller().cloned();
            host.has_listened = hearing.has_lasted();
            let reply = decision::reply(&host, &own, &question.founder, &question.list);
            if reply == Reply::Empty && host.promise.is_none() {
                record.set(record::PROMISE, &question.founder).ok()?;
            }
            Some(reply)
        });
    };
    Listener::start(&roster.own.address, unused, answer)
}
