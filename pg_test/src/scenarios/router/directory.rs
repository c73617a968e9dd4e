//! Failure story: the router remembers a directory's password. It repeats the old one until the account is locked, or its
//! clients stay after it has leaked.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::login::both;
use super::reconfigure;
use super::wire::{Wire, message, query, startup};
use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::scenarios::support::SECRET;

const CLIENTS: &str = "SELECT count(*) FROM ha.status_router_clients WHERE role_name = 'directory'";
const BACKENDS: &str = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'directory'";

/// An LDAP server with one password for all names.
pub(super) struct Directory {
    listener: TcpListener,
    /// How often the password has changed.
    version: AtomicUsize,
    failures: AtomicUsize,
}

impl Directory {
    pub(super) fn new() -> Result<Directory> {
        Ok(Directory {
            listener: TcpListener::bind("127.0.0.1:0")?,
            version: AtomicUsize::new(0),
            failures: AtomicUsize::new(0),
        })
    }

    /// The method and its options, for `pg_hba.conf`.
    pub(super) fn method(&self) -> Result<String> {
        let port = self.listener.local_addr()?.port();
        Ok(format!(
            "ldap ldapserver=127.0.0.1 ldapport={port} ldapprefix=cn="
        ))
    }

    pub(super) fn password(&self) -> String {
        format!("{SECRET}{}", "!".repeat(self.version.load(SeqCst)))
    }

    pub(super) fn change_password(&self) {
        self.version.fetch_add(1, SeqCst);
        self.failures.store(0, SeqCst);
    }

    pub(super) fn expect_failures(&self, wanted: usize) -> Result<()> {
        let seen = self.failures.load(SeqCst);
        ensure!(seen == wanted, "the directory has seen {seen} wrong passwords");
        Ok(())
    }

    /// Answers binds, until a client sends none.
    fn serve(&self) -> Result<()> {
        const INVALID_CREDENTIALS: u8 = 49;
        loop {
            let (mut stream, mut request) = (self.listener.accept()?.0, [0; 512]);
            let length = stream.read(&mut request)?;
            if length == 0 {
                return Ok(());
            }
            let is_wrong = !request[..length].ends_with(self.password().as_bytes());
            self.failures.fetch_add(is_wrong.into(), SeqCst);
            let code = if is_wrong { INVALID_CREDENTIALS } else { 0 };
            stream.write_all(&[0x30, 12, 2, 1, 1, 0x61, 7, 0x0a, 1, code, 4, 0, 4, 0])?;
        }
    }

    /// Serves while the steps run.
    pub(super) fn during(&self, steps: impl FnOnce() -> Result<()>) -> Result<()> {
        thread::scope(|scope| {
            scope.spawn(|| self.serve());
            let result = steps();
            TcpStream::connect(self.listener.local_addr()?)?;
            result
        })
    }

    fn connect(&self, node: &Node, database: &str) -> Result<Wire> {
        let mut wire = Wire::open(node.router_port())?;
        wire.send(&[&startup(0, &[("user", "directory"), ("database", database)])])?;
        wire.receive()?.context("no request for the password")?;
        let answer = wire.ask(&[&message(b'p', &[self.password().as_bytes(), b"\0"])])?;
        ensure!(answer.status == Some('I'), "the login has failed: {answer:?}");
        Ok(wire)
    }
}

/// The pool's backends log in by the directory too.
pub(super) fn changed_passwords(cluster: &Cluster, node: &Node, directory: &Directory) -> Result<()> {
    let method = directory.method()?;
    let rules = format!(
        "local all postgres trust\nlocal all all {method}\nhost all ghost 127.0.0.1/32 reject\nhost all all 127.0.0.1/32 {method}\n"
    );
    node.write_file("pg_hba.conf", &rules)?;
    reconfigure(node, &[])?;
    wait::until("the rules apply", TIMEOUT, || {
        both(cluster, node, "user=ghost", "rejects").map(Probe::Ready)
    })?;
    lockout(cluster, node, directory).context("a change under busy clients")?;
    leak(cluster, node, directory).context("a leaked password")
}

/// Clients of two databases need more backends at once. The directory sees the old password once.
fn lockout(cluster: &Cluster, node: &Node, directory: &Directory) -> Result<()> {
    let (mut busy, mut waiting) = (Vec::new(), Vec::new());
    for database in [cluster.database.as_str(), "postgres"] {
        busy.push(directory.connect(node, database)?);
        for _ in 0..4 {
            waiting.push(directory.connect(node, database)?);
        }
    }
    busy.iter_mut().try_for_each(Wire::take_backend)?;
    directory.change_password();
    for client in &mut waiting {
        client.send(&[&query("SELECT 1")])?;
    }
    wait::until("the old password is tried", TIMEOUT, || {
        directory.expect_failures(1).map(Probe::Ready)
    })?;
    wait::holds("it is not tried again", Duration::from_secs(1), || {
        directory.expect_failures(1)
    })?;
    // One pool goes on with its backend. The other gets the new password, and grows.
    busy[1].run("COMMIT")?;
    let _new = directory.connect(node, &cluster.database)?;
    waiting
        .iter_mut()
        .try_for_each(|client| client.expect("1").map(drop))?;
    directory.expect_failures(1)
}

fn leak(cluster: &Cluster, node: &Node, directory: &Directory) -> Result<()> {
    let connect = || directory.connect(node, &cluster.database);
    let terminate = || node.exec(&BACKENDS.replace("count(*)", "pg_terminate_backend(pid, 10000)"));
    let expect_end = |clients: &mut [Wire]| {
        clients
            .iter_mut()
            .try_for_each(|client| client.expect("ERROR 57P01").map(drop))
    };
    node.eventually(CLIENTS, "0")?;
    // While the password holds, only the backend's last client is ended.
    let (mut old, mut last) = ([connect()?, connect()?, connect()?], [connect()?]);
    last[0].run("SELECT")?;
    terminate()?;
    expect_end(&mut last)?;
    old.iter_mut()
        .try_for_each(|client| client.run("SELECT").map(drop))?;

    directory.change_password();
    terminate()?;
    expect_end(&mut old)?;
    directory.expect_failures(1)?;

    // The owner has logged in with the new password first.
    let mut old = [connect()?, connect()?];
    old[1].run("SELECT")?;
    directory.change_password();
    let mut owner = connect()?;
    old[0].run("SELECT")?;
    terminate()?;
    expect_end(&mut old)?;
    owner.run("SELECT")?;
    directory.expect_failures(0)
}
