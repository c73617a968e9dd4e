//! Failure story: a router has limits or a grammar of its own, and refuses a login that the server takes.

use anyhow::{Context, Result, ensure};

use super::single;
use super::wire::{Wire, message, startup};
use crate::harness::cluster::Plan;
use crate::harness::node::{DATABASE, Node};
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_login_limits",
    "a long password, a long startup packet or an option works directly, but not through a router",
    scenario,
)
.full_only()];

const HBA: &str = "local all postgres trust\nhost all postgres 127.0.0.1/32 trust\nhost all by_md5 127.0.0.1/32 md5\n\
                   host all by_scram 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 password\n";
/// The longest that fits into a message.
const MAX_PASSWORD: usize = 65_530;

fn scenario(stage: &Stage) -> Result<()> {
    let cluster = single(
        stage,
        Plan::nodes(1).node(1, |spec| spec.hba = Some(HBA.to_owned())),
    )?;
    let node = cluster.node(1)?;
    node.exec("CREATE ROLE in_clear LOGIN; CREATE ROLE by_scram LOGIN; CREATE ROLE by_md5 LOGIN")?;
    let router = StandaloneRouter::start(stage, None, &addresses([node]), &[])?;
    let ports = [node.port, node.router_port(), router.port];
    passwords(node, ports)?;
    packets(node, ports)
}

fn passwords(node: &Node, ports: [u16; 3]) -> Result<()> {
    // SASLprep maps the third to nothing. It would normalize the last two, which the server finds forbidden before that.
    for password in [
        "p".repeat(2100),
        "q".repeat(MAX_PASSWORD),
        "\u{ad}".to_owned(),
        "a\u{1d2c}".to_owned(),
        "a\u{340}".to_owned(),
        "\u{fb01}".repeat(2000),
    ] {
        let mut owner = Wire::connect(node.port, "postgres", DATABASE, &[])?;
        owner.run(&format!("ALTER ROLE in_clear PASSWORD '{password}'; ALTER ROLE by_scram PASSWORD '{password}'; SET password_encryption = md5; ALTER ROLE by_md5 PASSWORD '{password}'"))?;
        for port in ports {
            for role in ["in_clear", "by_scram", "by_md5"] {
                let mut psql = node.client("psql");
                psql.env("PGPASSWORD", &password).args([
                    "-XAtwc",
                    "SELECT current_user",
                    &format!("host=127.0.0.1 port={port} user={role} dbname={DATABASE}"),
                ]);
                let output = psql.output()?;
                ensure!(
                    output.stdout == format!("{role}\n").as_bytes(),
                    "{role} at {port} of {ports:?}, with {} bytes: {}",
                    password.len(),
                    String::from_utf8_lossy(&output.stderr)
                );
            }
        }
    }
    Ok(())
}

/// The session of a login, unless that fails.
fn log_in(port: u16, password: &str, more: &[(&str, &str)]) -> Result<Option<Wire>> {
    let mut client = Wire::open(port)?;
    let packet = startup(
        0,
        &[&[("user", "in_clear"), ("database", DATABASE)], more].concat(),
    );
    let answer = client.ask(&[&packet, &message(b'p', &[password.as_bytes(), b"\0"])])?;
    Ok(answer.status.map(|_| client))
}

fn packets(node: &Node, ports: [u16; 3]) -> Result<()> {
    node.exec("ALTER ROLE in_clear PASSWORD 'secret'")?;
    let room = 10_004
        - startup(
            0,
            &[("user", "in_clear"), ("database", DATABASE), ("my.text", "")],
        )
        .len();
    let longest = "%".repeat(room);
    for port in ports {
        for (parameter, setting, value) in [
            (("my.text", &*longest), "my.text", &*longest),
            (("options", "-eS 2048"), "work_mem", "2MB"),
            (("options", "-e"), "DateStyle", "ISO, DMY"),
            (("options", "-E -fs --"), "enable_seqscan", "off"),
            (("replication", "Of"), "session_authorization", "in_clear"),
        ] {
            let mut client = log_in(port, "secret", &[parameter])?
                .with_context(|| format!("{setting} at {port} of {ports:?}"))?;
            client.check(&format!("SELECT current_setting('{setting}')"), value)?;
        }
        let too_long = log_in(port, "secret", &[("my.text", &format!("{longest}%"))])?;
        ensure!(too_long.is_none(), "{port} of {ports:?} takes a longer packet");
    }
    Ok(())
}
