//! The host: the proxy's view of its server. It holds the settings and the topology, and passes questions and log lines
//! to the agent. While the server restarts there is no agent, and they wait here.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use pg_ha_model::calendar;
use pg_ha_router_api::changes;
use pg_ha_router_api::config::Config;
use pg_ha_router_api::login::{LoginQuestion, LoginVerdict};
use pg_ha_router_api::message::FromRouter;
use pg_ha_router_api::topology::{Moved, Topology};
use pg_ha_routing::verdicts::{Cache, Queue, Stamp};

use crate::system::SharedWord;

/// The most log lines that wait for an agent; the oldest are dropped.
const MAX_WAITING_LINES: usize = 1000;

/// The port through which a client came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortKind {
    ReadWrite,
    Read,
}

type Answer = Box<dyn FnOnce(LoginVerdict) + Send>;

struct PendingLogin {
    answer: Answer,
    since: Instant,
}

#[derive(Default)]
struct Outbox {
    /// The queue of the thread that writes to the agent.
    agent: Option<SyncSender<FromRouter>>,
    logins: Queue<PendingLogin>,
    verdicts: Cache,
    /// The server's counter of changes, while there is an agent.
    changes: Option<SharedWord>,
    /// How many configurations have come.
    configuration: u64,
    lines: VecDeque<String>,
    /// The last fulfilled drain request of each member.
    drained: BTreeMap<u32, u64>,
}

impl Outbox {
    fn stamp(&self) -> Option<Stamp> {
        Some(Stamp {
            configuration: self.configuration,
            generation: changes::generation(self.changes.as_ref()?.load())?,
        })
    }

    fn ask(&mut self, question: &LoginQuestion) {
        let stamp = self.stamp();
        if let Some(agent) = &self.agent {
            self.logins.ask(question, stamp, |number| {
                agent
                    .try_send(FromRouter::Login(number, Box::new(question.clone())))
                    .is_ok()
            });
        }
    }

    fn send(&self, message: FromRouter) -> bool {
        self.agent
            .as_ref()
            .is_some_and(|agent| agent.try_send(message).is_ok())
    }
}

#[derive(Default)]
pub(crate) struct Host {
    config: Mutex<Arc<Config>>,
    topology: Mutex<Arc<Topology>>,
    outbox: Mutex<Outbox>,
    closing: AtomicBool,
    stopping: AtomicBool,
    /// There is no server, so no agent will ever come.
    is_standalone: bool,
}

/// A panic aborts the process, so no lock is ever poisoned.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Microseconds since 1970.
pub(crate) fn wall_time() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_micros() as i64
}

impl Host {
    pub(crate) fn standalone(config: Config) -> Host {
        Host {
            config: Mutex::new(Arc::new(config)),
            is_standalone: true,
            ..Host::default()
        }
    }

    /// Notes that the server is about to stop. Returns false if that was known.
    pub(crate) fn close(&self) -> bool {
        !self.closing.swap(true, Relaxed)
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Relaxed)
    }

    /// Notes that a standalone router will close soon, so that load balancers turn away.
    pub(crate) fn announce_stop(&self) {
        self.stopping.store(true, Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Relaxed)
    }

    pub(crate) fn config(&self) -> Arc<Config> {
        Arc::clone(&lock(&self.config))
    }

    pub(crate) fn topology(&self) -> Arc<Topology> {
        Arc::clone(&lock(&self.topology))
    }

    /// Asks the server about a client. `answer` runs on the control thread, or is dropped after
    /// `authentication_timeout`. Returns the question's number.
    pub(crate) fn ask(&self, question: &LoginQuestion, answer: Answer) -> u64 {
        let (mut outbox, since) = (lock(&self.outbox), Instant::now());
        let number = outbox.logins.add(question, PendingLogin { answer, since });
        outbox.ask(question);
        number
    }

    /// The verdict on a login, for a thread that may block. None if there is no agent, or it does not answer in time.
    pub(crate) fn decide(&self, question: &LoginQuestion, limit: Duration) -> Option<LoginVerdict> {
        lock(&self.outbox).agent.as_ref()?;
        let (sender, receiver) = std::sync::mpsc::channel();
        let number = self.ask(question, Box::new(move |verdict| _ = sender.send(verdict)));
        receiver
            .recv_timeout(limit)
            .inspect_err(|_| self.withdraw(number))
            .ok()
    }

    /// None while the router cannot tell whether rights have changed.
    pub(crate) fn stamp(&self) -> Option<Stamp> {
        lock(&self.outbox).stamp()
    }

    /// The verdict on an equal login, if the server would give it again.
    pub(crate) fn recall(&self, question: &LoginQuestion) -> Option<LoginVerdict> {
        let outbox = lock(&self.outbox);
        outbox
            .verdicts
            .get(question, outbox.stamp()?, wall_time())
            .cloned()
    }

    /// Drops a question, unless it has been answered.
    pub(crate) fn withdraw(&self, number: u64) {
        lock(&self.outbox).logins.remove(number);
    }

    /// Reports that no transaction is open on the member `node`, which has made this drain request.
    pub(crate) fn drained(&self, node: u32, request: u64) {
        let mut outbox = lock(&self.outbox);
        if outbox.drained.insert(node, request) != Some(request) {
            outbox.send(FromRouter::Drained(request));
        }
    }

    /// Writes a line to the server log, or without a server to standard error.
    pub(crate) fn log(&self, message: impl Into<String>) {
        if self.is_standalone {
            let (time, line) = (
                calendar::format(wall_time(), ' '),
                message.into().replace(char::is_control, " "),
            );
            // A log that nothing reads must not end the router.
            _ = io::stderr().write_all(format!("{time} UTC pg_ha router: {line}\n").as_bytes());
            return;
        }
        let (mut outbox, line) = (lock(&self.outbox), message.into());
        if outbox.agent.is_some() {
            outbox.send(FromRouter::Log(line));
        } else {
            if outbox.lines.len() >= MAX_WAITING_LINES {
                outbox.lines.pop_front();
            }
            outbox.lines.push_back(line);
        }
    }

    pub(crate) fn set_config(&self, config: Config) {
        let changes = config.changes_file.as_deref().and_then(|path| {
            SharedWord::open(path)
                .inspect_err(|error| {
                    self.log(format!(
                        "logins are not cached: could not map \"{path}\": {error}"
                    ))
                })
                .ok()
        });
        *lock(&self.config) = Arc::new(config);
        let mut outbox = lock(&self.outbox);
        outbox.changes = changes;
        outbox.configuration += 1;
    }

    /// The drain requests that were fulfilled last, one for each member that has made any.
    pub(crate) fn drained_requests(&self) -> Vec<u64> {
        lock(&self.outbox).drained.values().copied().collect()
    }

    /// Sets the view of the group that clients were moved to. Returns whether it differs from the old one.
    pub(crate) fn set_other_group(&self, other: Topology) -> bool {
        let mut current = lock(&self.topology);
        let is_news = |moved: &Moved| moved.to.group == other.group && moved.to != other;
        let changes = current.moved.as_deref().is_some_and(is_news);
        if changes && let Some(moved) = &mut Arc::make_mut(&mut current).moved {
            moved.to = other;
        }
        changes
    }

    /// Sets the view of the own group. Returns whether it differs from the old one.
    pub(crate) fn set_topology(&self, mut new: Topology) -> bool {
        let mut current = lock(&self.topology);
        if let (Some(moved), Some(known)) = (&mut new.moved, &current.moved)
            && moved.to.group == known.to.group
        {
            moved.to.clone_from(&known.to);
        }
        let changes = **current != new;
        if changes {
            *current = Arc::new(new);
        }
        changes
    }

    /// Sends a message if there is an agent. Returns whether it did.
    pub(crate) fn send(&self, message: FromRouter) -> bool {
        lock(&self.outbox).send(message)
    }

    /// Sends what has waited for this agent.
    pub(crate) fn attach(&self, agent: SyncSender<FromRouter>) {
        let topology = self.topology();
        let mut outbox = lock(&self.outbox);
        outbox.agent = Some(agent);
        while let Some(line) = outbox.lines.pop_front() {
            outbox.send(FromRouter::Log(line));
        }
        for question in outbox.logins.restart() {
            outbox.ask(&question);
        }
        // The last agent may have exited before it read these reports.
        for member in &topology.members {
            if let Some(request) = member
                .drain
                .filter(|id| outbox.drained.get(&member.id) == Some(id))
            {
                outbox.send(FromRouter::Drained(request));
            }
        }
    }

    pub(crate) fn detach(&self) {
        let mut outbox = lock(&self.outbox);
        (outbox.agent, outbox.changes) = (None, None);
    }

    pub(crate) fn deliver(&self, number: u64, verdict: &LoginVerdict) {
        let mut outbox = lock(&self.outbox);
        let Some((question, stamp, logins)) = outbox.logins.answer(number) else {
            return;
        };
        if let Some(stamp) = stamp {
            outbox.verdicts.put(&question, stamp, verdict);
        }
        // For the equal logins that have arrived meanwhile.
        outbox.ask(&question);
        drop(outbox);
        for login in logins {
            (login.answer)(verdict.clone());
        }
    }

    /// Drops the questions whose clients have timed out, and old verdicts.
    pub(crate) fn expire_logins(&self) {
        let timeout = Duration::from_millis(self.config().authentication_timeout_ms);
        let mut outbox = lock(&self.outbox);
        outbox.logins.expire(|login| login.since.elapsed() > timeout);
        outbox.verdicts.expire(wall_time());
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_withdrawn_question_does_not_wait_for_the_agent() {
        let question = LoginQuestion {
            address: Ipv4Addr::LOCALHOST.into(),
            user: Vec::new(),
            database: Vec::new(),
            tls: false,
            certificate: None,
            own_address: Ipv4Addr::LOCALHOST.into(),
        };
        let host = Host::default();
        let [waiting, gone] = [(); 2].map(|()| host.ask(&question, Box::new(drop)));
        host.withdraw(gone);
        let (agent, messages) = std::sync::mpsc::sync_channel(4);
        host.attach(agent);
        let asked: Vec<_> = messages.try_iter().collect();
        assert!(matches!(asked[..], [FromRouter::Login(number, _)] if number == waiting));
    }
}
