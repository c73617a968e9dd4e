//! `pg_ha router`: a router with no server beside it.

use std::path::PathBuf;

use clap::Args;
use pg_ha_router::standalone::{self, ListenAddress};

use crate::terminal::error::{Error, Result};

#[derive(Debug, Args)]
pub(crate) struct RouterOptions {
    /// Members of the group: hosts such as db1,db2:5433, or a connection string without a password
    #[arg(long, value_name = "HOSTS")]
    from: String,
    /// Where clients of the primary connect; the next port leads to the standbys
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:6432")]
    listen: ListenAddress,
    /// Where the health check and the metrics are [default: 127.0.0.1, two ports above --listen]
    #[arg(long, value_name = "ADDRESS:PORT")]
    http: Option<ListenAddress>,
    /// The certificate for TLS, which clients on other hosts need
    #[arg(long, value_name = "FILE", requires = "ssl_key_file")]
    ssl_cert_file: Option<PathBuf>,
    /// Its private key
    #[arg(long, value_name = "FILE", requires = "ssl_cert_file")]
    ssl_key_file: Option<PathBuf>,
    /// How long a BEGIN that the router has answered waits for the next request; 0 turns that off
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(..=1000))]
    defer_begin: u64,
    /// How many threads serve clients; 0 means a quarter of the cores, from one to eight
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=64))]
    threads: u32,
}

pub(crate) fn run(options: &RouterOptions) -> Result<()> {
    standalone::run(&standalone::Options {
        from: options.from.clone(),
        listen: options.listen.clone(),
        http: options.http.clone(),
        defer_begin_ms: options.defer_begin,
        threads: options.threads,
        tls: options.ssl_cert_file.clone().zip(options.ssl_key_file.clone()),
    })
    .map_err(Error::new)
}
