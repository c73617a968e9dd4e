//! Failure story: a documented way to use another backup tool does not work.

use std::fs::{self, File};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::fixture::{Backed, COMMAND, PGBACKREST, plan};
use crate::harness::cleanup::{self, Guard, Resource};
use crate::harness::group;
use crate::harness::install::run;
use crate::harness::node::free_port;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage, weed};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_barman",
        "the recipe for Barman loses WAL at a switchover, or cannot restore",
        barman,
    )
    .needs(&[Need::BackupTools])
    .full_only(),
    Scenario::new(
        "backup_s3",
        "an encrypted pgBackRest repository on S3 cannot be verified or restored",
        s3,
    )
    .needs(&[Need::BackupTools, Need::S3Server, Need::Openssl])
    .full_only(),
];

/// A backup, a switchover, a verification, and restores to a time and to the end.
fn exercise(test: &Backed) -> Result<()> {
    let (one, two) = (test.cluster.node(1)?, test.cluster.node(2)?);
    test.configure("NULL")?;
    test.backup()?;
    test.write(1)?;
    group::switch_over(one, two)?;
    group::other_primary(&test.cluster, one)?;
    test.write(1)?;
    let time = test.text("SELECT now()")?;
    test.write(1)?;
    test.verify("NULL")?;
    test.expect_rows(&["--target-time", &time], 2)?;
    test.configure("NULL, '1 ms'")?;
    test.backup()?;
    test.expect(
        "SELECT string_agg(state, ' ' ORDER BY backup_id) FROM ha.backups",
        "expired completed",
    )?;
    test.write(1)?;
    test.wait_archived()?;
    test.destroy()?;
    test.expect_rows(&[], 4)
}

fn barman(stage: &Stage) -> Result<()> {
    let mut test = Backed::start(stage, COMMAND, plan(2))?;
    let recipe = include_str!("../../../../docs/recipes/barman.sh");
    let home = test.install.inside(&test.repository).display().to_string();
    test.location = test.write_file("barman.sh", &recipe.replace("/mnt/backup/barman", &home))?;
    exercise(&test)
}

fn s3(stage: &Stage) -> Result<()> {
    let mut test = Backed::start(stage, PGBACKREST, plan(2))?;
    let (port, _server) = start_s3_server(&test)?;
    // With static keys and this endpoint, pgBackRest asks no other host.
    let configuration = format!(
        "[global]\nlock-path={}\nlog-level-file=off\ncompress-type=zst\nrepo1-bundle=y\n\
         repo1-type=s3\nrepo1-path=/pg\nrepo1-s3-bucket=backups\nrepo1-s3-region=us-east-1\nrepo1-s3-uri-style=path\n\
         repo1-s3-endpoint=127.0.0.1\nrepo1-storage-port={port}\nrepo1-storage-verify-tls=n\n\
         repo1-s3-key-type=shared\nrepo1-s3-key=access\nrepo1-s3-key-secret=s3-secret\n\
         repo1-cipher-type=aes-256-cbc\nrepo1-cipher-pass=cipher-secret\n",
        test.install.inside(&test.work).display()
    );
    test.location = test.write_file("pgbackrest.conf", &configuration)?;
    exercise(&test)?;
    for node in &test.cluster.nodes {
        ensure!(
            !node.log_since(0)?.contains("-secret"),
            "the log of {} shows a secret",
            node.name
        );
    }
    Ok(())
}

/// A port whose companion for gRPC, 10000 higher, is free too.
fn port_pair() -> Result<u16> {
    loop {
        let port = free_port()?;
        if port < 22_000 && TcpListener::bind(("127.0.0.1", port + 10_000)).is_ok() {
            return Ok(port);
        }
    }
}

/// Starts SeaweedFS on loopback with the bucket `backups`. Returns its port for S3 over TLS.
fn start_s3_server(test: &Backed) -> Result<(u16, Guard)> {
    let directory = test.work.join("s3");
    fs::create_dir(&directory)?;
    let identities = r#"{"identities": [{"name": "test", "actions": ["Admin", "Read", "Write", "List"],
                         "credentials": [{"accessKey": "access", "secretKey": "s3-secret"}]}]}"#;
    fs::write(directory.join("identities.json"), identities)?;
    run(Command::new("openssl")
        .args([
            "req",
            "-x509",
            "-nodes",
            "-subj",
            "/CN=localhost",
            "-newkey",
            "rsa:2048",
        ])
        .args(["-keyout", "key.pem", "-out", "cert.pem"])
        .current_dir(&directory))?;
    let (master, port) = (port_pair()?, port_pair()?);
    let log = File::create(directory.join("log"))?;
    let mut server = Command::new(weed())
        .args([
            "server",
            "-dir=.",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-master.telemetry=false",
        ])
        .args([
            "-master.volumeSizeLimitMB=64",
            "-volume.max=32",
            "-volume.preStopSeconds=0",
        ])
        .args([
            "-s3",
            "-s3.config=identities.json",
            "-s3.cert.file=cert.pem",
            "-s3.key.file=key.pem",
        ])
        .args([
            "-s3.port.iceberg=0",
            "-s3.localSocket=s3.sock",
            "-filer.localSocket=filer.sock",
        ])
        .args([format!("-master.port={master}"), format!("-s3.port={port}")])
        .args([
            format!("-volume.port={}", port_pair()?),
            format!("-filer.port={}", port_pair()?),
        ])
        .current_dir(&directory)
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("could not start the S3 server")?;
    let guard = cleanup::guard(Resource::Process(server.id()));
    std::thread::spawn(move || server.wait());
    fs::write(directory.join("commands"), "s3.bucket.create -name backups\n")?;
    wait::until("the S3 server has a bucket", TIMEOUT, || {
        TcpStream::connect(("127.0.0.1", port))?;
        let mut shell = Command::new(weed());
        shell
            .args(["shell", &format!("-master=127.0.0.1:{master}")])
            .current_dir(&directory);
        let output = shell
            .stdin(File::open(directory.join("commands"))?)
            .stderr(Stdio::null())
            .output()?;
        let said = String::from_utf8_lossy(&output.stdout);
        Ok(Probe::when(said.contains("created bucket"), said))
    })?;
    Ok((port, guard))
}
