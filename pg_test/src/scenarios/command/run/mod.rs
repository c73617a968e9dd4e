//! Failure story: a container comes back with an empty volume and founds a second cluster, or its stop, a new setting
//! or a change of size costs transactions or the majority. `pg_ha run` runs here as it does in a container.

mod changes;
mod containers;
mod copies;
mod document;
mod founding;
mod sites;

use std::fs;
use std::net::TcpStream;
use std::process::Command;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use testkit::account::POSTGRES;
use testkit::command::{succeeds, trimmed_output};

use self::containers::{Containers, host};
use super::load::Background;
use super::operator::refused;
use crate::harness::node::free_port;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_run_resize",
        "a group of containers loses its majority when it shrinks, or cannot take old volumes or new settings",
        resize,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_run_regions",
        "containers cannot have a witness, backups or a second region",
        regions,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_run_sites",
        "containers of a second site found a cluster, copy across the link twice, or prune the first site",
        sites::second_site,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_run_lost_site",
        "a first site that has lost its volumes founds an empty group while the second site runs",
        sites::lost_first_site,
    )
    .full_only(),
    Scenario::new(
        "command_run_restore",
        "containers that have lost all volumes start empty beside their backups, or cannot take a restored one",
        restore,
    )
    .full_only(),
    Scenario::new(
        "command_run_lost_majority",
        "after a forced promotion, containers with new volumes wait for ever to be admitted",
        lost_majority,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_run_bad_input",
        "a container with a wrong volume or setting starts anyway, or does not say what is wrong",
        bad_input,
    )
    .needs(&[Need::Root])
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_run_lost_volume",
        "a stopping container fails transactions, or one with an empty volume founds a second cluster",
        lost_volume,
    )
    .weight(2).full_only(),
    Scenario::new("command_run_copy", "a copy of the volumes writes to the original, its region or its archive, or loses commits when it is detached", copies::beside_the_original).weight(2).full_only(),
    Scenario::new("command_run_old_volume", "a volume of release 0.3.0 does not start, or its copy does", copies::of_an_earlier_release).needs(&[Need::Release("0.3.0")]).weight(2).full_only(),
    Scenario::new("command_run_passwords", "a new password or owner is ignored, or a member with the old one undoes it", changes::passwords).weight(2).full_only(),
    Scenario::new("routine_rotated_password", "a removed member that returns on its old volume after a change of passwords never gets ready", changes::rotated).weight(2).full_only(),
    Scenario::new("command_run_variables", "a variable that is set, changed or taken out has no effect, and nothing says so", changes::variables).weight(2).full_only(),
    Scenario::new("command_run_document", "a container's file is ignored, contradicts a variable in silence, or undoes a newer one", document::file).weight(2).full_only(),
    Scenario::new("command_run_certificate", "one's own certificate stops failover half way, or its renewal is reported but not served", changes::certificate).needs(&[Need::Openssl]).weight(2).full_only(),
    Scenario::new("command_run_restart_check", "a rolling restart that costs the majority is allowed, or one that repairs the group is not", changes::restart_check).weight(2).full_only(),
    Scenario::new("command_run_point_in_time", "a new group cannot start from a backup, or has the wrong rows or passwords", founding::point_in_time).full_only(),
    Scenario::new("command_run_pgbackrest", "an empty database is founded beside a full pgBackRest repository", founding::pgbackrest).needs(&[Need::BackupTools]).run_by(POSTGRES).full_only(),
    Scenario::new("command_run_remains", "an empty database is founded beside the data or the backups of an old one", founding::remains).full_only(),
    Scenario::new("command_run_habits", "quoted initdb arguments, a configuration file or a restart in an init script fail", founding::habits).full_only(),
    Scenario::new("command_run_plain", "two empty containers do not become a group, lose a row when they restart, or start without pg_ha", plain),
];

const MEMBERS: &str = "SELECT string_agg(node_name, ' ' ORDER BY node_name) FROM ha.status \
                        WHERE state IN ('running', 'streaming')";
const PRIMARY: &str = "SELECT node_name FROM ha.status WHERE role = 'primary' AND state = 'running'";

const BACKED_UP: &str = "SELECT count(*) > 0 FROM ha.backups WHERE state = 'completed'";

fn plain(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let peers = [1, 2];
        all.write_script("1.sql", "CREATE TABLE orders AS SELECT 1 AS id")?;
        all.start(&peers, &peers, &[])?;
        all.await_ready(&peers)?;
        all.sql(2, "INSERT INTO orders VALUES (2)")?;
        all.stop(&[2])?;
        let file = all.volume(2).join("data/postgresql.auto.conf");
        let original = fs::read_to_string(&file)?;
        fs::write(&file, format!("{original}shared_preload_libraries = ''\n"))?;
        all.start(&[2], &peers, &[])?;
        all.await_log(2, "cannot start a member without pg_ha")?;
        all.kill(2)?;
        fs::write(&file, original)?;
        all.start(&[2], &peers, &[])?;
        all.await_ready(&peers)?;
        all.await_value(2, MEMBERS, "n1 n2")?;
        all.await_local(2, "SELECT sum(id) FROM orders", "3")
    })
}

fn lost_volume(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let peers = [1, 2, 3];
        all.write_script("1.sql", "CREATE TABLE orders (id int PRIMARY KEY)")?;
        all.write_script(
            "2.sh",
            "psql -U \"$POSTGRES_USER\" -d \"$POSTGRES_DB\" -c 'INSERT INTO orders VALUES (1)'",
        )?;
        all.start(&peers, &peers, &[])?;
        all.await_ready(&peers)?;
        for number in [2, 3] {
            ensure!(
                !all.log(number).contains("re-created"),
                "n{number} was cloned twice"
            );
        }

        let encrypted = "SELECT count(*) FROM pg_stat_replication JOIN pg_stat_ssl USING (pid) WHERE ssl";
        all.await_value(1, encrypted, "2")?;

        // The stop waits for a transaction on the member's own router, and then ends that client, but no other.
        let mut own =
            Background::session(&all.user, &all.router(1), "BEGIN; INSERT INTO orders VALUES (2);")?;
        let mut other = Background::session(&all.user, &all.router(2), "SELECT 1;")?;
        testkit::process::signal(all.process(1)?, Signal::SIGTERM);
        wait::until("the router has closed its port", TIMEOUT, || {
            Ok(Probe::when(
                TcpStream::connect((host(1), all.port + 1000)).is_err(),
                "open",
            ))
        })?;
        let check = |number| Ok::<_, anyhow::Error>(succeeds(all.command(number, &peers)?.arg("--check")));
        ensure!(
            !check(1)? && check(2)?,
            "a stopping member is ready, or another is not"
        );
        own.send("COMMIT; INSERT INTO orders VALUES (100);")?;
        all.await_exit(1)?;
        other.send("INSERT INTO orders VALUES (3);")?;
        ensure!(
            other.succeeds()? && !own.succeeds()?,
            "the wrong client was ended"
        );
        let reason = all.sql(2, "SELECT reason FROM ha.history ORDER BY epoch DESC LIMIT 1")?;
        ensure!(reason.contains("planned"), "the primary has changed by: {reason}");

        all.stop(&[2, 3])?;
        fs::remove_dir_all(all.volume(1))?;
        fs::write(all.log_file(1), "")?;
        all.start(&[1], &peers, &[])?;
        all.await_log(1, "only when all peers answer that they are empty")?;
        all.start(&[2], &peers, &[])?;
        all.await_log(1, "the group has no primary yet")?;
        ensure!(
            !all.volume(1).join("data").exists(),
            "n1 has made data of its own"
        );
        all.start(&[3], &peers, &[])?;
        all.await_ready(&peers)?;
        all.user
            .wait_for_value(&all.dsn(1, all.port), "SELECT sum(id) FROM orders", "6")
    })
}

fn lost_majority(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let peers = [1, 2, 3];
        let start_others = || {
            all.start(&[1], &peers, &[])?;
            all.start(&[3], &peers, &[("PG_HA_ROLE", "witness")])?;
            all.await_ready(&peers)
        };
        all.write_script("1.sql", "CREATE TABLE orders AS SELECT 1 AS id")?;
        all.start(&[2], &peers, &[])?;
        start_others()?;
        for number in [3, 1] {
            all.kill(number)?;
            fs::remove_dir_all(all.volume(number))?;
        }
        let force = "SELECT ha.promote('n2', force => true) IS NOT NULL";
        all.user.wait_for_value(&all.dsn(2, all.port), force, "t")?;
        start_others()?;
        all.await_value(1, MEMBERS, "n1 n2 n3")?;
        all.sql(1, "INSERT INTO orders VALUES (2)")?;
        all.user
            .wait_for_value(&all.dsn(1, all.port), "SELECT sum(id) FROM orders", "3")
    })
}

fn resize(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let (three, five) = ([1, 2, 3], [1, 2, 3, 4, 5]);
        let prune = |peers: &[u8]| trimmed_output(all.command(9, peers)?.arg("--prune"));
        let switch_to = |name: &str| {
            let dsn = all.dsn(2, all.port);
            trimmed_output(all.user.program("pg_ha").args(["switchover", name, "-d", &dsn]))
        };
        all.start(&three, &three, &[("PG_HA_SETTINGS", "work_mem=7MB")])?;
        all.await_ready(&three)?;
        all.sql(
            1,
            "CREATE TABLE orders (id serial PRIMARY KEY); INSERT INTO orders DEFAULT VALUES",
        )?;

        // In the order of a rolling update. Standbys need at least the primary's max_connections.
        for (settings, expected) in [
            ("max_connections=120", "120 4MB"),
            ("max_connections=90", "90 4MB"),
        ] {
            for number in [3, 2, 1] {
                all.stop(&[number])?;
                all.start(&[number], &three, &[("PG_HA_SETTINGS", settings)])?;
                all.await_ready(&three)?;
            }
            // One that has started beside a primary with a higher value runs with that until its next start.
            let files = "SELECT (SELECT setting FROM pg_file_settings WHERE name = 'max_connections' \
                                  ORDER BY seqno DESC LIMIT 1) || ' ' || current_setting('work_mem')";
            for number in three {
                all.user
                    .wait_for_value(&all.dsn(number, all.port), files, expected)?;
            }
            if expected.starts_with("120") {
                all.await_value(1, "SHOW max_connections", "120")?;
            }
        }

        all.start(&[4, 5], &five, &[])?;
        all.await_ready(&five)?;
        switch_to("n5")?;
        prune(&three)?;
        all.await_value(1, MEMBERS, "n1 n2 n3")?;
        all.stop(&[4, 5])?;
        all.sql(1, "INSERT INTO orders DEFAULT VALUES")?;
        ensure!(prune(&five)?.contains("only listed members"));
        all.start(&[4, 5], &five, &[])?;
        all.await_ready(&five)?;
        // Their ids are the old ones, but their uids are not.
        for number in [4, 5] {
            let local = "SELECT found FROM ha.doctor() WHERE check_name = 'local node'";
            let wanted = format!("\"n{number}\" with id {number}");
            all.user
                .wait_for_value(&all.dsn(number, all.port), local, &wanted)?;
        }

        // These two never hear of their removal, and one believes that it is the primary.
        switch_to("n5")?;
        all.await_ready(&five)?;
        // One after the other: a commit might be on these two alone, and then nobody is promoted.
        all.kill(4)?;
        prune(&[1, 2, 3, 5])?;
        all.kill(5)?;
        prune(&three)?;
        all.await_value(1, "SELECT count(*) FROM ha.status", "3")?;
        all.sql(1, "INSERT INTO orders DEFAULT VALUES")?;
        all.start(&[4, 5], &five, &[])?;
        all.await_ready(&five)?;
        all.user
            .wait_for_value(&all.dsn(5, all.port), "SELECT count(*) FROM orders", "3")?;

        prune(&[1])?;
        all.stop(&[2, 3, 4, 5])?;
        all.await_value(1, PRIMARY, "n1")?;
        all.sql(1, "INSERT INTO orders DEFAULT VALUES").map(drop)
    })
}

fn regions(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let backups = all.user.home.join("backups").display().to_string();
        let (first, witness) = ([1, 2, 3], [("PG_HA_ROLE", "witness")]);
        let variables = [("PG_HA_BACKUP_TO", backups.as_str()), ("PG_HA_REGION", "us")];
        all.write_script(
            "1.sql",
            "CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1)",
        )?;
        all.start(&[1, 2], &first, &variables)?;
        all.start(&[3], &first, &witness)?;
        all.await_ready(&first)?;
        all.await_value(1, BACKED_UP, "t")?;

        let cluster = format!("{}:{}", host(2), all.port);
        all.start(
            &[4, 5],
            &[4, 5],
            &[
                ("PG_HA_JOIN", &cluster),
                ("PG_HA_CONSISTENCY", "eventual"),
                ("PG_HA_REGION", "eu"),
            ],
        )?;
        all.await_ready(&[4, 5])?;
        all.sql(5, "INSERT INTO orders VALUES (2)")?;
        all.await_value(1, "SELECT sum(id) FROM orders", "3")?;

        all.kill(3)?;
        fs::remove_dir_all(all.volume(3))?;
        all.start(&[3], &first, &witness)?;
        all.await_ready(&first)?;
        all.kill(1)?;
        all.await_value(2, "SHOW transaction_read_only", "off")?;
        all.sql(2, "INSERT INTO orders VALUES (3)")?;
        all.await_value(4, "SELECT sum(id) FROM orders", "6")?;
        all.start(&[1], &first, &variables)?;
        all.await_ready(&first)?;

        trimmed_output(all.command(9, &[1, 2])?.arg("--prune"))?;
        all.stop(&[3])?;
        all.start(&[3], &first, &witness)?;
        all.await_ready(&first)?;
        all.await_value(2, "SELECT state FROM ha.status WHERE role = 'witness'", "running")
    })
}

fn restore(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let [old, new] = ["old", "new"].map(|name| all.user.home.join(name).display().to_string());
        all.write_script("1.sql", "CREATE TABLE orders AS SELECT 1 AS id")?;
        all.start(&[1], &[1], &[("PG_HA_BACKUP_TO", &old)])?;
        all.await_ready(&[1])?;
        all.await_value(1, BACKED_UP, "t")?;
        // A variable that is not set changes nothing.
        all.sql(1, "SELECT ha.backup_configure(retention => '30 days')")?;
        all.stop(&[1])?;
        all.start(
            &[1],
            &[1],
            &[("PG_HA_BACKUP_TO", &old), ("PG_HA_BACKUP_SCHEDULE", "@hourly")],
        )?;
        all.await_value(
            1,
            "SELECT schedule, retention FROM ha.status_archive",
            "@hourly|30 days",
        )?;
        all.stop(&[1])?;
        fs::remove_dir_all(all.volume(1))?;
        refused(
            all.command(1, &[1])?.env("PG_HA_BACKUP_TO", &old),
            1,
            "the backup location holds another",
        )?;

        let data = all.volume(1).join("data");
        let _server = testkit::cleanup::guard(testkit::cleanup::Resource::Server(data.clone()));
        let port = free_port()?.to_string();
        trimmed_output(
            all.user
                .program("pg_ha")
                .args(["restore", "--from", &old, "--port", &port, "-D"])
                .arg(&data),
        )?;
        trimmed_output(all.user.program("pg_ha").args(["stop", "-D"]).arg(&data))?;
        all.start(&[1, 2], &[1, 2], &[("PG_HA_BACKUP_TO", &new)])?;
        all.await_ready(&[1, 2])?;
        all.await_value(2, "SELECT id FROM orders", "1")?;
        all.await_value(2, BACKED_UP, "t")
    })
}

fn bad_input(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let alone = |variable: &str, value: &str, wanted: &str| {
            refused(all.command(1, &[1])?.env(variable, value), 1, wanted)?;
            ensure!(
                !all.volume(1).join("data").exists(),
                "{variable}={value} has left data"
            );
            Ok(())
        };
        alone("POSTGRES_PASSWORD", "", "password is not set")?;
        alone("PG_HA_SETTINGS", "work_mem=much", "the configuration is invalid")?;
        all.write_script("1.sql", "SELECT 1 / 0")?;
        alone("PG_HA_REGION", "us", "1.sql\" failed")?;
        all.write_script("1.sql", "SELECT 1")?;
        for (options, place, wanted) in [
            ("size=1m,ro", "", "is read-only"),
            ("size=4k", "", "is full"),
            ("size=20m", "", "too full for a new server"),
            ("size=200m", "data", "cannot use a volume at"),
        ] {
            let place = all.volume(1).join(place);
            fs::create_dir_all(&place)?;
            let options = format!("{options},{}", stage.install.mount_owner());
            let run = all.command(1, &[1])?;
            let mut mounted = Command::new("unshare");
            let script = "mount -t tmpfs -o \"$1\" tmpfs \"$2\" && user=$(stat -c %u \"$2\") && shift 2 && \
                          exec setpriv --reuid \"$user\" \"$@\"";
            mounted
                .args(["--mount", "sh", "-c", script, "sh", &options])
                .arg(&place);
            mounted.arg(stage.install.bin.join("pg_ha")).arg("run");
            mounted.envs(run.get_envs().filter_map(|(name, value)| Some((name, value?))));
            refused(&mut mounted, 1, wanted)?;
        }
        fs::write(all.volume(1).join("PG_VERSION"), "15\n")?;
        refused(&mut all.command(1, &[1])?, 1, "is a data directory itself")?;
        fs::remove_dir_all(all.volume(1))?;

        all.start(
            &[1],
            &[1],
            &[("PG_HA_PEERS", &format!("{},{}", host(1), "a".repeat(70)))],
        )?;
        all.await_log(1, "does not resolve")?;
        all.stop(&[1])?;

        // A cluster of its own, whose volume then turns up among other peers.
        all.start(&[3], &[3], &[])?;
        all.start(&[1, 2], &[1, 2], &[])?;
        all.await_ready(&[1, 2, 3])?;
        refused(&mut all.command(3, &[3])?, 1, "another server is using")?;
        all.stop(&[3])?;
        refused(&mut all.command(3, &[1, 2, 3])?, 1, "belongs to another cluster")?;
        refused(
            all.command(3, &[3])?.env("PG_HA_NAME", "n4"),
            1,
            "belongs to node \"n3\"",
        )?;
        refused(
            all.command(3, &[3])?.env("PG_HA_SETTINGS", "no_such=1"),
            1,
            "the configuration is invalid",
        )?;
        // As Kubernetes leaves a volume, and with a process id that is in use again.
        fs::write(
            all.volume(3).join("data/postmaster.pid"),
            format!("{}\n", all.process(1)?),
        )?;
        stage
            .install
            .chown_to_server(&all.volume(3).join("data/postmaster.pid"))?;
        trimmed_output(Command::new("chmod").args(["-R", "g+rwX"]).arg(all.volume(3)))?;
        all.start(&[3], &[3], &[])?;
        all.await_ready(&[3])?;
        all.stop(&[3])?;
        // It is ready before its peers have started.
        all.stop(&[1, 2])?;
        all.start(&[3], &[1, 2, 3], &[])?;
        all.await_ready(&[3])?;
        all.start(&[1, 2], &[1, 2], &[])?;
        all.await_log(3, "belongs to another cluster")?;
        all.kill(3)?;
        fs::write(all.volume(3).join("data/PG_VERSION"), "14\n")?;
        refused(&mut all.command(3, &[3])?, 1, "holds data of PostgreSQL 14")?;

        all.start(&[4], &[1, 2, 4], &[("POSTGRES_PASSWORD", "another")])?;
        all.await_log(4, "password authentication failed")?;
        all.stop(&[4])
    })
}
