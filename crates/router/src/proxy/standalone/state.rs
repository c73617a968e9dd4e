//! The state of a standalone router: what it has learned about its group, and the identities of its clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Condvar, Mutex, Weak};

use pg_ha_router_api::config::Config;
use pg_ha_router_api::standalone::ServerReport;
use pg_ha_router_api::topology::{self, Member, Topology};
use pg_ha_routing::discovery::{Discovery, Endpoint, Fault, Seeds};
use pg_ha_routing::wire::SqlError;

use super::fault;
use super::identity::Identity;
use crate::host::lock;
use crate::proxy::backend::{Backend, Purpose};
use crate::proxy::shared::Shared;

pub(super) struct Standalone {
    pub(super) shared: Arc<Shared>,
    pub(super) state: Mutex<State>,
    pub(super) woken: Condvar,
    /// What the thread of an address runs.
    watch: fn(&Standalone, &Endpoint),
    /// It lasts as long as the process.
    this: Weak<Standalone>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) discovery: Discovery,
    /// The identities of the clients that are connected or logging in.
    pub(super) identities: Vec<Arc<Identity>>,
    /// The addresses that have a thread of the watch.
    pub(super) watched: BTreeSet<Endpoint>,
    /// Counts the reasons for those threads to act at once.
    pub(super) wakes: u64,
    /// Counts the times that clients have come to be without a primary.
    pub(super) outages: u64,
    pub(super) is_in_outage: bool,
    /// The checks of logins that are under way at each address.
    pub(super) checks: BTreeMap<Endpoint, usize>,
    /// When the health was last asked for.
    pub(super) health_asked_at: u64,
    /// The problem that the log has last named for each address.
    pub(super) logged: BTreeMap<Endpoint, String>,
}

impl State {
    pub(super) fn identities(&mut self) -> &[Arc<Identity>] {
        self.identities.retain(|identity| identity.is_claimed());
        &self.identities
    }

    /// Whether every client has a primary that begins transactions.
    pub(super) fn is_settled(&self) -> bool {
        let mut claimed = self.identities.iter().filter(|identity| identity.is_claimed());
        claimed.all(|identity| self.discovery.is_settled(&identity.database))
    }

    /// A sentence for each address that is of no use.
    pub(super) fn problems(&self) -> Vec<String> {
        let problems = self
            .discovery
            .problems()
            .filter(|(_, fault, _)| *fault != Fault::Refused);
        let members = self.discovery.topology().all_members();
        // A single server never names its address, and has a sentence already if the given one fails.
        let has_several = self
            .discovery
            .home()
            .is_some_and(|view| view.topology.members.len() > 1);
        let unlisted =
            members.filter(|member| has_several && member.host.is_empty() && !member.name.is_empty());
        problems
            .map(|(endpoint, _, error)| format!("Could not use {endpoint}: {}.", error.message))
            .chain(unlisted.map(|member| {
                format!(
                    "Node \"{}\" has no address that other hosts can use.",
                    member.name
                )
            }))
            .collect()
    }
}

impl Standalone {
    pub(super) fn start(
        shared: Arc<Shared>,
        seeds: Seeds,
        watch: fn(&Standalone, &Endpoint),
    ) -> Arc<Standalone> {
        let standalone = Arc::new_cyclic(|this| Standalone {
            shared,
            state: Mutex::default(),
            woken: Condvar::new(),
            watch,
            this: this.clone(),
        });
        standalone.update(|state, _| state.discovery = Discovery::new(seeds));
        standalone
    }

    /// Runs work that may block.
    pub(super) fn spawn(&self, work: impl FnOnce(&Standalone) + Send + 'static) {
        if let Some(this) = self.this.upgrade() {
            self.shared.spawn(move |_| work(&this));
        }
    }

    pub(super) fn wake(&self, state: &mut State) {
        state.wakes += 1;
        self.woken.notify_all();
    }

    /// Changes what is known, and routes by the result.
    pub(super) fn update<R>(&self, change: impl FnOnce(&mut State, u64) -> R) -> R {
        // Held until the host has the topology, so that an older one never overwrites a newer one.
        let mut state = lock(&self.state);
        let now = self.shared.now();
        let result = change(&mut state, now);
        state.discovery.update(now);
        for endpoint in state.discovery.endpoints() {
            if state.watched.insert(endpoint.clone()) {
                self.spawn(move |standalone| (standalone.watch)(standalone, &endpoint));
            }
        }
        let is_in_outage = !state.is_settled();
        if !std::mem::replace(&mut state.is_in_outage, is_in_outage) && is_in_outage {
            state.outages += 1;
            self.wake(&mut state);
        }
        self.log_problems(&mut state);
        let has_changed = self.configure(&state.discovery) | self.route_by(state.discovery.topology());
        drop(state);
        if has_changed {
            self.shared.refresh();
        }
        result
    }

    fn log_problems(&self, state: &mut State) {
        for (endpoint, fault, error) in state.discovery.problems() {
            if fault != Fault::Refused && state.logged.get(endpoint) != Some(&error.message) {
                state.logged.insert(endpoint.clone(), error.message.clone());
                let line = format!("could not use {endpoint}: {}. {}", error.message, error.hint);
                self.shared.host.log(line.trim_end());
            }
        }
    }

    /// Takes the settings that depend on the server. Returns whether that is a change.
    fn configure(&self, discovery: &Discovery) -> bool {
        let config = self.shared.host.config();
        let Some(view) = discovery.home() else {
            return false;
        };
        let differs =
            (config.max_backends, &config.server_version) != (view.connections, &view.server_version);
        if differs {
            self.shared.host.set_config(Config {
                max_backends: view.connections,
                server_version: view.server_version.clone(),
                ..Config::clone(&config)
            });
        }
        differs
    }

    /// Returns whether that is a change.
    fn route_by(&self, topology: &Topology) -> bool {
        let (host, before) = (&self.shared.host, self.shared.host.topology());
        let groups = |all: &Topology| {
            let groups = std::iter::once(all).chain(all.moved.as_ref().map(|moved| &moved.to));
            let primary =
                |group: &Topology| Some((group.primary?, Endpoint::of(group.member(group.primary?)?)?));
            groups
                .map(|group| (group.group.clone(), primary(group)))
                .collect::<Vec<_>>()
        };
        let known = groups(&before);
        for news in groups(topology)
            .into_iter()
            .filter(|group| !known.contains(group))
        {
            host.log(match news {
                (group, Some((id, endpoint))) => {
                    let name = topology.member(id).map_or("", |member| &member.name);
                    format!("the primary of group \"{group}\" is node \"{name}\" at {endpoint}")
                }
                (group, None) => format!("no primary of group \"{group}\" is known"),
            });
        }
        let other = topology.moved.as_ref();
        other.is_some_and(|moved| host.set_other_group(moved.to.clone()))
            | host.set_topology(topology.clone())
    }

    /// Takes a report that has come from this address. An error means that the server is of no use.
    pub(super) fn note_answer(
        &self,
        endpoint: &Endpoint,
        report: Option<&ServerReport>,
    ) -> Result<(), (Fault, SqlError)> {
        let view = report
            .and_then(|report| report.view.clone())
            .ok_or_else(fault::no_view)?;
        self.update(|state, now| {
            let noted = state.discovery.note_view(Some(endpoint), view, now);
            if noted.is_ok() && state.logged.remove(endpoint).is_some() {
                self.shared.host.log(format!("{endpoint} answers again"));
            }
            noted
        })
    }

    pub(super) fn note_fault(&self, endpoint: &Endpoint, (fault, error): (Fault, SqlError)) -> SqlError {
        self.update(|state, now| {
            state.discovery.note_fault(endpoint, fault, error.clone(), now);
            // With clients, the views of a single server are old during any long query, and its role may have no
            // connection to spare for a new one.
            if fault == Fault::Refused && !state.identities().iter().any(|it| it.is_accepted()) {
                state.discovery.forget_outdated(now);
            }
        });
        error
    }

    /// A client has waited for this member, so the router asks it even if it is the primary.
    pub(super) fn suspect(&self, node: u32) {
        let mut state = lock(&self.state);
        if state.discovery.suspect(node, self.shared.now()) {
            self.wake(&mut state);
        }
    }

    /// Learns from an attempt to open a backend, and refuses one on a server that is not the intended one.
    pub(super) fn accept(
        &self,
        member: &Member,
        purpose: Purpose,
        opened: Result<Box<Backend>, SqlError>,
    ) -> Result<Box<Backend>, SqlError> {
        let endpoint = Endpoint::of(member).unwrap_or_default();
        let opened = opened
            .map_err(|error| {
                fault::classify(member, lock(&self.state).discovery.is_primary(&endpoint), error)
            })
            .and_then(|backend| {
                self.note_answer(&endpoint, backend.link.server_report.as_deref())?;
                Ok(backend)
            });
        if purpose == Purpose::Check {
            return opened.map_err(|fault| self.note_fault(&endpoint, fault));
        }
        let mut backend = opened.map_err(|(fault, error)| {
            if fault != Fault::Refused {
                self.suspect(member.id);
            }
            error
        })?;
        let ServerReport { state, view } = *backend.link.server_report.take().unwrap_or_default();
        if view.is_none_or(|view| view.topology.local != topology::id_within_group(member.id)) {
            return Err(SqlError::new("57P03", "another member answers at its address"));
        }
        if purpose != Purpose::Listener && !state.is_open() {
            return Err(SqlError::new("57P03", "the server begins no transactions now"));
        }
        Ok(backend)
    }
}
