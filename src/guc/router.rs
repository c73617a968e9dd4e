//! Settings of the router and the HTTP server.

use std::ffi::{CStr, CString};
use std::time::Duration;

use pg_ha_router_api::config::{Config, HttpConfig, PoolMode};
use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting, PostgresGucEnum};

use super::{milliseconds, text};
use crate::pg::config;

static ROUTER: GucSetting<RouterMode> = GucSetting::<RouterMode>::new(RouterMode::off);
static PORT: GucSetting<i32> = GucSetting::<i32>::new(0);
static READ_PORT: GucSetting<i32> = GucSetting::<i32>::new(0);
static POOL_SIZE: GucSetting<i32> = GucSetting::<i32>::new(20);
static POOL_LIMIT: GucSetting<i32> = GucSetting::<i32>::new(0);
static MAX_CLIENTS: GucSetting<i32> = GucSetting::<i32>::new(10_000);
static MAX_BACKENDS: GucSetting<i32> = GucSetting::<i32>::new(0);
static PROXY_NETWORKS: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static PIN: GucSetting<bool> = GucSetting::<bool>::new(false);
static THREADS: GucSetting<i32> = GucSetting::<i32>::new(0);
static DEFER_BEGIN: GucSetting<i32> = GucSetting::<i32>::new(2);
static WAIT_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(120_000);
static REFUSE_AFTER: GucSetting<i32> = GucSetting::<i32>::new(10_000);
static IDLE_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(600_000);
static MAX_LAG: GucSetting<i32> = GucSetting::<i32>::new(16 * 1024);
static SPLIT_READS: GucSetting<bool> = GucSetting::<bool>::new(false);
static READ_YOUR_WRITES: GucSetting<bool> = GucSetting::<bool>::new(true);
static KEEP_PLANS: GucSetting<bool> = GucSetting::<bool>::new(true);
static RETRY: GucSetting<bool> = GucSetting::<bool>::new(false);
static DRAIN_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(10_000);
static HTTP: GucSetting<bool> = GucSetting::<bool>::new(false);
static HTTP_PORT: GucSetting<i32> = GucSetting::<i32>::new(0);
static HTTP_ADDRESSES: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c"localhost"));
static HTTP_SSL: GucSetting<bool> = GucSetting::<bool>::new(false);
static HTTP_AUTH_FILE: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));

/// The values of `ha.router`.
#[derive(Clone, Copy, PartialEq, Eq, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
enum RouterMode {
    off,
    session,
    transaction,
}

pub(super) fn define() {
    define_router();
    define_pools();
    define_http();
}

fn define_port(
    name: &'static CStr,
    what: &'static CStr,
    default: &'static CStr,
    port: &'static GucSetting<i32>,
) {
    GucRegistry::define_int_guc(
        name,
        what,
        default,
        port,
        0,
        65_535,
        GucContext::Sighup,
        GucFlags::default(),
    );
}

fn define_router() {
    GucRegistry::define_enum_guc(
        c"ha.router",
        c"Starts the router, and sets for how long a client keeps its backend.",
        c"The router leads clients to the primary or to a standby, whichever member they connect to.",
        &ROUTER,
        GucContext::Sighup,
        GucFlags::default(),
    );
    define_port(
        c"ha.router_port",
        c"Sets the router's port for clients of the primary.",
        c"0 means the server's port plus 1000.",
        &PORT,
    );
    define_port(
        c"ha.router_read_port",
        c"Sets the router's port for clients of the standbys.",
        c"0 means the server's port plus 1001.",
        &READ_PORT,
    );
    GucRegistry::define_string_guc(
        c"ha.router_proxy_networks",
        c"Sets the networks whose connections to the router begin with a PROXY protocol header.",
        c"A comma-separated list such as 10.0.0.0/24. Hosts in them can claim any client address.",
        &PROXY_NETWORKS,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.router_threads",
        c"Sets the number of router threads that serve clients.",
        c"Each thread can use one processor core. 0 means a quarter of the usable cores, from one to eight.",
        &THREADS,
        0,
        64,
        GucContext::Postmaster,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.router_max_lag",
        c"Sets how far a standby may be behind the primary and still get reads from the router.",
        c"0 disables the limit.",
        &MAX_LAG,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_KB,
    );
    GucRegistry::define_bool_guc(
        c"ha.router_split_reads",
        c"Lets the router run read-only statements from its read-write port on standbys.",
        c"Set it for a role or a database.",
        &SPLIT_READS,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"ha.router_keep_plans",
        c"Lets a router's backends reuse the plans of unnamed statements.",
        c"A plan is kept only if it fits all values of the statement's parameters.",
        &KEEP_PLANS,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"ha.router_read_your_writes",
        c"Makes the router read only from standbys that have replayed the client's commits.",
        c"If off, a read may miss an earlier write of the same client.",
        &READ_YOUR_WRITES,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.switchover_drain_timeout",
        c"Sets how long a switchover or a restart waits for the routers' open transactions.",
        c"New transactions wait meanwhile. Those that are still open after this time fail.",
        &DRAIN_TIMEOUT,
        0,
        60_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
}

fn define_pools() {
    GucRegistry::define_int_guc(
        c"ha.router_pool_size",
        c"Sets the maximum number of backends that the router opens for each database, role and server.",
        c"Further clients wait for a free backend.",
        &POOL_SIZE,
        1,
        262_143,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.router_pool_limit",
        c"Sets the size of the router's pools for a role or a database.",
        c"0 means \"ha.router_pool_size\". Set it with ALTER ROLE or ALTER DATABASE.",
        &POOL_LIMIT,
        0,
        262_143,
        GucContext::Suset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.router_max_clients",
        c"Sets the maximum number of clients of the router.",
        c"Further clients are rejected.",
        &MAX_CLIENTS,
        1,
        1_000_000,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.router_max_backends",
        c"Sets the maximum number of backends that the router opens on one server.",
        c"0 means an even share of max_connections for each member's router.",
        &MAX_BACKENDS,
        0,
        262_143,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"ha.router_pin",
        c"Makes a client of the router keep its backend.",
        c"For sessions with state that the router cannot see. Set it for a role, a database or a session.",
        &PIN,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"ha.router_retry",
        c"Lets the router send a request again, once, if its server was lost and it has not committed.",
        c"The client must have nothing of its answer. If off, such a request fails with SQLSTATE 40001.",
        &RETRY,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.router_wait_timeout",
        c"Sets how long a client of the router waits for a backend.",
        c"This includes the wait for a new primary. 0 disables the timeout.",
        &WAIT_TIMEOUT,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.router_defer_begin",
        c"Sets how long the router keeps a BEGIN that it has answered.",
        c"It sends that BEGIN with the next request, which saves a round trip. 0 turns this off.",
        &DEFER_BEGIN,
        0,
        1000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.router_refuse_after",
        c"Sets the time without a majority after which the router refuses clients.",
        c"Drivers then try their next host. 0 means never.",
        &REFUSE_AFTER,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.router_idle_timeout",
        c"Sets the time after which the router closes an unused backend.",
        c"0 disables the timeout.",
        &IDLE_TIMEOUT,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
}

fn define_http() {
    GucRegistry::define_bool_guc(
        c"ha.http",
        c"Starts the HTTP server for health checks, metrics and the status page.",
        c"It only reports; nothing can be changed through it.",
        &HTTP,
        GucContext::Sighup,
        GucFlags::default(),
    );
    define_port(
        c"ha.http_port",
        c"Sets the port of the HTTP server.",
        c"0 means the server's port plus 1002.",
        &HTTP_PORT,
    );
    GucRegistry::define_string_guc(
        c"ha.http_listen_addresses",
        c"Sets the host names or IP addresses that the HTTP server listens on.",
        c"A comma-separated list, as in listen_addresses.",
        &HTTP_ADDRESSES,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"ha.http_ssl",
        c"Makes the HTTP server require TLS.",
        c"It uses the server's certificate, so ssl must be on.",
        &HTTP_SSL,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_string_guc(
        c"ha.http_auth_file",
        c"Sets the file with the user:password lines that the HTTP server accepts.",
        c"Role checks never need a password. If empty, nothing does.",
        &HTTP_AUTH_FILE,
        GucContext::Sighup,
        GucFlags::SUPERUSER_ONLY,
    );
}

/// Whether `ha.router` or `ha.http` is on, so that the program `pg_ha_router` must run.
pub(crate) fn router_is_wanted() -> bool {
    ROUTER.get() != RouterMode::off || HTTP.get()
}

/// `ha.http`.
pub(crate) fn http_is_on() -> bool {
    HTTP.get()
}

/// `ha.switchover_drain_timeout`.
pub(crate) fn switchover_drain_timeout() -> Duration {
    milliseconds(&DRAIN_TIMEOUT)
}

/// `ha.router_split_reads`.
pub(crate) fn router_split_reads() -> bool {
    config::value(&SPLIT_READS)
}

/// `ha.router_read_your_writes`.
pub(crate) fn router_read_your_writes() -> bool {
    config::value(&READ_YOUR_WRITES)
}

/// `ha.router_pool_limit`.
pub(crate) fn router_pool_limit() -> u32 {
    POOL_LIMIT.get().unsigned_abs()
}

/// `ha.router_retry`.
pub(crate) fn router_retry() -> bool {
    config::value(&RETRY)
}

/// `ha.router_pin`.
pub(crate) fn router_pin() -> bool {
    config::value(&PIN)
}

/// The entries of a comma-separated setting, without their quotes.
pub(crate) fn split_list(list: &str) -> Vec<String> {
    list.split(',')
        .map(|entry| entry.trim().trim_matches('"').to_owned())
        .filter(|entry| !entry.is_empty())
        .collect()
}

/// The part of the router's configuration that comes from these settings. `ha.http_auth_file` may be relative.
pub(crate) fn router_config(server_port: u16) -> Config {
    let number = |setting: &GucSetting<i32>| setting.get().unsigned_abs();
    let port = |setting: &GucSetting<i32>, offset: u32| match number(setting) {
        0 => u32::from(server_port) + offset,
        chosen => chosen,
    };
    Config {
        mode: match ROUTER.get() {
            RouterMode::off => PoolMode::Off,
            RouterMode::session => PoolMode::Session,
            RouterMode::transaction => PoolMode::Transaction,
        },
        port: port(&PORT, 1000),
        read_port: port(&READ_PORT, 1001),
        pool_size: number(&POOL_SIZE),
        max_clients: number(&MAX_CLIENTS),
        max_backends: number(&MAX_BACKENDS),
        proxy_networks: split_list(&text(&PROXY_NETWORKS).unwrap_or_default()),
        threads: number(&THREADS),
        defer_begin_ms: number(&DEFER_BEGIN).into(),
        wait_timeout_ms: number(&WAIT_TIMEOUT).into(),
        refuse_after_ms: number(&REFUSE_AFTER).into(),
        idle_timeout_ms: number(&IDLE_TIMEOUT).into(),
        max_lag_bytes: u64::from(number(&MAX_LAG)) << 10,
        split_reads: router_split_reads(),
        read_your_writes: router_read_your_writes(),
        server_port,
        http: HTTP.get().then(|| HttpConfig {
            listen_addresses: split_list(&text(&HTTP_ADDRESSES).unwrap_or_default()),
            port: port(&HTTP_PORT, 1002),
            ssl: HTTP_SSL.get(),
            auth_file: text(&HTTP_AUTH_FILE).unwrap_or_default(),
        }),
        ..Config::default()
    }
}

/// `ha.router_keep_plans`.
pub(crate) fn router_keeps_plans() -> bool {
    config::value(&KEEP_PLANS)
}
