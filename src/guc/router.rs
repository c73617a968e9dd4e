//! Settings of the router and the HTTP server.

use std::time::Duration;

use pg_ha_router_api::config::{Config, HttpConfig, PoolMode};
use pgrx::guc::{GucSetting, PostgresGucEnum};

use super::text;

settings! {
    ROUTER: enum(RouterMode) = RouterMode::off, c"ha.router", Sighup,
        c"Starts the router, and sets for how long a client keeps its backend.",
        c"The router leads clients to the primary or to a standby, whichever member they connect to.";

    PORT: int(0, 65_535) = 0, c"ha.router_port", Sighup,
        c"Sets the router's port for clients of the primary.",
        c"0 means the server's port plus 1000.";

    READ_PORT: int(0, 65_535) = 0, c"ha.router_read_port", Sighup,
        c"Sets the router's port for clients of the standbys.",
        c"0 means the server's port plus 1001.";

    PROXY_NETWORKS: text = Some(c""), c"ha.router_proxy_networks", Sighup,
        c"Sets the networks whose connections to the router begin with a PROXY protocol header.",
        c"A comma-separated list such as 10.0.0.0/24. Hosts in them can claim any client address.";

    THREADS: int(0, 64) = 0, c"ha.router_threads", Postmaster,
        c"Sets the number of router threads that serve clients.",
        c"Each thread can use one processor core. 0 means a quarter of the usable cores, from one to eight.";

    MAX_LAG: int(0, i32::MAX) = 16 * 1024, c"ha.router_max_lag", Sighup | UNIT_KB,
        c"Sets how far a standby may be behind the primary and still get reads from the router.",
        c"0 disables the limit.";

    SPLIT_READS: bool = false, c"ha.router_split_reads", Userset,
        c"Lets the router run read-only statements from its read-write port on standbys.",
        c"Set it for a role or a database."
        => router_split_reads: bool;

    KEEP_PLANS: bool = true, c"ha.router_keep_plans", Userset,
        c"Lets a router's backends reuse the plans of unnamed statements.",
        c"A plan is kept only if it fits all values of the statement's parameters."
        => router_keeps_plans: bool;

    READ_YOUR_WRITES: bool = true, c"ha.router_read_your_writes", Userset,
        c"Makes the router read only from standbys that have replayed the client's commits.",
        c"If off, a read may miss an earlier write of the same client."
        => router_read_your_writes: bool;

    DRAIN_TIMEOUT: int(0, 60_000) = 10_000, c"ha.switchover_drain_timeout", Sighup | UNIT_MS,
        c"Sets how long a switchover or a restart waits for the routers' open transactions.",
        c"New transactions wait meanwhile. Those that are still open after this time fail."
        => switchover_drain_timeout: Duration;

    POOL_SIZE: int(1, 262_143) = 20, c"ha.router_pool_size", Sighup,
        c"Sets the maximum number of backends that the router opens for each database, role and server.",
        c"Further clients wait for a free backend.";

    POOL_LIMIT: int(0, 262_143) = 0, c"ha.router_pool_limit", Suset,
        c"Sets the size of the router's pools for a role or a database.",
        c"0 means \"ha.router_pool_size\". Set it with ALTER ROLE or ALTER DATABASE."
        => router_pool_limit: u32;

    MAX_CLIENTS: int(1, 1_000_000) = 10_000, c"ha.router_max_clients", Sighup,
        c"Sets the maximum number of clients of the router.",
        c"Further clients are rejected.";

    MAX_BACKENDS: int(0, 262_143) = 0, c"ha.router_max_backends", Sighup,
        c"Sets the maximum number of backends that the router opens on one server.",
        c"0 means an even share of max_connections for each member's router.";

    PIN: bool = false, c"ha.router_pin", Userset,
        c"Makes a client of the router keep its backend.",
        c"For sessions with state that the router cannot see. Set it for a role, a database or a session."
        => router_pin: bool;

    RETRY: bool = false, c"ha.router_retry", Userset,
        c"Lets the router send a request again, once, if its server was lost and it has not committed.",
        c"The client must have nothing of its answer. If off, such a request fails with SQLSTATE 40001."
        => router_retry: bool;

    WAIT_TIMEOUT: int(0, i32::MAX) = 120_000, c"ha.router_wait_timeout", Sighup | UNIT_MS,
        c"Sets how long a client of the router waits for a backend.",
        c"This includes the wait for a new primary. 0 disables the timeout.";

    DEFER_BEGIN: int(0, 1000) = 2, c"ha.router_defer_begin", Sighup | UNIT_MS,
        c"Sets how long the router keeps a BEGIN that it has answered.",
        c"It sends that BEGIN with the next request, which saves a round trip. 0 turns this off.";

    REFUSE_AFTER: int(0, i32::MAX) = 10_000, c"ha.router_refuse_after", Sighup | UNIT_MS,
        c"Sets the time without a majority after which the router refuses clients.",
        c"Drivers then try their next host. 0 means never.";

    IDLE_TIMEOUT: int(0, i32::MAX) = 600_000, c"ha.router_idle_timeout", Sighup | UNIT_MS,
        c"Sets the time after which the router closes an unused backend.",
        c"0 disables the timeout.";

    HTTP: bool = false, c"ha.http", Sighup,
        c"Starts the HTTP server for health checks, metrics and the status page.",
        c"It only reports; nothing can be changed through it."
        => http_is_on: bool;

    HTTP_PORT: int(0, 65_535) = 0, c"ha.http_port", Sighup,
        c"Sets the port of the HTTP server.",
        c"0 means the server's port plus 1002.";

    HTTP_ADDRESSES: text = Some(c"localhost"), c"ha.http_listen_addresses", Sighup,
        c"Sets the host names or IP addresses that the HTTP server listens on.",
        c"A comma-separated list, as in listen_addresses.";

    HTTP_SSL: bool = false, c"ha.http_ssl", Sighup,
        c"Makes the HTTP server require TLS.",
        c"It uses the server's certificate, so ssl must be on.";

    HTTP_AUTH_FILE: text = Some(c""), c"ha.http_auth_file", Sighup | SUPERUSER_ONLY,
        c"Sets the file with the user:password lines that the HTTP server accepts.",
        c"Role checks never need a password. If empty, nothing does.";
}

/// The values of `ha.router`.
#[derive(Clone, Copy, PartialEq, Eq, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
enum RouterMode {
    off,
    session,
    transaction,
}

/// Whether `ha.router` or `ha.http` is on, so that the program `pg_ha_router` must run.
pub(crate) fn router_is_wanted() -> bool {
    ROUTER.get() != RouterMode::off || HTTP.get()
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
