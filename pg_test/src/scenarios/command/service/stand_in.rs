//! `pg_ha service` with a stand-in for systemd. It proves only pg_ha's half, but needs no booted host.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use testkit::account::OTHER_USER;
use testkit::command::trimmed_output;

use super::super::operator::Operator;
use super::super::setup::init;
use crate::harness::subcommands::perform;
use crate::runner::scenario::Stage;

/// Makes the directories that [`ENTER`] mounts. Its argument is the text of `systemctl`.
const PREPARE: &str = r#"umask 022
    mkdir -p run/systemd/system etc/system sbin
    touch run/pg_ha run/environment
    install -m 666 /dev/null run/requests
    printf %s "$1" >sbin/systemctl
    printf '#!/bin/sh\necho n1\n' >sbin/systemd-escape
    chmod +x sbin/*"#;

/// Hides the machine's own systemd. The command must be in a place that only root can write to.
const ENTER: &str = r#"mount --bind run /run
    mount --bind etc /etc/systemd
    mount --bind sbin /usr/sbin
    mount --bind "$BINDIR/pg_ha" /run/pg_ha
    exec "$@""#;

/// A program of root's, in a mount namespace with the stand-in.
fn as_root(stage: &Stage, user: &Operator<'_>, words: &[&str]) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation=slave", "sh", "-ec", ENTER, "sh"]);
    command
        .args(words)
        .env("BINDIR", &stage.install.bin)
        .current_dir(&user.home);
    command
}

pub(super) fn run(stage: &Stage) -> Result<()> {
    const STARTED: &str = "SELECT pg_postmaster_start_time()";
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    let admin = user.superuser("n1", "shop")?;
    let started_by_hand = user.sql(&admin, STARTED)?;
    let mut prepare = Command::new("sh");
    prepare.args(["-ec", PREPARE, "sh", include_str!("systemctl.sh")]);
    trimmed_output(prepare.current_dir(&user.home))?;

    let bindir = stage.install.bin.to_string_lossy();
    let service = [
        "/run/pg_ha",
        "service",
        "-D",
        "n1",
        "--user",
        OTHER_USER,
        "--bindir",
        &bindir,
    ];
    perform(&mut as_root(stage, &user, &service))?;
    ensure!(
        user.sql(&admin, STARTED)? != started_by_hand,
        "the unit has not taken the server over"
    );

    // The loader acts on these before the program begins, and only root can write there.
    fs::write(
        user.home.join("run/environment"),
        "LD_DEBUG=statistics LD_DEBUG_OUTPUT=/run/systemd/made",
    )?;
    let stop = ["/usr/sbin/systemctl", "stop", "--", "pg_ha@n1.service"];
    trimmed_output(&mut as_root(stage, &user, &stop))?;
    ensure!(
        user.sql(&admin, STARTED).is_err(),
        "the unit has not stopped the server"
    );

    let made = fs::read_dir(user.home.join("run/systemd"))?.count() - 1;
    ensure!(made == 0, "the unit's environment has made root create a file");

    perform(as_root(stage, &user, &service).arg("--remove"))?;
    let left = Vec::from_iter(fs::read_dir(user.home.join("etc/system"))?);
    ensure!(left.is_empty(), "these drop-ins are left: {left:?}");
    let requests = fs::read_to_string(user.home.join("run/requests"))?;
    ensure!(
        requests == "enable\nrestart\nstop\nlist-jobs\ndisable\ndaemon-reload\n",
        "systemd has got these requests:\n{requests}"
    );
    Ok(())
}
