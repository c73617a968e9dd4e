//! Failure story: a real database cannot go to the new version and back without `--force`, or ends up different from
//! what `pg_upgrade` makes of it.

use std::fs;

use anyhow::{Result, ensure};
use testkit::application::Application;
use testkit::command::trimmed_output;

use super::super::load::Load;
use super::super::operator::Operator;
use super::super::suites;
use super::{await_route, objections};
use crate::harness::contents::{self, Contents, differing};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;
use crate::scenarios::command::operator::BARE_JOIN;
use crate::scenarios::support::REMOVE_INTERNAL_OPTIONS;

struct Upgrade<'a> {
    user: &'a Operator<'a>,
    database: &'a str,
    /// The programs of both versions.
    old: String,
    new: String,
}

impl Upgrade<'_> {
    fn start_old(&self) -> Result<()> {
        let mut init = self.user.setup("init", "n1", None)?;
        init.args(["--dbname", self.database, "--bindir", &self.old]);
        trimmed_output(init.args(["-c", "ha.switchover_drain_timeout=60s", "-c", "jit=off"])).map(drop)
    }

    fn sql(&self, server: &str, statement: &str) -> Result<String> {
        self.user
            .sql(&self.user.superuser(server, self.database)?, statement)
    }

    fn run_new(&self, program: &str, arguments: &[&str]) -> Result<String> {
        trimmed_output(
            self.user
                .program(&format!("{}/{program}", self.new))
                .args(arguments),
        )
    }

    /// Requires step 1 to pass, and starts the server "oracle" with what `pg_upgrade` makes of the old one.
    fn prepare(&self) -> Result<()> {
        let user = self.user;
        ensure!(
            user.run("n1", &["upgrade", "--bindir", &self.new])?
                .contains("has passed")
        );
        self.run_new("pg_ctl", &["stop", "-D", "n1"])?;
        trimmed_output(user.program("/bin/cp").args(["-a", "n1", "copy"]))?;
        self.start_old()?;
        self.run_new("initdb", &["--no-sync", "--encoding=UTF8", "oracle"])?;
        let options =
            "-c shared_preload_libraries=pg_ha -c ssl=off -c fsync=off -c jit=off -c autovacuum=off";
        self.remove_internal_options()?;
        let places = ["-b", &self.old, "-d", "copy", "-D", "oracle"];
        self.run_new(
            "pg_upgrade",
            &[
                &places[..],
                &["--link", "--no-sync", "-o", options, "-O", options],
            ]
            .concat(),
        )?;
        let options = format!(
            "{options} -c max_worker_processes=0 -p {} -k {}",
            user.port("oracle")?,
            user.home.display()
        );
        self.run_new(
            "pg_ctl",
            &["start", "-D", "oracle", "-l", "oracle.log", "-o", &options],
        )
        .map(drop)
    }

    fn remove_internal_options(&self) -> Result<()> {
        let script = self.user.home.join("options.sql");
        fs::write(&script, REMOVE_INTERNAL_OPTIONS)?;
        let mut postgres = self.user.program(&format!("{}/postgres", self.old));
        postgres.args([
            "--single",
            "-D",
            "copy",
            "-c",
            "shared_preload_libraries=",
            self.database,
        ]);
        let output = postgres.stdin(fs::File::open(script)?).output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    }

    /// Moves the clients there, back and there again. `progress` waits for their commits on a server.
    fn move_clients(&self, mut progress: impl FnMut(&str) -> Result<()>) -> Result<()> {
        trimmed_output(
            self.user
                .setup(BARE_JOIN, "m1", Some("n1"))?
                .args(["--bindir", &self.new]),
        )?;
        for (options, server) in [(&[][..], "m1"), (&["--back"], "n1"), (&["--no-compare"], "m1")] {
            self.user.run("n1", &[&["upgrade", "--yes"], options].concat())?;
            progress(server)?;
        }
        Ok(())
    }

    fn definitions(&self, server: &str) -> Result<Contents> {
        let dsn = self.user.superuser(server, self.database)?;
        let dump = self.run_new(
            "pg_dump",
            &[
                "--schema-only",
                "--create",
                "--no-publications",
                "--no-subscriptions",
                &dsn,
            ],
        )?;
        // The restore of pg_upgrade moves the cast of `varchar_column IN (…)` to the elements, and a join does not.
        let plain = |line: &str| {
            if line.contains("ARRAY[") && line.contains("::character varying") {
                line.replace("::text[]", "")
                    .replace("::text", "")
                    .replace(['(', ')'], "")
            } else {
                line.to_owned()
            }
        };
        Ok(contents::split_dump(
            &dump.lines().map(plain).collect::<Vec<_>>().join("\n"),
        ))
    }

    /// A checksum of each table and large object.
    fn rows(&self, server: &str) -> Result<Contents> {
        let query = "SELECT c.oid::regclass::text, (xpath('//sum/text()', query_to_xml(format(
                                'SELECT sum(hashtext(ROW(%s)::text)) FROM ONLY %s',
                                (SELECT string_agg(quote_ident(attname), ', ' ORDER BY attname) FROM pg_attribute
                                  WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped), c.oid::regclass), true, false, '')))::text
                       FROM pg_class c WHERE oid >= 16384 AND relkind IN ('r', 'm') AND relispopulated
                        AND relnamespace <> 'ha'::regnamespace
                     UNION ALL SELECT loid::text, sum(hashtext(pageno || data::text))::text FROM pg_largeobject GROUP BY 1";
        let lines = self.sql(server, query)?;
        let pairs = lines.lines().filter_map(|line| line.rsplit_once('|'));
        Ok(pairs
            .map(|(name, sum)| (name.to_owned(), sum.to_owned()))
            .collect())
    }

    /// A dump hides the places of inherited columns.
    fn add_column_orders(&self, server: &str, all: &mut Contents) -> Result<()> {
        let query = "SELECT c.oid::regclass, string_agg(attname, ' ' ORDER BY attnum)
                       FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped
                      WHERE c.oid IN (SELECT inhrelid FROM pg_inherits) AND relkind IN ('r', 'p', 'f') GROUP BY 1";
        for (table, columns) in self
            .sql(server, query)?
            .lines()
            .filter_map(|line| line.split_once('|'))
        {
            all.insert(format!("columns of {table}"), columns.to_owned());
        }
        Ok(())
    }

    /// Compares the result with the oracle. The tables with these prefixes have had the load, and must equal the old ones.
    fn finish(&self, stage: &Stage, loaded: &[&str]) -> Result<()> {
        self.user.run("n1", &["upgrade", "--finish", "--yes"])?;
        let (mut found, mut wanted) = (self.rows("m1")?, self.rows("oracle")?);
        let is_loaded = |(name, _): &(String, String)| loaded.iter().any(|prefix| name.starts_with(prefix));
        wanted.extend(self.rows("n1")?.into_iter().filter(is_loaded));
        found.extend(self.definitions("m1")?);
        wanted.extend(self.definitions("oracle")?);
        for (server, all) in [("m1", &mut found), ("oracle", &mut wanted)] {
            self.add_column_orders(server, all)?;
        }
        stage.measured(format!("{} definitions and checksums", wanted.len()));
        let describe = |name: &String| {
            format!(
                "{name}\nmoved:\n{:?}\npg_upgrade:\n{:?}",
                found.get(name),
                wanted.get(name)
            )
        };
        let differences: Vec<String> = differing(&found, &wanted).into_iter().map(describe).collect();
        ensure_rows!(differences.is_empty(), "{}", differences.join("\n"));
        Ok(())
    }
}

pub(super) fn regression(stage: &Stage) -> Result<()> {
    let (user, database) = (&Operator::new(stage)?, "regression");
    // The suite's source is that of the main version.
    let [old, new] = user.bindirs()?;
    let upgrade = Upgrade {
        user,
        database,
        old,
        new,
    };
    upgrade.start_old()?;
    suites::run(stage, user, "n1", &suites::REGRESSION)?;
    let report = objections(user, &["upgrade", "--bindir", &upgrade.new])?;
    for name in upgrade.sql("n1", include_str!("regression.sql"))?.lines() {
        ensure!(report.contains(name), "step 1 has not named {name}: {report}");
    }
    Load::create_tables(user, database)?;
    upgrade.prepare()?;
    let load = Load::start(user, database, &[("n1", "prepared")])?;
    upgrade.move_clients(|server| load.await_progress(server))?;
    load.finish("m1")?;
    upgrade.finish(stage, &["pgbench_", "stop"])
}

pub(super) fn wagtail(stage: &Stage) -> Result<()> {
    let (user, database) = (&Operator::new(stage)?, "shop");
    let [old, new] = user.bindirs()?;
    let upgrade = Upgrade {
        user,
        database,
        old,
        new,
    };
    upgrade.start_old()?;
    let site = Application::wagtail(&user.home.join("site"))?;
    let dsn = format!(
        "{} dbname=shop passfile={}",
        user.owner("n1", database)?,
        user.home.join(".pgpass").display()
    );
    site.migrate(&dsn)?;
    site.create_sections(&dsn, &["a"])?;
    upgrade.prepare()?;
    await_route(user, &["n1"], "n1")?;
    let mut writer = site.start_writer(&dsn, "a")?;
    let mut progress = |_: &str| {
        let before = writer.committed()?.len();
        wait::until("the site has committed", TIMEOUT, || {
            Ok(Probe::when(writer.committed()?.len() > before + 2, "not yet"))
        })
    };
    progress("n1")?;
    upgrade.move_clients(progress)?;
    let committed = writer.stop()?;
    // A writer skips a number when it loses its connection.
    ensure!(
        committed.last() == Some(&format!("a-{}", committed.len())),
        "a write failed: {committed:?}"
    );
    let stored = upgrade.sql(
        "m1",
        "SELECT slug FROM wagtailcore_page WHERE slug LIKE 'a-%' ORDER BY id",
    )?;
    ensure_rows!(
        stored == committed.join("\n"),
        "committed {committed:?}, but stored {stored}"
    );
    upgrade.finish(stage, &["auth_user", "home_", "wagtailcore_", "wagtailsearch_"])
}
