//! Failure story: a primary has to restart as a standby, and its process manager (pg_ctl, a supervisor, a container)
//! loses track of it, starts a second server, or leaves it stopped.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::harness::cleanup::{self, Registration, Resource};
use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::install;
use crate::harness::node::{Node, Stop};
use crate::harness::process;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_restart_pg_ctl",
        "a server that pg_ctl started, with its configuration elsewhere as Debian has it, does not come \
         back as a standby",
        by_pg_ctl,
    )
    .full_only(),
    Scenario::new(
        "group_restart_debian",
        "Debian's pg_ctlcluster loses sight of the server it started when that becomes a standby",
        by_pg_ctlcluster,
    )
    .needs(&[Need::Debian])
    .full_only(),
    Scenario::new(
        "group_restart_debian_rewind",
        "pg_ctlcluster reports a failure for a server that rewinds and then comes up",
        rewind_under_pg_ctlcluster,
    )
    .needs(&[Need::Debian])
    .full_only(),
    Scenario::new(
        "group_restart_socket",
        "the Unix socket is gone during a restart in place, which pg_ctlcluster takes for a failed start",
        socket_stays,
    )
    .full_only(),
    Scenario::new(
        "group_restart_relative",
        "a server that was started with a relative PGDATA does not find its data when it restarts itself",
        with_relative_path,
    )
    .full_only(),
    Scenario::new(
        "group_restart_supervisor",
        "a supervisor that restarts what ends starts a second server, or none",
        by_supervisor,
    )
    .full_only(),
    Scenario::new(
        "group_restart_container",
        "the server is the first process of its container, which ends with it",
        by_container,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "group_restart_logger",
        "each change of primary leaves a process behind that collects the log of a server that is no more",
        with_logger,
    )
    .full_only(),
    Scenario::new(
        "group_restart_systemd",
        "systemd is notified that the server stops, and kills the new one an hour later",
        by_service_manager,
    )
    .full_only(),
    Scenario::new(
        "group_restart_hung",
        "an archive_command hangs, and a server that should become a standby stops for ever",
        with_hung_archive,
    )
    .full_only(),
];

/// A daemonized server, which is stopped when this is dropped.
struct Daemon {
    node_data: PathBuf,
    _registration: Registration,
}

impl Daemon {
    fn of(stage: &Stage, node: &Node) -> Result<Self> {
        Ok(Self {
            node_data: node.data(),
            _registration: cleanup::register(stage.name, Resource::Process(process_of(node)?)),
        })
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Some(pid) = read_pid(&self.node_data) {
            process::kill_tree(pid);
        }
    }
}

fn read_pid(data: &Path) -> Option<u32> {
    let text = std::fs::read_to_string(data.join("postmaster.pid")).ok()?;
    text.lines().next()?.trim().parse().ok()
}

fn process_of(node: &Node) -> Result<u32> {
    read_pid(&node.data()).context("there is no postmaster.pid")
}

fn wait_primary(node: &Node) -> Result<()> {
    wait::until(&format!("{} is primary", node.name), TIMEOUT, || {
        let shown = node.text("SHOW transaction_read_only")?;
        Ok(Probe::when(shown == "off", "it is read-only"))
    })
}

/// To the other member and back: each time the one that was primary has to restart by itself.
fn there_and_back(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    group::wait_complete(cluster)?;
    for (from, to) in [(one, two), (two, one), (one, two)] {
        to.exec(&format!("SELECT ha.switchover('{}')", to.name))?;
        wait_primary(to)?;
        wait::until(&format!("{} is a standby", from.name), TIMEOUT, || {
            let recovers = from.text("SELECT pg_is_in_recovery()")?;
            Ok(Probe::when(recovers == "t", "it is not"))
        })?;
        group::wait_complete(cluster)?;
    }
    Ok(())
}

/// Stops the server and takes files of its configuration to a directory of their own.
fn move_configuration(node: &Node, names: &[&str], to: &Path) -> Result<()> {
    if node.is_running() {
        node.stop(Stop::Fast)?;
    }
    node.install.private_directory(to)?;
    for name in names {
        install::run(Command::new("mv").arg(node.data().join(name)).arg(to))?;
    }
    Ok(())
}

fn by_pg_ctl(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let one = cluster.node(1)?;
    let elsewhere = one.directory.join("etc");
    move_configuration(one, &["postgresql.conf", "pg_ha_test.conf"], &elsewhere)?;
    let inside = |path: &Path| one.install.inside(path).display().to_string();
    let options = format!(
        "-c config_file={}/postgresql.conf -c hba_file={data}/pg_hba.conf -c ident_file={data}/pg_ident.conf",
        inside(&elsewhere),
        data = inside(&one.data()),
    );
    // Its own: the harness opened the other one.
    let log = inside(&one.directory.join("pg_ctl.log"));
    install::run(one.install.command("pg_ctl", None).args([
        "-D",
        &inside(&one.data()),
        "-l",
        &log,
        "-w",
        "-o",
        &options,
        "start",
    ]))?;
    let _daemon = Daemon::of(stage, one)?;
    let before = process_of(one)?;
    there_and_back(&cluster)?;
    ensure!(
        process_of(one)? == before,
        "the server has another process id than pg_ctl started"
    );

    // The same by a command.
    let command = format!(
        "{} -D {} -l {log} -w -m fast restart",
        one.install.bin.join("pg_ctl").display(),
        inside(&one.data()),
    );
    let two = cluster.node(2)?;
    one.on("postgres")
        .exec("ALTER SYSTEM SET ha.restart_method = 'command'")?;
    one.on("postgres").exec(&format!(
        "ALTER SYSTEM SET ha.restart_command = {}",
        literal(&command)
    ))?;
    one.on("postgres").exec("SELECT pg_reload_conf()")?;
    wait::until("n1 knows the command", TIMEOUT, || {
        let shown = one.on("postgres").text("SHOW ha.restart_method")?;
        Ok(Probe::when(shown == "command", shown))
    })?;
    group::switch_over(two, one)?;
    wait_primary(one)?;
    group::wait_complete(&cluster)?;
    there_and_back_by_command(&cluster, one, before)
}

fn there_and_back_by_command(cluster: &Cluster, one: &Node, before: u32) -> Result<()> {
    cluster.node(2)?.exec("SELECT ha.switchover('n2')")?;
    wait::until("the command has restarted n1", TIMEOUT, || {
        let now = process_of(one)?;
        Ok(Probe::when(now != before, format!("it is still process {now}")))
    })?;
    group::wait_complete(cluster)
}

/// Gives a server Debian's layout, and returns a function that runs `pg_ctlcluster` on it.
fn debian_layout(one: &Node) -> Result<impl Fn(&str) -> Result<String> + Sync> {
    let (etc, major) = (one.directory.join("etc"), one.install.major.to_string());
    one.install.private_directory(&etc)?;
    one.install.private_directory(&etc.join(&major))?;
    let elsewhere = etc.join(&major).join("main");
    let names = [
        "postgresql.conf",
        "pg_ha_test.conf",
        "pg_hba.conf",
        "pg_ident.conf",
    ];
    move_configuration(one, &names, &elsewhere)?;
    let log = one.directory.join("pg_ctlcluster.log");
    std::os::unix::fs::symlink(&log, elsewhere.join("log"))?;
    let main = elsewhere.join("postgresql.conf");
    let own = format!(
        "data_directory = '{}'\nexternal_pid_file = '{}'\n",
        one.data().display(),
        one.directory.join("main.pid").display()
    );
    std::fs::write(&main, std::fs::read_to_string(&main)? + &own)?;
    Ok(move |action: &str| {
        install::run(
            one.install
                .command(install::PG_CTLCLUSTER, None)
                .env("PG_CLUSTER_CONF_ROOT", &etc)
                .arg("--bindir")
                .arg(&one.install.bin)
                .args([&major, "main", action]),
        )
    })
}

fn by_pg_ctlcluster(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let one = cluster.node(1)?;
    let control = debian_layout(one)?;
    control("start")?;
    let _daemon = Daemon::of(stage, one)?;
    let before = process_of(one)?;
    there_and_back(&cluster)?;
    ensure!(
        process_of(one)? == before,
        "the server has another process id than pg_ctlcluster started"
    );
    control("status")?;
    control("restart")?;
    ensure!(process_of(one)? != before, "pg_ctlcluster has restarted nothing");
    group::wait_complete(&cluster)
}

fn rewind_under_pg_ctlcluster(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let one = cluster.node(1)?;
    group::kill_with_unreplicated_wal(&cluster, || {
        one.exec("SELECT pg_logical_emit_message(false, 'test', 'diverged')")
    })?;
    let primary = group::other_primary(&cluster, one)?;
    // pg_rewind reads this catalog when it lists its source's files. It now takes longer than pg_ctlcluster waits, and
    // must not be taken for stalled.
    let mut blocker = primary.session()?;
    blocker.exec("BEGIN; LOCK TABLE pg_catalog.pg_tablespace")?;
    let control = debian_layout(one)?;
    let _daemon = std::thread::scope(|scope| -> Result<Daemon> {
        let start = scope.spawn(|| control("start"));
        let rewind = wait::until_fast("n1 is being rewound", TIMEOUT, || {
            let child = process::child_titled(process_of(one)?, "pg_rewind");
            Ok(child.map_or_else(|| Probe::NotYet("no pg_rewind runs".to_owned()), Probe::Ready))
        })?;
        let daemon = Daemon::of(stage, one)?;
        start.join().ok().context("the thread panicked")??;
        let rejection = one
            .on("postgres")
            .session()
            .err()
            .and_then(|error| sql::server_error(&error));
        let state = rejection.map(|rejection| rejection.sqlstate);
        ensure!(state.as_deref() == Some("57P03"), "a client got {state:?}");
        ensure!(
            process::is_alive(rewind),
            "pg_rewind was ended while it waited for its source"
        );
        blocker.exec("COMMIT")?;
        Ok(daemon)
    })?;
    group::wait_complete(&cluster)
}

fn socket_stays(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let (postmaster, socket) = (
        process_of(one)?,
        one.directory.join(format!(".s.PGSQL.{}", one.port)),
    );
    let program = || fs::read(format!("/proc/{postmaster}/auxv")).ok();
    let first_program = program();
    std::thread::scope(|scope| {
        scope.spawn(|| group::switch_over(one, two));
        let deadline = std::time::Instant::now() + TIMEOUT;
        // A program that is run again is mapped at other addresses. It is stopped before it can listen.
        while program() == first_program && std::time::Instant::now() < deadline {
            wait::pause(std::time::Duration::from_millis(1));
        }
        process::signal(postmaster, nix::sys::signal::Signal::SIGSTOP);
    });
    let answers = std::os::unix::net::UnixStream::connect(&socket);
    process::signal(postmaster, nix::sys::signal::Signal::SIGCONT);
    answers.context("nothing answers on the socket")?;
    group::wait_complete(&cluster)
}

fn with_relative_path(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let one = cluster.node(1)?;
    one.stop(Stop::Fast)?;
    // Drops the last two arguments, "-D" and the data directory.
    let script = r#"cd "${@: -1}/.." && PGDATA=data exec "$0" "${@:1:$#-2}""#;
    one.launch_under(&["bash", "-c", script])?;
    one.wait_accepting()?;
    there_and_back(&cluster)
}

fn by_supervisor(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let one = cluster.node(1)?;
    one.stop(Stop::Fast)?;
    one.launch_under(&["sh", "-c", "while :; do \"$0\" \"$@\"; done"])?;
    wait::until("n1 accepts sessions", TIMEOUT, || {
        one.on("postgres").exec("SELECT 1").map(Probe::Ready)
    })?;
    there_and_back(&cluster)?;
    // If the server exits without a restart request, restarting it is the supervisor's job.
    let server = process_of(one)?;
    process::kill_tree(server);
    wait::until("the supervisor has started another server", TIMEOUT, || {
        let now = process_of(one)?;
        one.on("postgres").exec("SELECT 1")?;
        Ok(Probe::when(now != server, "the old one is still recorded"))
    })?;
    group::wait_complete(&cluster)
}

fn by_container(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let one = cluster.node(1)?;
    one.stop(Stop::Fast)?;
    one.launch_under(&["unshare", "--pid", "--fork", "--kill-child"])?;
    wait::until("n1 accepts sessions", TIMEOUT, || {
        one.on("postgres").exec("SELECT 1").map(Probe::Ready)
    })?;
    ensure!(process_of(one)? == 1, "the server is not the first process");
    there_and_back(&cluster)?;
    ensure!(
        process_of(one)? == 1,
        "the server is not the first process any more"
    );
    Ok(())
}

/// The notifications that a server of `Type=notify` sends to its service manager.
fn by_service_manager(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let one = cluster.node(1)?;
    one.stop(Stop::Fast)?;
    let path = one.directory.join("notify");
    let manager = UnixDatagram::bind(&path)?;
    manager.set_nonblocking(true)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o666))?;
    let variable = format!("NOTIFY_SOCKET={}", one.install.inside(&path).display());
    one.launch_under(&["env", &variable])?;
    let mut notifications = String::new();
    let mut hear = || {
        let mut text = [0; 1000];
        while let Ok(length) = manager.recv(&mut text) {
            notifications += &String::from_utf8_lossy(&text[..length]);
            notifications += "; ";
        }
        notifications.clone()
    };
    wait::until("n1 has notified that it is ready", TIMEOUT, || {
        let notifications = hear();
        Ok(Probe::when(notifications.contains("READY=1"), notifications))
    })?;
    there_and_back(&cluster)?;
    let notifications = hear();
    ensure!(
        !notifications.contains("STOPPING=1"),
        "n1 has sent: {notifications}"
    );
    Ok(())
}

fn with_hung_archive(stage: &Stage) -> Result<()> {
    let hold = "while test -e hold; do sleep 0.1; done";
    let plan = group::plan(2).node(1, |spec| {
        for (name, value) in [
            ("archive_mode", "on"),
            ("archive_command", hold),
            // Before the command would be killed.
            ("ha.stop_timeout", "2s"),
        ] {
            spec.settings.push((name.to_owned(), value.to_owned()));
        }
    });
    let cluster = group::start(stage, plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.write_file("hold", "")?;
    one.on("postgres").exec("SELECT pg_switch_wal()")?;
    group::switch_over(one, two)?;
    wait_primary(two)?;
    wait::until("n1 is a standby", TIMEOUT, || {
        let recovers = one.text("SELECT pg_is_in_recovery()")?;
        Ok(Probe::when(recovers == "t", "it is not"))
    })?;
    fs::remove_file(one.data().join("hold"))?;
    group::wait_complete(&cluster)
}

fn with_logger(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2).with("logging_collector", "on"))?;
    there_and_back(&cluster)?;
    for node in &cluster.nodes {
        wait::until(&format!("{} has one logger", node.name), TIMEOUT, || {
            let is_logger = |pid: &u32| process::title(*pid).contains("logger");
            let children = process::children(node.pid()?);
            let loggers = children.iter().filter(|pid| is_logger(pid)).count();
            Ok(Probe::when(loggers == 1, format!("it has {loggers}")))
        })?;
    }
    Ok(())
}
