//! The clients of the router benchmarks.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use devkit::{apt, process};
use testkit::instance::Instance;
use testkit::{application, drivers};

use super::PASSWORD;
use crate::Site;
use crate::figures::tps;

/// A web request's transaction. `psycopg_rate.py` has the same.
const SHORT_TRANSACTION: &str = "\\set aid random(1, 100000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = :aid;
COMMIT;
";

/// A program that runs transactions.
#[derive(Debug)]
pub(super) enum Client {
    /// With these options.
    Pgbench(Vec<String>),
    Psycopg {
        python: PathBuf,
    },
    NodePostgres {
        script: PathBuf,
        /// A JSON array.
        queries: String,
    },
}

impl Client {
    pub(super) fn pgbench(options: &[&str]) -> Self {
        Self::Pgbench(options.iter().map(|option| (*option).to_owned()).collect())
    }

    /// Runs these queries in turn. Each has the parameter `:id`.
    pub(super) fn node_postgres(site: &Site<'_>, queries: &[&str]) -> Result<Self> {
        Ok(Self::NodePostgres {
            script: drivers::beside_node_modules("node_postgres_rate.ts", site.directory)?,
            queries: serde_json::to_string(queries)?.replace(":id", "$1"),
        })
    }

    /// pgbench and psycopg with their names, both for `BEGIN`, one `UPDATE` and `COMMIT`.
    pub(super) fn short_transactions(site: &Site<'_>) -> Result<[(&'static str, Self); 2]> {
        if !application::is_available() {
            apt::install(&[application::PACKAGE])?;
        }
        let script = site.directory.join("short_transaction.sql");
        std::fs::write(&script, SHORT_TRANSACTION)?;
        let python = application::django()?;
        Ok([
            ("pgbench", Self::pgbench(&["-f", &script.to_string_lossy()])),
            ("psycopg", Self::Psycopg { python }),
        ])
    }

    /// Runs `each` transactions on each of `clients` connections, and returns the transactions a second.
    pub(super) fn run(&self, server: &Instance, dsn: &str, clients: usize, each: usize) -> Result<f64> {
        let mut command = match self {
            Self::Pgbench(options) => {
                let mut pgbench = server.client("pgbench");
                pgbench.args(["-n", &format!("-c{clients}"), &format!("-t{each}")]);
                pgbench.args(options);
                pgbench
            }
            Self::Psycopg { python } => {
                let mut psycopg = Command::new(python);
                psycopg
                    .arg(drivers::source("psycopg_rate.py"))
                    .args([clients.to_string(), each.to_string()]);
                psycopg
            }
            Self::NodePostgres { script, queries } => {
                let mut node = application::node_program("node");
                node.arg(script)
                    .args([&clients.to_string(), &each.to_string(), queries]);
                node
            }
        };
        let output = process::trimmed_output(command.env("PGPASSWORD", PASSWORD).arg(dsn))?;
        tps(&output)
    }
}
