//! The verdicts on logins: those that may be used again, and the clients that wait for one.
//!
//! Equal logins share a question, but only one that is sent after they arrived. So none gets an answer that is older than
//! a change which it could know of.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_router_api::login::{LoginQuestion, LoginVerdict};

/// Anybody can make up names, so the cache starts again at this size.
const MAX_KNOWN: usize = 4096;

/// A state of the server's rules, roles and databases. It never comes back after a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    /// Counts reloads and agents.
    pub configuration: u64,
    /// See [`pg_ha_router_api::changes::generation`].
    pub generation: u64,
}

/// Verdicts that hold while their stamp does. Times are microseconds since 1970, like those of `VALID UNTIL`.
#[derive(Default)]
pub struct Cache(BTreeMap<LoginQuestion, (Stamp, LoginVerdict)>);

fn is_reusable(verdict: &LoginVerdict, now: i64) -> bool {
    verdict.reusable_until.is_some_and(|until| now < until)
}

impl Cache {
    /// The verdict for a login that arrives at this stamp.
    pub fn get(&self, question: &LoginQuestion, stamp: Stamp, now: i64) -> Option<&LoginVerdict> {
        let (asked_at, verdict) = self.0.get(question)?;
        (*asked_at == stamp && is_reusable(verdict, now)).then_some(verdict)
    }

    /// Keeps a verdict if it allows that. `stamp` was read before its question was sent.
    pub fn put(&mut self, question: &LoginQuestion, stamp: Stamp, verdict: &LoginVerdict) {
        if verdict.reusable_until.is_some() {
            if self.0.len() >= MAX_KNOWN {
                self.0.clear();
            }
            self.0.insert(question.clone(), (stamp, verdict.clone()));
        }
    }

    /// Forgets old verdicts, and with them the stored passwords.
    pub fn expire(&mut self, now: i64) {
        self.0.retain(|_, (_, verdict)| is_reusable(verdict, now));
    }
}

/// The clients that wait, each with a growing number. A question has the number of the last one that it is asked for.
pub struct Queue<C> {
    clients: BTreeMap<u64, (LoginQuestion, C)>,
    equals: BTreeMap<LoginQuestion, BTreeSet<u64>>,
    /// The questions that await their answers, by number and by content.
    sent: BTreeMap<u64, LoginQuestion>,
    stamps: BTreeMap<LoginQuestion, Option<Stamp>>,
    last_number: u64,
}

impl<C> Default for Queue<C> {
    fn default() -> Self {
        Queue {
            clients: BTreeMap::new(),
            equals: BTreeMap::new(),
            sent: BTreeMap::new(),
            stamps: BTreeMap::new(),
            last_number: 0,
        }
    }
}

impl<C> Queue<C> {
    /// Returns the client's number.
    pub fn add(&mut self, question: &LoginQuestion, client: C) -> u64 {
        self.last_number += 1;
        self.equals
            .entry(question.clone())
            .or_default()
            .insert(self.last_number);
        self.clients.insert(self.last_number, (question.clone(), client));
        self.last_number
    }

    /// Takes a client out, if it still waits.
    pub fn remove(&mut self, number: u64) -> Option<C> {
        let (question, client) = self.clients.remove(&number)?;
        let equals = self.equals.get_mut(&question)?;
        equals.remove(&number);
        if equals.is_empty() {
            self.equals.remove(&question);
        }
        Some(client)
    }

    /// Drops the oldest clients for as long as `is_late`.
    pub fn expire(&mut self, is_late: impl Fn(&C) -> bool) {
        while let Some((&number, (_, client))) = self.clients.first_key_value()
            && is_late(client)
        {
            self.remove(number);
        }
    }

    /// Sends a question if a client waits for it and no equal one is under way. `send` tells whether it could.
    pub fn ask(&mut self, question: &LoginQuestion, stamp: Option<Stamp>, send: impl FnOnce(u64) -> bool) {
        if let Some(&number) = self.equals.get(question).and_then(BTreeSet::last)
            && !self.stamps.contains_key(question)
            && send(number)
        {
            self.sent.insert(number, question.clone());
            self.stamps.insert(question.clone(), stamp);
        }
    }

    /// The question that an answer belongs to, its stamp, and the clients that get the answer.
    pub fn answer(&mut self, number: u64) -> Option<(LoginQuestion, Option<Stamp>, Vec<C>)> {
        let question = self.sent.remove(&number)?;
        let stamp = self.stamps.remove(&question).flatten();
        let equals = self.equals.get(&question).into_iter();
        let earlier: Vec<u64> = equals
            .flat_map(|equals| equals.range(..=number))
            .copied()
            .collect();
        let clients = earlier
            .into_iter()
            .filter_map(|number| self.remove(number))
            .collect();
        Some((question, stamp, clients))
    }

    /// Gives up on the answers that are owed. Returns the questions to ask again.
    pub fn restart(&mut self) -> Vec<LoginQuestion> {
        self.sent.clear();
        self.stamps.clear();
        self.equals.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use core::net::Ipv4Addr;

    use super::*;

    fn question(user: &str) -> LoginQuestion {
        LoginQuestion {
            address: Ipv4Addr::LOCALHOST.into(),
            user: user.into(),
            database: Vec::new(),
            tls: false,
            certificate: None,
            own_address: Ipv4Addr::LOCALHOST.into(),
        }
    }

    fn ask(queue: &mut Queue<char>, user: &str) -> Option<u64> {
        let mut sent = None;
        queue.ask(&question(user), None, |number| sent.replace(number).is_none());
        sent
    }

    #[test]
    fn equal_logins_share_only_a_question_that_follows_them() {
        let mut queue = Queue::default();
        let sent = [("ann", 'a'), ("ann", 'b'), ("bob", 'c'), ("ann", 'd')].map(|(user, client)| {
            queue.add(&question(user), client);
            ask(&mut queue, user)
        });
        assert_eq!(sent, [Some(1), None, Some(3), None]);
        assert_eq!(queue.answer(1).unwrap().2, ['a']);
        assert_eq!(ask(&mut queue, "ann"), Some(4));
        assert_eq!(queue.answer(4).unwrap().2, ['b', 'd']);
        assert_eq!(ask(&mut queue, "ann"), None);
        assert_eq!(queue.restart(), [question("bob")]);
        assert_eq!(ask(&mut queue, "bob"), Some(3));
    }

    #[test]
    fn a_client_that_leaves_does_not_strand_those_behind_it() {
        let mut queue = Queue::default();
        let first = queue.add(&question("ann"), 'a');
        ask(&mut queue, "ann");
        queue.remove(first);
        let second = queue.add(&question("ann"), 'b');
        assert!(queue.answer(first).unwrap().2.is_empty());
        assert_eq!(ask(&mut queue, "ann"), Some(second));
    }
}
