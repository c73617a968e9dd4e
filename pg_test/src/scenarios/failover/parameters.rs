//! Failure story: a parameter that was set for the group is missing on a member, or keeps it from starting.

use anyhow::{Result, ensure};

use crate::harness::group;
use crate::harness::node::{Node, Stop};
use crate::harness::sql::{self, literal};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
Scenario::new(
    "group_parameters",
    "a parameter of the group is missing on a member that was down or new, or a bad value keeps members from starting",
    parameters,
).full_only(),
];

pub(super) fn set(node: &Node, name: &str, value: &str) -> Result<()> {
    let call = format!("SELECT ha.parameter_set({}, {})", literal(name), literal(value));
    node.exec(&call)
}

fn rejects_bad_values(node: &Node) -> Result<()> {
    for (name, value, sqlstate, words) in [
        ("work_mme", "1MB", "42704", "unrecognized"),
        ("work_mem", "much", "22023", "invalid value"),
        ("ha.connect_timeout", "soon", "22023", "invalid value"),
        ("ha.unknown", "1", "42602", "reserved prefix"),
        ("block_size", "1", "55P02", "cannot be changed"),
        ("archive_command", "a\nb", "22023", "line break"),
        ("Port", "1", "55P02", "ALTER SYSTEM on each member"),
        ("primary_conninfo", "", "55P02", "manages"),
        ("shared_buffers", "7TB", "22023", "MB of shared memory"),
        (
            "superuser_reserved_connections",
            "500",
            "22023",
            "max_connections",
        ),
        ("shared_preload_libraries", "pg_ha, absent", "22023", "absent"),
        ("shared_preload_libraries", "", "22023", "include pg_ha"),
        ("hot_standby", "false", "22023", "stay \"on\""),
        ("ssl", "on", "22023", "would not start"),
        (
            "ha.local_parameters",
            "ssl",
            "55P02",
            "ALTER SYSTEM on each member",
        ),
        ("app.long", &"x".repeat(9000), "54000", "8192 bytes"),
    ] {
        let error = set(node, name, value).err();
        let error = error.as_ref().and_then(sql::server_error);
        ensure!(
            error
                .as_ref()
                .is_some_and(|error| error.sqlstate == sqlstate && error.full_text().contains(words)),
            "setting {name} gave {error:?}"
        );
    }
    node.eventually("SELECT count(*) FROM ha.parameters", "0")
}

fn parameters(stage: &Stage) -> Result<()> {
    let cluster = group::bootstrap(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let everywhere = |query: &str, wanted: &str| cluster.on_all(|node| node.eventually(query, wanted));
    rejects_bad_values(one)?;
    set(one, "Work_Mem", "11MB")?;
    one.eventually("SHOW work_mem", "11MB")?;
    group::join(&cluster, two)?;
    group::join(&cluster, three)?;
    group::wait_complete(&cluster)?;

    // On a standby, while another member is down.
    three.stop(Stop::Fast)?;
    let awkward = "it's a \\ \"sécret\" # $(x)";
    set(two, "app.secret", awkward)?;
    two.exec("SELECT ha.parameter_set('work_mem', NULL)")?;
    set(two, "max_files_per_process", "900")?;
    three.start()?;
    everywhere("SELECT current_setting('app.secret', true)", awkward)?;
    everywhere("SHOW work_mem", "4MB")?;
    everywhere("SELECT count(*) FROM ha.status WHERE pending_restart", "3")?;
    let listed = "SELECT string_agg(concat_ws(' ', name, value, requires_restart), ', ') FROM ha.parameters";
    everywhere(listed, "app.secret ******** f, max_files_per_process 900 t")?;

    two.on("postgres").exec("ALTER SYSTEM RESET ALL")?;
    let in_file = "SELECT setting FROM pg_file_settings WHERE name = 'max_files_per_process'";
    two.eventually(in_file, "900")?;

    group::wait_complete(&cluster)?;
    one.kill_server()?;
    let next = group::other_primary(&cluster, one)?;
    next.exec("SELECT ha.parameter_set('max_files_per_process', NULL)")?;
    next.eventually(listed, "app.secret ******** f")?;
    next.eventually("SELECT pending_restart FROM ha.status WHERE is_local", "f")
}
