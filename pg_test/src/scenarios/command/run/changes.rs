//! Variables and files that change in a running group, one member at a time.

use std::fs;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::super::operator::refused;
use super::containers::{Containers, PASSWORD, host};
use super::{BACKED_UP, MEMBERS, PRIMARY};
use crate::runner::scenario::Stage;
use crate::scenarios::command::link_password::LINK_PASSWORD;

const PEERS: [u8; 3] = [1, 2, 3];
const WITNESS: (&str, &str) = ("PG_HA_ROLE", "witness");

fn login(all: &Containers<'_>, number: u8, role: &str, password: &str) -> String {
    format!("{} user={role} password='{password}'", all.dsn(number, all.port))
}

fn await_login(all: &Containers<'_>, number: u8, role: &str, password: &str) -> Result<()> {
    all.user
        .wait_for_value(&login(all, number, role, password), "SELECT current_user", role)
}

pub(super) fn rotated(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let peers = [1, 2, 3, 4];
        let file = all.write("password", PASSWORD)?;
        let from_file = [("POSTGRES_PASSWORD", ""), ("POSTGRES_PASSWORD_FILE", &file)];
        let start_others = || {
            all.start(&[2, 3], &peers, &from_file)?;
            all.start(&[4], &peers, &[&from_file[..], &[WITNESS]].concat())?;
            all.await_ready(&peers)
        };
        let prune = |peers: &[u8]| trimmed_output(all.command(9, peers)?.arg("--prune"));
        all.write_script("1.sql", "CREATE TABLE orders AS SELECT 1 AS id")?;
        all.start(&[1], &peers, &from_file)?;
        start_others()?;

        // n2 is running when it is removed. The other two never hear of it.
        all.stop(&[4])?;
        prune(&[1, 2, 3])?;
        all.stop(&[3])?;
        prune(&[1])?;
        all.stop(&[2])?;
        all.exec(1, &["rotate-password"])?;
        all.sql(1, "INSERT INTO orders VALUES (2)")?;
        all.write("password", "a: secret 2")?;
        await_login(all, 1, "admin", "a: secret 2")?;

        start_others()?;
        all.await_local(1, MEMBERS, "n1 n2 n3 n4")?;
        all.await_local(
            1,
            &format!("SELECT count(*) FROM ({LINK_PASSWORD}) passwords"),
            "1",
        )?;
        all.exec(1, &["switchover", "n3"])?;
        all.await_local(3, "INSERT INTO orders VALUES (3) RETURNING true", "t")?;
        all.await_local(2, "SELECT sum(id) FROM orders", "6")
    })
}

pub(super) fn passwords(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let file = all.write("password", PASSWORD)?;
        let from_file = [("POSTGRES_PASSWORD", ""), ("POSTGRES_PASSWORD_FILE", &file)];
        let start_witness = || all.start(&[3], &PEERS, &[&from_file[..], &[WITNESS]].concat());
        all.start(&[1, 2], &PEERS, &from_file)?;
        start_witness()?;
        all.await_ready(&PEERS)?;

        // The witness has roles of its own, and is away meanwhile.
        all.await_local(
            3,
            "SELECT pg_read_file(current_setting('data_directory') || '.run/findings')",
            "[]",
        )?;
        all.stop(&[3])?;
        all.write("password", "a: secret 2\n")?;
        await_login(all, 2, "admin", "a: secret 2")?;
        start_witness()?;
        await_login(all, 3, "admin", "a: secret 2")?;
        all.await_ready(&PEERS)?;
        all.stop(&[2])?;
        fs::remove_dir_all(all.volume(2))?;
        all.start(&[2], &PEERS, &[("POSTGRES_PASSWORD", "a: secret 2")])?;
        all.await_ready(&PEERS)?;
        ensure!(all.exec(1, &["tls", "status"])?.matches("O=pg_ha").count() == 3);

        // n2 keeps the old variable, also as the primary.
        all.write("password", "a: secret 3")?;
        all.await_findings(2, "POSTGRES_PASSWORD")?;
        all.stop(&[1])?;
        all.await_local(2, PRIMARY, "n2")?;
        let owner = [
            ("PG_HA_OWNER", "App"),
            ("PG_HA_OWNER_PASSWORD", "a: secret of app"),
        ];
        all.start(&[1], &PEERS, &[from_file, owner].concat())?;
        all.await_findings(1, "PG_HA_OWNER")?;
        await_login(all, 2, "admin", "a: secret 3")?;

        all.await_ready(&PEERS)?;
        all.write("password", "a: secret 4")?;
        all.roll(&[2], &PEERS, &[from_file, owner].concat())?;
        await_login(all, 2, "admin", "a: secret 4")?;
        let as_owner = login(all, 1, "App", "a: secret of app");
        all.user.wait_for_value(
            &as_owner,
            "CREATE TABLE orders (id int PRIMARY KEY); SHOW is_superuser",
            "off",
        )?;
        all.await_findings(1, "")?;

        all.await_local(1, "ALTER ROLE admin PASSWORD 'from SQL'", "")?;
        all.await_findings(1, "POSTGRES_PASSWORD")?;
        await_login(all, 1, "admin", "from SQL")
    })
}

pub(super) fn variables(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let peers = [1, 2];
        let backups = all.path("backups");
        let declared = "SELECT (SELECT string_agg(DISTINCT address, ' ' ORDER BY address) FROM pg_hba_file_rules \
                                 WHERE address !~ '^(127|::1|all)'), \
                               (SELECT count(*) FROM pg_hba_file_rules WHERE auth_method = 'reject'), \
                               (SELECT string_agg(region, ' ') FROM ha.nodes), \
                               (SELECT schedule FROM ha.status_archive), \
                               (SELECT string_agg(name, ' ') FROM ha.status_tls, unnest(names) name WHERE name ~ 'example')";
        let expect = |wanted| {
            peers
                .iter()
                .try_for_each(|number| all.await_local(*number, declared, wanted))
        };
        all.start(
            &peers,
            &peers,
            &[
                ("PG_HA_REGION", "us"),
                ("PG_HA_SETTINGS", "ha.tls_names=a.example.com"),
            ],
        )?;
        all.await_ready(&peers)?;
        expect("0.0.0.0 ::|0|us us||a.example.com")?;

        let changed = [
            ("PG_HA_ALLOW", "10.0.0.0/8"),
            ("PG_HA_HBA", "# why\nhostnossl all all all reject"),
            ("PG_HA_REGION", "eu"),
            ("PG_HA_BACKUP_TO", &backups),
            ("PG_HA_SETTINGS", "ha.tls_names=b.example.com\nwork_mem=5MB"),
            ("POSTGRES_INITDB_ARGS", "--locale=C"),
        ];
        all.roll(&[2], &peers, &changed)?;
        all.await_findings(2, "PG_HA_BACKUP_TO")?;
        all.roll(&[1], &peers, &changed)?;
        expect("10.0.0.0|1|eu eu|@daily|b.example.com")?;
        all.await_value(1, BACKED_UP, "t")?;
        ensure!(
            all.user
                .sql(&format!("{} sslmode=disable", all.router(1)), "SELECT")
                .is_err()
        );
        all.await_log(1, "POSTGRES_INITDB_ARGS has changed, which has no effect")?;
        all.write_script("late.sql", "SELECT")?;
        all.await_log(1, "an init script has changed")?;
        all.sql(1, "SELECT ha.parameter_set('work_mem', '6MB')")?;
        all.await_log(1, "the declared value of \"work_mem\" has no effect")?;

        all.roll(&[1, 2], &peers, &[])?;
        expect("0.0.0.0 ::|0|||")?;
        all.await_findings(2, "")?;

        all.stop(&[2])?;
        let mut witness = all.command(2, &peers)?;
        refused(witness.envs([WITNESS]), 1, "belongs to a member with data")?;
        refused(all.command(2, &[])?.env("PG_HA_HOST", ""), 1, "moved or copied")?;
        all.start(
            &[2],
            &[2],
            &[("POSTGRES_DB", "other"), ("PG_HA_RESTORE_FROM", &backups)],
        )?;
        all.await_findings(2, "POSTGRES_DB")?;
        all.await_log(2, "PG_HA_RESTORE_TIME has changed")?;
        all.await_log(2, "\"n1\" is not in PG_HA_PEERS")
    })
}

/// Makes a self-signed certificate. Returns its text and that of its key.
fn make_certificate(all: &Containers<'_>, name: &str, days: &str) -> Result<[String; 2]> {
    let files = ["crt", "key"].map(|suffix| all.path(&format!("{name}.{suffix}")));
    let mut openssl = std::process::Command::new("openssl");
    openssl.args(["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", days]);
    trimmed_output(openssl.args([
        "-subj",
        &format!("/CN={name}"),
        "-out",
        &files[0],
        "-keyout",
        &files[1],
    ]))?;
    Ok([fs::read_to_string(&files[0])?, fs::read_to_string(&files[1])?])
}

pub(super) fn certificate(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let ([first, first_key], [second, second_key]) = (
            make_certificate(all, "first", "2")?,
            make_certificate(all, "second", "90")?,
        );
        let settings = format!(
            "ssl=on\nssl_cert_file={}\nssl_key_file={}",
            all.write("tls.crt", &first)?,
            all.write("tls.key", &first_key)?
        );
        let own = [("PG_HA_SETTINGS", settings.as_str())];
        let await_served = |number, text: &str| {
            let root = all.write("root.crt", text)?;
            [all.port, all.port + 1000].iter().try_for_each(|port| {
                let dsn = format!("{} sslmode=verify-ca sslrootcert={root}", all.dsn(number, *port));
                all.user.wait_for_value(&dsn, "SELECT 1", "1")
            })
        };
        let modes = "SELECT string_agg(substring(dsn FROM 'sslmode=([-a-z]+)'), ' ' ORDER BY node_name) FROM ha.nodes";
        all.start(&[1, 2], &PEERS[..2], &[])?;
        all.await_ready(&[1, 2])?;
        all.sql(1, "CREATE TABLE orders (id int PRIMARY KEY)")?;

        // Half way: only the new member has it, and the group needs that one's vote.
        all.start(&[3], &PEERS, &own)?;
        all.await_ready(&PEERS)?;
        all.await_local(1, modes, "verify-full verify-full require")?;
        all.roll(&[2], &PEERS, &own)?;
        all.await_local(1, modes, "verify-full require require")?;
        all.exec(1, &["switchover", "n2"])?;
        all.await_local(
            2,
            "SELECT count(*) FROM ha.explain_failover() WHERE eligible AND node_name <> 'n2'",
            "2",
        )?;
        all.kill(2)?;
        all.await_value(
            1,
            "INSERT INTO orders VALUES (1) ON CONFLICT DO NOTHING; TABLE orders",
            "1",
        )?;
        all.start(&[2], &PEERS, &own)?;
        all.await_ready(&PEERS)?;

        // n3 is cloned from a primary that has it too.
        all.exec(1, &["switchover", "n2"])?;
        all.stop(&[3])?;
        fs::remove_dir_all(all.volume(3))?;
        all.start(&[3], &PEERS, &own)?;
        all.await_ready(&PEERS)?;

        // A certificate without its key cannot be loaded.
        let reported = "SELECT issuer, found ~ 'has changed', ok FROM ha.status_tls, ha.doctor() \
                         WHERE kind = 'server' AND check_name = 'server certificate'";
        all.await_local(3, reported, "CN=first|f|f")?;
        all.write("tls.crt", &second)?;
        all.await_local(3, "SELECT pg_reload_conf()", "t")?;
        all.await_log(3, "SSL configuration was not reloaded")?;
        all.await_local(3, reported, "CN=first|t|f")?;
        await_served(3, &first)?;
        all.write("tls.key", &second_key)?;
        for number in [2, 3] {
            await_served(number, &second)?;
            all.await_local(number, reported, "CN=second|f|t")?;
        }

        all.roll(&[3, 2], &PEERS, &[])?;
        all.await_local(1, modes, "verify-full verify-full verify-full")?;
        await_served(2, &all.exec(1, &["tls", "root"])?)?;
        all.stop(&PEERS)?;

        // This group has never had certificates from pg_ha.
        let with_root = format!("{settings}\nssl_ca_file={}", all.write("ca.crt", &second)?);
        let own = [("PG_HA_SETTINGS", with_root.as_str())];
        all.start(&[4], &[4], &own)?;
        all.await_ready(&[4])?;
        all.stop(&[4])?;
        refused(&mut all.command(4, &[4])?, 1, "pg_ha tls enable --force")?;
        all.start(&[4], &[4], &own)?;
        all.await_ready(&[4])?;
        all.exec(4, &["tls", "enable", "--force"])?;
        fs::remove_file(all.path("ca.crt"))?;
        all.roll(&[4], &[4], &[])?;
        await_served(4, &all.exec(4, &["tls", "root"])?)
    })
}

pub(super) fn restart_check(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let check = |order: [u8; 3]| -> Result<_> {
            let mut command = all.command(9, &PEERS)?;
            command.args(["--check-restart", &order.map(host).join(",")]);
            Ok(command)
        };
        // A group that is down has nothing to lose.
        trimmed_output(&mut check([3, 2, 1])?)?;
        all.start(&PEERS, &PEERS, &[])?;
        all.await_ready(&PEERS)?;
        trimmed_output(&mut check([3, 2, 1])?)?;
        all.stop(&[1])?;
        refused(
            &mut check([3, 2, 1])?,
            1,
            &format!("lose its majority when {}:", host(3)),
        )?;
        trimmed_output(&mut check([1, 3, 2])?)?;

        // Nor may the group shrink to members of which half are down.
        all.await_value(2, MEMBERS, "n2 n3")?;
        refused(all.command(9, &[1, 2])?.arg("--prune"), 1, "are not ready: n1.")?;
        all.sql(2, "CREATE TABLE orders (id int PRIMARY KEY)").map(drop)
    })
}
