//! The router process: the state that its threads share, and the main thread's periodic work.

use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, Thread};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal};
use pg_ha_router_api::config::PoolMode;
use pg_ha_router_api::message::{PortStatus, SOCKET_FILE};
use pg_ha_router_api::status::Monitor;
use pg_ha_router_api::topology::Topology;

use crate::contact::Contact;
use crate::guest::GuestState;
use crate::host::{Host, lock};
use crate::http::observed::Observed;
use crate::listeners::Listeners;
use crate::postmaster::Postmaster;
use crate::proxy::Proxy;
use crate::watch::Watch;
use crate::{control, drain, http};

/// Between two rounds of the main thread, unless it is woken; and during a drain.
const TICK: Duration = Duration::from_secs(1);
const DRAIN_TICK: Duration = Duration::from_millis(50);

pub(crate) struct App {
    pub(crate) host: Arc<Host>,
    /// Set once `ha.router` has been on.
    pub(crate) proxy: OnceLock<Proxy>,
    pub(crate) http: http::Server,
    pub(crate) observed: Mutex<Observed>,
    pub(crate) ports: Mutex<Vec<PortStatus>>,
    pub(crate) contact: Contact,
    pub(crate) watch: Watch,
    pub(crate) guest_state: GuestState,
    pub(crate) postmaster: Postmaster,
    stopping: AtomicBool,
    main_thread: Thread,
}

impl App {
    /// Makes the main thread act on new settings at once.
    pub(crate) fn wake(&self) {
        self.main_thread.unpark();
    }

    pub(crate) fn stop(&self) {
        self.stopping.store(true, Release);
        self.wake();
    }

    pub(crate) fn notify_proxy(&self) {
        if let Some(proxy) = self.proxy.get() {
            proxy.changed();
        }
        self.wake();
    }

    pub(crate) fn route_by(&self, topology: Topology) {
        if self.contact.apply(Some(topology), &self.host) {
            self.notify_proxy();
        }
    }

    /// Acts on what time alone changes.
    fn check_contact(self: &Arc<Self>) {
        if let Some(dsns) = self.contact.take_silence() {
            self.watch.start(self, dsns);
        }
        if self.contact.apply(None, &self.host) {
            self.notify_proxy();
        }
    }
}

/// Starts a named thread that nothing waits for.
pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name(name.to_owned()).spawn(work).map(drop)
}

/// Serves until the postmaster exits or the agent says so. `last_failure` is why the previous router ended.
pub(crate) fn run(directory: &Path, postmaster: Postmaster, last_failure: Option<String>) -> io::Result<()> {
    prepare_process()?;
    let app = Arc::new(App {
        host: Arc::default(),
        proxy: OnceLock::new(),
        http: http::Server::default(),
        observed: Mutex::default(),
        ports: Mutex::default(),
        contact: Contact::default(),
        watch: Watch::default(),
        guest_state: GuestState::default(),
        postmaster,
        stopping: AtomicBool::new(false),
        main_thread: thread::current(),
    });
    if let Some(failure) = last_failure {
        app.host.log(format!("restarted after a failure: {failure}"));
    }
    control::listen(&app, directory)?;
    let watched = Arc::clone(&app);
    spawn("postmaster", move || {
        watched.postmaster.await_exit();
        watched.stop();
    })?;
    let mut listeners = Listeners::default();
    let mut last_topology = app.host.topology();
    while !app.stopping.load(Acquire) {
        app.check_contact();
        // The agent sends the settings first, and then the status.
        if !app.host.topology().members.is_empty() {
            let config = app.host.config();
            if config.mode != PoolMode::Off && app.proxy.get().is_none() {
                let proxy = Proxy::start(Arc::clone(&app.host))?;
                // The topology may have changed during the start.
                app.proxy.get_or_init(|| proxy).changed();
            }
            listeners.reconcile(&app, &config);
            app.guest_state.reconcile(&app);
            if config.http.is_some() {
                if lock(&app.observed).sample() {
                    app.http.demand.ask(&app.host, Monitor::Views);
                }
                app.http.demand.keep_doctor_running(&app.host);
            }
        }
        drain::report_if_only_callers_remain(&app, &last_topology);
        last_topology = app.host.topology();
        app.host.expire_logins();
        if last_topology.all_members().any(|member| member.drain.is_some()) {
            thread::sleep(DRAIN_TICK);
        } else {
            thread::park_timeout(TICK);
        }
    }
    let _absent = std::fs::remove_file(directory.join(SOCKET_FILE));
    Ok(())
}

fn prepare_process() -> io::Result<()> {
    SigSet::empty().thread_set_mask()?;
    // It was started as /proc/self/exe, so top would show "exe".
    nix::sys::prctl::set_name(c"pg_ha_router")?;
    // Without its keeper's lock, a second router could start.
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    prepare_to_serve()
}

pub(crate) fn prepare_to_serve() -> io::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    // Some sandboxes forbid it; the router then has fewer clients.
    let _raised = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    crate::system::save_addresses();
    pg_ha_routing::memory::set_size(crate::system::memory_size());
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        // The other threads would serve on without this one. The keeper or the service manager starts a new router.
        std::process::abort();
    }));
    Ok(())
}
