//! `pg_ha_router`: the router and the HTTP server of a pg_ha node. The extension starts it, configures it and ends it.
//! It is a separate program so that its clients stay connected while the server restarts.

fn main() {
    pg_ha_router::exit(pg_ha_router::run_beside_server())
}
