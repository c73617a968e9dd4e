//! Failure story: rows or passwords cross the network in clear text, a certificate ends unnoticed, or turning TLS on
//! or changing the nodes' password breaks connections.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use testkit::command::trimmed_output;
use testkit::network::Switch;

use super::load::{Background, Load};
use super::members::superuser;
use super::operator::{Operator, refused};
use super::setup::{application, init};
use crate::harness::http;
use crate::harness::injection::Points;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "tls_enable_and_rotate",
        "a connection fails while a running cluster moves to TLS or changes its password or authority",
        enable_and_rotate,
    )
    .weight(3)
    .full_only(),
    Scenario::new(
        "tls_rotate_beside_doctor",
        "the doctor has read the connection strings during a rotation, and logs in after their role was dropped",
        rotate_beside_doctor,
    )
    .needs(&[Need::InjectionPoints]),
    Scenario::new(
        "tls_capture",
        "a row, a password or a key can be read on the network",
        capture,
    )
    .needs(&[Need::Root, Need::Tcpdump])
    .weight(2)
    .full_only(),
    Scenario::new(
        "tls_by_default",
        "members do not verify each other, or an expired, foreign or lost certificate stays so",
        by_default,
    )
    .needs(&[Need::Openssl])
    .weight(2).full_only(),
    Scenario::new(
        "tls_own_certificate",
        "the user's certificate is replaced unasked, or expires unnoticed",
        own,
    )
    .needs(&[Need::Openssl])
    .full_only(),
];

/// Whether the nodes' sessions on a server are all encrypted; NULL without any.
const ENCRYPTED: &str =
    "SELECT bool_and(ssl) FROM pg_stat_activity JOIN pg_stat_ssl USING (pid) WHERE usename = 'ha_link'";
const FINDINGS: &str = "SELECT coalesce(string_agg(found, '; '), 'none') FROM ha.doctor() WHERE NOT ok \
                           AND found ~ 'pem|crt|clear text'";
const DAYS_LEFT: &str = "SELECT days_left > 85 FROM ha.status_tls WHERE kind = 'server'";

fn link_password(user: &Operator<'_>, admin: &str) -> Result<String> {
    user.sql(admin, super::link_password::LINK_PASSWORD)
}

/// A line from the middle of the authority's key.
fn key_line(user: &Operator<'_>, name: &str) -> Result<String> {
    let pem = fs::read_to_string(user.home.join(format!("{name}.ha/authority.pem")))?;
    Ok(pem
        .lines()
        .rev()
        .nth(2)
        .context("the file has no key")?
        .to_owned())
}

/// Makes a certificate for loopback, with its key, in one file. `signer` are options of `openssl req`.
fn make_certificate(stage: &Stage, user: &Operator<'_>, file: &str, days: u32, signer: &str) -> Result<()> {
    let script = format!(
        "umask 077; openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=other -days {days} \
         -addext subjectAltName=IP:127.0.0.1 {signer} -keyout made.key -out made.crt; cat made.crt made.key >{file}"
    );
    trimmed_output(Command::new("sh").args(["-ec", &script]).current_dir(&user.home))?;
    stage.install.chown_to_server(&user.home.join(file))
}

fn by_default(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let advice = init(
        &user,
        &["-c", "log_statement=all", "-c", "ha.tls_names=shop.example.com"],
    )?;
    ensure!(advice.contains("pg_ha_tls/root.crt"), "{advice}");
    user.add("standby", "n2", "n1")?;
    user.add("witness", "w", "n1")?;
    let admin = superuser(&user, "n1")?;
    for name in ["n1", "n2", "w"] {
        user.wait_for_value(&superuser(&user, name)?, ENCRYPTED, "t")?;
    }
    user.wait_for_value(&admin, "SELECT bool_and(dsn ~ 'verify-full') FROM ha.nodes", "t")?;
    user.wait_for_value(&admin, FINDINGS, "none")?;

    // Clients may verify, also through a standby's router and by a shared name; and need not use TLS.
    fs::write(user.home.join("root.crt"), user.run("n2", &["tls", "root"])?)?;
    let client = application(&user, "n2")?;
    let verifying = format!("{client} sslmode=verify-full sslrootcert=root.crt");
    user.wait_for_value(&verifying, "SELECT pg_is_in_recovery()", "f")?;
    user.sql(
        &format!("{client} sslmode=disable"),
        "CREATE TABLE orders (id serial PRIMARY KEY)",
    )?;
    user.wait_for("n1", &["tls", "status"], "n2 verify-full 89")?;
    user.wait_for("n1", &["tls", "status"], "127.0.0.1 shop.example.com localhost")?;

    // The key is neither in a log nor within reach of the nodes' role.
    let link = format!("{admin} user=ha_link password={}", link_password(&user, &admin)?);
    let read = "SELECT pg_read_binary_file(authority_file) FROM ha.status_tls WHERE kind = 'root'";
    refused(
        user.program("psql").args(["-Xw", "-d", &link, "-c", read]),
        1,
        "absolute path not allowed",
    )?;
    ensure!(!fs::read_to_string(user.home.join("n1.log"))?.contains(&key_line(&user, "n1")?));
    let install = |arguments: &str| user.sql(&admin, &format!("SELECT ha.tls_install({arguments})"));
    ensure!(
        install("'{}', 'x'")
            .is_err_and(|error| format!("{error:#}").contains("invalid certificate authority"))
    );
    ensure!(install("'{a b}'").is_err_and(|error| format!("{error:#}").contains("invalid name")));

    // A witness renews a certificate near its end, and a standby replaces a foreign one.
    for (name, days, signer) in [("w", 20, "-CA w.ha/authority.pem"), ("n2", 1, "")] {
        make_certificate(stage, &user, &format!("{name}.tls/pg_ha.key"), days, signer)?;
        let certificate = fs::read(user.home.join("made.crt"))?;
        fs::write(user.home.join(name).join("pg_ha_tls/server.pem"), certificate)?;
    }
    for (name, reason) in [("w", "a third of its time"), ("n2", "another authority")] {
        let there = superuser(&user, name)?;
        user.sql(&there, "SELECT pg_reload_conf()")?;
        let renewed = format!("SELECT count(*) FROM ha.events WHERE message ~ '{reason}'");
        user.wait_for_value(&there, &renewed, "1")?;
        user.wait_for_value(
            &format!("{there} sslmode=verify-full sslrootcert=root.crt"),
            DAYS_LEFT,
            "t",
        )?;
    }
    wait::until("the metrics have the certificate", TIMEOUT, || {
        let body = http::send(
            user.port("n1")? + 1002,
            b"GET /metrics HTTP/1.1\r\nHost: n1\r\n\r\n",
        )?
        .body;
        Ok(Probe::when(
            body.matches("pg_ha_certificate_expiry_timestamp_seconds{")
                .count()
                == 2,
            body,
        ))
    })?;

    // A member starts although its certificate is gone.
    user.crash("w")?;
    fs::remove_dir_all(user.home.join("w/pg_ha_tls"))?;
    trimmed_output(user.program("pg_ha").args(["start", "-D", "w"]))?;
    user.wait_for_value(
        &admin,
        "SELECT state FROM ha.status WHERE node_name = 'w'",
        "running",
    )?;

    // The founder loses its state directory in a crash. It returns by itself, and gets the authority from the others.
    let key = key_line(&user, "n1")?;
    user.crash("n1")?;
    fs::remove_dir_all(user.home.join("n1.ha"))?;
    user.wait_for_value(
        &verifying,
        "INSERT INTO orders DEFAULT VALUES RETURNING true",
        "t",
    )?;
    trimmed_output(user.program("pg_ha").args(["start", "-D", "n1"]))?;
    let state = "SELECT state FROM ha.status WHERE node_name = 'n1'";
    user.wait_for_value(&superuser(&user, "n2")?, state, "streaming")?;
    user.wait_for_value(&admin, &format!("SELECT ({FINDINGS}) ~ 'cannot be renewed'"), "t")?;
    user.run("n2", &["tls", "enable"])?;
    user.wait_for_value(&admin, FINDINGS, "none")?;
    ensure!(key_line(&user, "n1")? == key, "the cluster has another authority");
    Ok(())
}

fn own(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    make_certificate(stage, &user, "own.pem", 5, "")?;
    let file = user.home.join("own.pem").display().to_string();
    let [certificate, key] = ["cert", "key"].map(|name| format!("ssl_{name}_file={file}"));
    init(&user, &["-c", "ssl=on", "-c", &certificate, "-c", &key])?;
    user.add("standby", "n2", "n1")?;
    let admin = superuser(&user, "n1")?;
    ensure!(!user.home.join("n2/pg_ha_tls").exists() && user.sql(&admin, "SHOW ssl_cert_file")? == file);
    user.wait_for_value(
        &admin,
        &format!("SELECT ({FINDINGS}) ~ 'own.pem\" has 4 days left'"),
        "t",
    )?;
    user.run("n1", &["tls", "enable"])?;
    ensure!(user.sql(&admin, "SHOW ssl_cert_file")? == file);
    refused(
        &mut user.on("n1", &["tls", "renew"])?,
        1,
        "has no certificate authority",
    )?;
    user.run("n1", &["tls", "enable", "--force"])?;
    user.wait_for_value(&admin, FINDINGS, "none")?;
    refused(
        user.setup("standby", "n3", Some("n1"))?.args(["-c", "ssl=off"]),
        1,
        "makes its own certificates",
    )?;
    ensure!(!user.home.join("n3").exists() && !user.home.join("n3.ha").exists());

    // The user goes back to the own certificate, and changes no connection string.
    for name in ["n1", "n2"] {
        let there = superuser(&user, name)?;
        for setting in ["ssl_cert_file", "ssl_key_file"] {
            user.sql(&there, &format!("ALTER SYSTEM SET {setting} = '{file}'"))?;
        }
        user.sql(&there, "SELECT pg_reload_conf()")?;
    }
    user.add("standby", "n3", "n1")?;
    user.add("join", "eu1", "n1")?;
    user.run("n1", &["switchover", "n2"])?;
    user.wait_for_value(&application(&user, "n3")?, "SELECT pg_is_in_recovery()", "f")?;
    user.sql(
        &application(&user, "n1")?,
        "CREATE TABLE orders AS SELECT 1 AS id",
    )?;
    user.wait_for_value(&superuser(&user, "eu1")?, "SELECT id FROM orders", "1")?;
    let is_bound = "SELECT current_setting('primary_conninfo') ~ 'channel_binding=''?require'";
    user.wait_for_value(&superuser(&user, "n3")?, is_bound, "t")?;
    user.wait_for("n1", &["tls", "status"], "eu1 require 4")
}

fn enable_and_rotate(stage: &Stage) -> Result<()> {
    const MEMBERS: [&str; 5] = ["n1", "n2", "w", "eu1", "eu2"];
    let user = Operator::new(stage)?;
    init(
        &user,
        &["--no-tls", "-c", "log_statement=ddl", "-c", "log_connections=on"],
    )?;
    user.add("standby", "n2", "n1")?;
    user.add("witness", "w", "n1")?;
    Load::create_tables(&user, "shop")?;
    user.add("join", "eu1", "n1")?;
    user.add("standby", "eu2", "eu1")?;
    user.run("n1", &["database", "add", "blog"])?;
    let admin = superuser(&user, "n1")?;
    user.wait_for_value(&admin, ENCRYPTED, "f")?;
    let logs =
        || MEMBERS.map(|name| fs::read_to_string(user.home.join(format!("{name}.log"))).unwrap_or_default());
    let (before, old) = (logs().map(|log| log.len()), link_password(&user, &admin)?);
    let epochs = "SELECT max(epoch) FROM ha.status";
    let epoch = user.sql(&admin, epochs)?;

    let load = Load::start(&user, "shop", &[("n1", "simple"), ("n2", "prepared")])?;
    let commands: [&[&str]; 4] = [
        &["tls", "enable"],
        &["rotate-password"],
        &["tls", "renew"],
        &["tls", "renew", "--authority", "--yes"],
    ];
    for words in commands {
        let output = user.on("n2", words)?.output()?;
        let messages = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success() && !messages.contains("warning"),
            "{words:?}: {messages}"
        );
        load.await_progress("eu2")?;
    }
    let commits = load.finish("n1")?.len().to_string();
    user.wait_for_value(
        &superuser(&user, "eu2")?,
        "SELECT count(*) FROM pgbench_history",
        &commits,
    )?;
    ensure!(user.sql(&admin, epochs)? == epoch, "the group has failed over");

    let (new, key) = (link_password(&user, &admin)?, key_line(&user, "n1")?);
    for ((name, log), offset) in MEMBERS.into_iter().zip(logs()).zip(before) {
        let signs = [
            "authentication failed",
            "no pg_hba.conf entry",
            "certificate verify",
            "could not connect",
            &new,
            &key,
        ];
        let sign = log[offset..]
            .lines()
            .find(|line| signs.iter().any(|sign| line.contains(sign)));
        ensure!(sign.is_none(), "{name} has logged {sign:?}");
        let there = superuser(&user, name)?;
        user.wait_for_value(&there, ENCRYPTED, "t")?;
        user.wait_for_value(
            &there,
            "SELECT count(*) FROM pg_roles WHERE rolname ~ 'rotating'",
            "0",
        )?;
        let login = |password: &str| user.sql(&format!("{there} user=ha_link password={password}"), "SELECT");
        ensure!(
            login(&new).is_ok() && login(&old).is_err(),
            "{name} has the old password"
        );
        let rules = fs::read_to_string(user.home.join(name).join("pg_hba.conf"))?;
        let of_link = || rules.lines().filter(|line| line.contains("ha_link"));
        ensure!(
            of_link().count() > 0
                && of_link().all(|line| line.starts_with("hostssl") && !line.contains("rotat"))
        );
    }

    let other = format!(
        "{} application_name='pg_ha command: changing links'",
        superuser(&user, "eu1")?
    );
    let other = Background::session(&user, &other, "")?;
    refused(
        &mut user.on("n1", &["rotate-password"])?,
        1,
        "another command is changing",
    )?;
    drop(other);

    // Everything that nodes have stored works: for new members, for a new primary, and in the second database.
    user.add("standby", "eu3", "eu1")?;
    user.crash("eu1")?;
    refused(
        &mut user.on("n1", &["rotate-password"])?,
        1,
        "could not reach node \"eu1\"",
    )?;
    user.run("n1", &["switchover", "n2"])?;
    let notes = "CREATE TABLE notes (id serial PRIMARY KEY); INSERT INTO notes DEFAULT VALUES";
    user.wait_for_value(&user.owner("eu2", "blog")?, "SHOW transaction_read_only", "off")?;
    user.sql(&user.owner("n1", "blog")?, notes)?;
    user.wait_for_value(&user.superuser("eu3", "blog")?, "SELECT count(*) FROM notes", "1")
}

fn rotate_beside_doctor(stage: &Stage) -> Result<()> {
    let (user, points) = (Operator::new(stage)?, Points::new(stage, "n1")?);
    // The doctor behind the HTTP server would reach the point too.
    let options = ["--dbname", "shop", "-c", "ha.http=off"];
    trimmed_output(
        user.setup("init", "n1", None)?
            .args(options)
            .envs([points.variable()]),
    )?;
    user.add("join", "eu1", "n1")?;
    let admin = superuser(&user, "n1")?;
    let start = |command: &mut Command, log: &str| {
        let log = fs::File::create(user.home.join(log))?;
        Ok::<_, anyhow::Error>(Background(command.stdout(log.try_clone()?).stderr(log).spawn()?))
    };
    let output = |log: &str| fs::read_to_string(user.home.join(log));
    let polls = |view: &str| {
        format!("FROM pg_stat_activity WHERE application_name LIKE 'pg_ha command%' AND query ~ '{view}'")
    };

    // A session of the nodes' role keeps the command waiting while the strings name the interim role.
    let link = format!("{admin} user=ha_link password={}", link_password(&user, &admin)?);
    let mut link = Background::session(&user, &link, "")?;
    let mut rotation = start(&mut user.on("n1", &["rotate-password"])?, "rotation.log")?;
    user.wait_for_value(&admin, &format!("SELECT count(*) {}", polls("pg_stat_ssl")), "1")?;

    let pause = points.pause("doctor_read_nodes")?;
    let query = "SELECT found FROM ha.doctor() WHERE check_name = 'node eu1: connection'";
    let mut doctor = start(
        user.program("psql").args(["-XAtw", "-d", &admin, "-c", query]),
        "doctor.log",
    )?;
    pause.wait_reached()?;
    let interim = "SELECT bool_and(dsn ~ 'ha_link_rotating') FROM ha.node_catalog";
    ensure!(user.sql(&admin, interim)? == "t", "the doctor came too late");
    link.succeeds()?;

    // The doctor goes on once the command has ended, or is seen to ask for open transactions again and again.
    let asked = format!("SELECT query_start {}", polls("xact_start"));
    let mut times = BTreeSet::new();
    wait::until("the command has ended, or waits for the doctor", TIMEOUT, || {
        times.extend(user.sql(&admin, &asked)?.lines().map(str::to_owned));
        let has_ended = rotation.0.try_wait()?.is_some();
        Ok(Probe::when(
            has_ended || times.len() >= 10,
            output("rotation.log")?,
        ))
    })?;
    pause.release();
    let (succeeded, found) = (doctor.succeeds()?, output("doctor.log")?);
    ensure!(
        succeeded && found.trim() == "connected",
        "the doctor has found: {found}"
    );
    ensure!(rotation.succeeds()?, "{}", output("rotation.log")?);
    let roles = user.sql(&admin, "SELECT rolname FROM pg_roles WHERE rolname ~ 'ha_link'")?;
    ensure!(roles == "ha_link", "the rotation has left {roles}");
    Ok(())
}

/// Two hosts on a private network.
struct Regions<'a> {
    stage: &'a Stage,
    user: &'a Operator<'a>,
    switch: &'a Switch,
}

impl Regions<'_> {
    fn command(&self, host: usize, program: &str) -> Result<Command> {
        let mut command = self
            .stage
            .install
            .command(program, Some(self.switch.namespace(host)?));
        command
            .env("HOME", &self.user.home)
            .env("LC_ALL", "C")
            .current_dir(&self.user.home);
        Ok(command)
    }

    fn dsn(&self, host: usize, name: &str) -> Result<String> {
        Ok(format!(
            "host={} port={} dbname=shop",
            Switch::address(host),
            self.user.port(name)?
        ))
    }

    fn set_up(&self, host: usize, verb: &str, name: &str, options: &[&str]) -> Result<()> {
        let mut command = self.command(host, "pg_ha")?;
        command.args([verb, "-D", name, "--name", name, "--host", &Switch::address(host)]);
        command.args([
            "--port",
            &self.user.port(name)?.to_string(),
            "-c",
            "fsync=off",
            "-c",
        ]);
        command.arg(format!("unix_socket_directories={}", self.user.home.display()));
        trimmed_output(command.args(options)).map(drop)
    }

    /// Through the Unix socket, which the capture does not see.
    fn local(&self, name: &str) -> Result<String> {
        Ok(format!(
            "host={} port={} dbname=shop",
            self.user.home.display(),
            self.user.port(name)?
        ))
    }

    /// Writes a row in each of two groups, and waits until both have both.
    fn exchange(&self, names: [&str; 2], text: &str) -> Result<()> {
        for name in names {
            self.user.sql(
                &self.local(name)?,
                &format!("INSERT INTO notes (body) VALUES ('{text}')"),
            )?;
        }
        let count = format!("SELECT count(*) FROM notes WHERE body = '{text}'");
        names
            .iter()
            .try_for_each(|name| self.user.wait_for_value(&self.local(name)?, &count, "2"))
    }

    /// The packets between the hosts while `work` runs.
    fn capture(&self, work: impl FnOnce() -> Result<()>) -> Result<String> {
        let [file, log] = ["capture", "tcpdump.log"].map(|name| self.user.home.join(name));
        let mut tcpdump = Command::new("ip");
        tcpdump.args(["netns", "exec", self.switch.namespace(1)?]);
        tcpdump.args([
            "tcpdump",
            "-i",
            "eth0",
            "-B",
            "65536",
            "--packet-buffered",
            "-w",
            "-",
        ]);
        tcpdump
            .stdin(Stdio::null())
            .stdout(fs::File::create(&file)?)
            .stderr(fs::File::create(&log)?);
        let _running = Background(tcpdump.spawn()?);
        wait::until("tcpdump listens", TIMEOUT, || {
            let text = fs::read_to_string(&log)?;
            Ok(Probe::when(text.contains("listening on"), text))
        })?;
        work()?;
        // Packets are written in order, so with this one the file has all.
        let last = format!("echo -n end-of-capture >/dev/udp/{}/9", Switch::address(1));
        trimmed_output(Command::new("ip").args([
            "netns",
            "exec",
            self.switch.namespace(2)?,
            "bash",
            "-c",
            &last,
        ]))?;
        wait::until("the capture is complete", TIMEOUT, || {
            let packets = String::from_utf8_lossy(&fs::read(&file)?).into_owned();
            Ok(if packets.contains("end-of-capture") {
                Probe::Ready(packets)
            } else {
                Probe::NotYet(format!("{} bytes", packets.len()))
            })
        })
    }
}

fn capture(stage: &Stage) -> Result<()> {
    const TABLE: &str = "CREATE TABLE notes (id serial PRIMARY KEY, body text); INSERT INTO notes (body) VALUES ('copied row')";
    // Compression would hide rows too.
    const UNCOMPRESSED: &str = "ha.stream_compression=off";
    // Declared first, so that the servers stop before their network goes.
    let switch = Switch::create(&format!("ha{}tls", std::process::id()), 2)?;
    let user = Operator::new(stage)?;
    let regions = Regions {
        stage,
        user: &user,
        switch: &switch,
    };
    let join = |names: [&str; 2], options: &[&str]| {
        regions.set_up(
            1,
            "init",
            names[0],
            &[&["--dbname", "shop", "-c", UNCOMPRESSED], options].concat(),
        )?;
        user.sql(&regions.local(names[0])?, TABLE)?;
        let mut from = regions.dsn(1, names[0])?;
        if options.contains(&"--no-tls") {
            let mut status = regions.command(2, "pg_ha")?;
            refused(status.args(["status", "-d", &from]), 1, "channel_binding=disable")?;
            from += " channel_binding=disable";
        }
        regions.set_up(
            2,
            "join",
            names[1],
            &["--from", &from, "--consistency", "eventual"],
        )?;
        regions.exchange(names, "streamed row")
    };
    let secrets = |name: &str| {
        let password = link_password(&user, &regions.local(name)?)?;
        Ok::<_, anyhow::Error>(["copied row".to_owned(), "streamed row".to_owned(), password])
    };

    let packets = regions.capture(|| {
        join(["us", "eu"], &[])?;
        regions.set_up(2, "standby", "us2", &["--from", &regions.dsn(1, "us")?])
    })?;
    for secret in secrets("us")?.into_iter().chain([key_line(&user, "us")?]) {
        ensure!(!packets.contains(&secret), "the capture has {secret:?}");
    }
    user.wait_for_value(&regions.local("us")?, FINDINGS, "none")?;

    // Without TLS the same capture has them all, and the doctor says so.
    let packets = regions.capture(|| join(["a", "b"], &["--no-tls"]))?;
    ensure!(
        secrets("a")?.iter().all(|secret| packets.contains(secret)),
        "the capture misses packets"
    );
    let finding = format!("nodes connect in clear text from {}", Switch::address(2));
    user.wait_for_value(&regions.local("a")?, FINDINGS, &finding)?;
    let doctor = regions
        .command(1, "pg_ha")?
        .args(["doctor", "-d", &regions.local("a")?])
        .output()?;
    let advice = String::from_utf8_lossy(&doctor.stdout);
    ensure!(
        advice.contains("\"pg_ha router\" needs channel_binding=disable"),
        "{advice}"
    );
    // On a member, the command reaches the others as the nodes do.
    let packets = regions.capture(|| {
        trimmed_output(
            regions
                .command(1, "pg_ha")?
                .args(["tls", "enable", "-d", &regions.local("a")?]),
        )?;
        regions.exchange(["a", "b"], "later row")
    })?;
    ensure!(!packets.contains("later row") && !packets.contains(&key_line(&user, "a")?));
    user.wait_for_value(&regions.local("a")?, FINDINGS, "none")
}
