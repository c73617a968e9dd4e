//! Failure story: a group's configuration cannot be kept in a file, because the file does not say all, or is applied in part.

mod drift;

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};

use super::members::superuser;
use super::operator::{Operator, refused};
use super::setup::init;
use crate::harness::subcommands::perform;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_config_file",
        "a bad file is applied in part, data is given up without a question, or a secret is shown or pruned",
        files,
    ),
    Scenario::new(
        "command_config_copy",
        "one group's document gives a new group another one, or does not reach the backup repository",
        copy,
    )
    .full_only(),
    Scenario::new(
        "command_config_drift",
        "a member has values or lines that the dry run does not name, or that a failover changes",
        drift::values,
    )
    .full_only(),
    Scenario::new(
        "command_config_adopted",
        "the document of an adopted server lacks its tuning, or makes another group than that",
        drift::adopted,
    )
    .full_only(),
    Scenario::new(
        "command_config_rules",
        "a file must repeat the nodes' rules, or a rule does not have the effect that the command claims",
        drift::rules,
    )
    .full_only(),
];

fn show(user: &Operator<'_>, name: &str) -> Result<String> {
    user.run(name, &["config", "show"])
}

fn apply(user: &Operator<'_>, text: &str, options: &[&str]) -> Result<Command> {
    fs::write(user.home.join("group.toml"), text)?;
    user.on("n1", &[&["config", "apply", "group.toml"], options].concat())
}

fn require_unchanged(user: &Operator<'_>, text: &str, option: &[&str]) -> Result<()> {
    let outcome = perform(apply(user, text, option)?.arg("--json"))?;
    ensure!(outcome.contains("\"changed\":false"), "{outcome} for {text}");
    Ok(())
}

fn bad_files(user: &Operator<'_>) -> Result<()> {
    let before = show(user, "n1")?;
    let rule = "[[access]]\ntype = 'host'\ndatabase = 'all'\nrole = 'all'\naddress = 'all'\nmethod";
    for (rest, cause) in [
        ("jit = maybe", "line 3"),
        ("jit = 'maybe'", "line 3"),
        ("wrok_mem = 1", "line 3"),
        ("port = 1", "line 3"),
        ("max_connections = 1", "line 3"),
        ("[group]\nsync_count = 'many'", "line 4"),
        ("[members.n2]\npriority = -1", "line 4"),
        ("[backup]\nlocation = '/no/such/place'", "line 4"),
        (format!("{rule} = 'guess'").as_str(), "line 3"),
        (format!("{rule} = 'md5'").as_str(), "would cut the members off"),
        ("[group]\nsync_policy = 'async'", "--yes"),
    ] {
        let text = format!("[parameters]\nwork_mem = '9MB'\n{rest}");
        refused(&mut apply(user, &text, &[])?, 1, cause)?;
    }
    refused(&mut apply(user, "", &["--prune", "--yes"])?, 1, "has no setting")?;
    refused(
        &mut user.on("n1", &["config", "set", "n9.priority", "1"])?,
        1,
        "no member",
    )?;
    ensure!(
        show(user, "n1")? == before,
        "a refused file has changed something"
    );
    Ok(())
}

fn files(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    let standby = superuser(&user, "n2")?;
    let first = show(&user, "n2")?;
    require_unchanged(&user, &first, &["--prune"])?;
    bad_files(&user)?;

    let text = "\u{feff}[parameters]\r\nwork_mem = '8MB'\r\nmax_connections = 150\r\nssl_passphrase_command = 'echo hush'\r\n\
                [members.n2]\r\npriority = \"50\"\r\n";
    let dry_run = apply(&user, text, &["--dry-run"])?.output()?;
    let said = String::from_utf8_lossy(&dry_run.stdout);
    ensure!(
        dry_run.status.code() == Some(1)
            && said.contains("max_connections: (not set) -> 150, after a restart")
            && said.contains("members.n2.priority: 100 -> 50")
            && show(&user, "n1")? == first,
        "the dry run said: {said}"
    );
    perform(&mut apply(&user, text, &[])?)?;
    user.wait_for_value(&standby, "SHOW work_mem", "8MB")?;
    for same in ["8192", "'8192'", "'8192kB'"] {
        require_unchanged(&user, &format!("[parameters]\nwork_mem = {same}"), &[])?;
    }
    let shown = show(&user, "n1")?;
    ensure!(
        shown.contains("priority = 50") && !shown.contains("hush"),
        "{shown}"
    );
    require_unchanged(&user, &shown, &["--prune"])?;

    perform(&mut apply(&user, &first, &["--prune"])?)?;
    user.wait_for_value(
        &standby,
        "SELECT string_agg(name, ' ') FROM ha.parameters WHERE name ~ 'work_mem|ssl'",
        "ssl_passphrase_command",
    )?;
    user.run("n2", &["config", "set", "ssl_passphrase_command", "--reset"])?;
    ensure!(show(&user, "n1")? == first, "pruning has left something");
    Ok(())
}

fn copy(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let backups = user.home.join("backups");
    stage.install.private_directory(&backups)?;
    init(&user, &["--backup-to", &backups.to_string_lossy()])?;
    user.add("standby", "n2", "n1")?;
    for [name, value] in [
        ["lease_duration", "5s"],
        ["heartbeat_interval", "1s"],
        ["sync_strict", "off"],
        ["search_path", "\"$user\", public"],
        ["backup.retention", "2 weeks"],
        ["backup.verify_schedule", "off"],
        ["members.n2.noloadbalance", "true"],
        ["members.n1.region", "east"],
    ] {
        user.run("n2", &["config", "set", "--yes", name, value])?;
    }
    user.run("n1", &["allow", "192.0.2.0/24", "--no-tls"])?;
    user.sql(
        &superuser(&user, "n1")?,
        "SELECT ha.access_add('all', role => 'bob', method => 'reject')",
    )?;
    refused(
        &mut user.on("n1", &["config", "set", "retention", "1 day"])?,
        1,
        "--yes",
    )?;
    let document = show(&user, "n1")?;
    for line in [
        "retention = \"14 days\"",
        "sync_strict = \"off\"",
        "noloadbalance = true",
        "type = \"hostnossl\"",
    ] {
        ensure!(document.contains(line), "{line} is not in {document}");
    }
    require_unchanged(&user, &document, &["--prune"])?;
    let of_group = user.sql(&superuser(&user, "n1")?, "SELECT ha.config_document()")?;
    wait::until("the repository has the document", TIMEOUT, || {
        let stored = fs::read_to_string(backups.join("pg_ha_config.toml"))?;
        Ok(Probe::when(stored.trim_end() == of_group, stored))
    })?;

    for name in ["n2", "n1"] {
        perform(user.program("pg_ha").args(["stop", "-D", name]))?;
        fs::remove_dir_all(user.home.join(name))?;
        fs::remove_dir_all(user.home.join(format!("{name}.ha")))?;
    }
    fs::remove_dir_all(&backups)?;
    fs::remove_file(user.home.join(".pgpass"))?;
    stage.install.private_directory(&backups)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    let said = perform(&mut apply(&user, &document, &["--yes"])?)?;
    ensure!(said.contains("pg_ha restart"), "{said}");
    require_unchanged(&user, &document, &["--prune"])?;
    user.run("n1", &["restart"])?;
    let copied = show(&user, "n1")?;
    ensure!(copied == document, "the new group has {copied}");
    user.run("n1", &["backup"]).map(drop)
}
