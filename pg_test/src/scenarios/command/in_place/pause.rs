//! A measurement: how long an upgrade in place keeps a client from committing, beside plain `pg_upgrade --link`.

use std::sync::Arc;

use anyhow::{Context, Result};
use testkit::account::POSTGRES;
use testkit::writer::{self, Writer};

use super::super::machines::{DATA, Machines};
use super::{NEW_BIN, start_hosts, upgrade};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

/// pgbench's scale factor.
const SCALE: u32 = 3;

pub(super) fn small(stage: &Stage) -> Result<()> {
    measure(stage, SCALE)
}

pub(super) fn large(stage: &Stage) -> Result<()> {
    measure(stage, 10 * SCALE)
}

fn measure(stage: &Stage, scale: u32) -> Result<()> {
    let hosts = start_hosts(stage, 5)?;
    let steps = || {
        hosts.create_group()?;
        let password = hosts.password("shop").context("no password was generated")?;
        let plain = format!(
            "initdb -D /srv/old; {NEW_BIN}/initdb -D /srv/new
             for d in old new; do
                 echo \"listen_addresses = '*'\" >>/srv/$d/postgresql.conf; echo 'host all all all trust' >>/srv/$d/pg_hba.conf
             done
             pg_ctl -D /srv/old -l old.log start; createuser shop; createdb -O shop shop"
        );
        hosts.run(4, POSTGRES, &plain)?;
        // The seconds between two commits of a client, while a script runs on the server's host.
        let pause = |number: usize, port: u16, script: &str| -> Result<f64> {
            hosts.run(number, POSTGRES, &format!("pgbench -i -q -s {scale} shop"))?;
            hosts.sql(number, "shop", &format!("SET ROLE shop; {}", writer::TABLE))?;
            hosts.sql(number, "shop", "CHECKPOINT")?;
            let client = Arc::clone(hosts.host(5)?);
            let login = format!("host=db{number} port={port} dbname=shop user=shop password={password}");
            let writer = Writer::start_patient(move || client.command(POSTGRES, "psql"), login);
            let commits = || {
                let before = writer.acknowledged();
                wait::until("the client commits", TIMEOUT, || {
                    Ok(Probe::when(writer.acknowledged() > before, "none"))
                })
            };
            commits()?;
            writer.take_longest_gap();
            hosts.run(number, POSTGRES, script)?;
            commits()?;
            Ok(writer.take_longest_gap().as_secs_f64())
        };
        let by_hand = format!(
            "pg_ctl -D /srv/old stop
             {NEW_BIN}/pg_upgrade --link --jobs $(nproc) -b /usr/lib/postgresql/15/bin -d /srv/old -D /srv/new
             {NEW_BIN}/pg_ctl -D /srv/new -l new.log start"
        );
        let plain = pause(4, 5432, &by_hand)?;
        let ours = pause(1, 6432, &upgrade(DATA, "--link"))?;
        stage.measured(format!(
            "scale {scale}: the pause is {ours:.1} s, and {plain:.1} s with plain pg_upgrade --link"
        ));
        Ok(())
    };
    hosts.with_logs(steps())
}
