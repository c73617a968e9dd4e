//! A group of containers that a file describes.

use anyhow::{Result, ensure};

use super::super::operator::refused;
use super::containers::{Containers, host};
use super::{BACKED_UP, MEMBERS};
use crate::runner::scenario::Stage;

const PEERS: [u8; 3] = [1, 2, 3];

/// n3 is a witness. `parameters` begins in line 10.
fn text(all: &Containers<'_>, parameters: &str) -> String {
    let member = |number| {
        let place = format!("host = '{}', port = {}", host(number), all.port);
        format!("n{number} = {{{place}, witness = {}}}\n", number == 3)
    };
    format!(
        "group.database = 'shop'\ngroup.networks = ['127.0.0.0/8']\n[members]\n{}[backup]\nlocation = '{}'\n\
         [parameters]\n{parameters}\n",
        PEERS.map(member).concat(),
        all.path("backups")
    )
}

/// The variables of a member that has only this file.
fn variables(file: &str) -> [(&str, &str); 5] {
    let unset = |name| (name, "");
    [
        ("PG_HA_CONFIG", file),
        unset("POSTGRES_DB"),
        unset("PG_HA_PEERS"),
        unset("PG_HA_HOST"),
        unset("PG_HA_PORT"),
    ]
}

pub(super) fn file(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let bad = all.write("bad.toml", &text(all, "wrok_mem = 1"))?;
        refused(all.command(1, &[1])?.env("PG_HA_CONFIG", &bad), 1, "say the same")?;
        let alone = all.write("alone.toml", "[parameters]\nwrok_mem = 1")?;
        refused(all.command(1, &[1])?.env("PG_HA_CONFIG", &alone), 1, "line 2")?;

        let first = text(all, "work_mem = '5MB'\njit = false\nmax_connections = 77");
        let file = all.write("group.toml", &first)?;
        all.start(&PEERS, &PEERS, &variables(&file))?;
        all.await_ready(&PEERS)?;
        all.await_value(2, MEMBERS, "n1 n2 n3")?;
        all.await_value(2, BACKED_UP, "t")?;
        let values = "SELECT concat_ws(' ', current_setting('work_mem'), current_setting('jit'), \
                                       current_setting('max_connections'))";
        all.await_local(2, values, "5MB off 77")?;
        all.await_local(
            2,
            "SELECT count(*) FROM pg_hba_file_rules WHERE address = '0.0.0.0'",
            "0",
        )?;

        all.stop(&[2])?;
        all.write("group.toml", &text(all, "work_mem = '6MB'\nmax_connections = 77"))?;
        all.await_local(1, values, "6MB on 77")?;
        let old = all.write("old.toml", &first)?;
        all.start(&[2], &PEERS, &variables(&old))?;
        all.await_log(2, "replaced this file")?;
        all.await_local(2, values, "6MB on 77")?;

        all.write("group.toml", &text(all, "work_mem = 'much'"))?;
        all.await_log(1, "line 10")?;
        ensure!(all.is_ready(1)?, "a slip in the file has stopped a member");
        all.await_local(1, values, "6MB on 77")
    })
}
