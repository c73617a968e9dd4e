//! Failure story: a compressed stream or copy damages or holds back rows, or reaches a subscriber that cannot read it.

use std::time::Duration;

use anyhow::{Result, ensure};
use testkit::proxy::{Link, Proxy};

use crate::harness::cluster::Plan;
use crate::harness::compare;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::add_everywhere;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "stream_compression",
    "compression changes rows, or does not follow its setting and its option",
    run,
)
.smoke()];

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("ha.retry_min", "100ms"))?;
    cluster.create_nodes()?;
    cluster.everywhere("CREATE TABLE t (id serial PRIMARY KEY, v text); CREATE TABLE native (v text)")?;
    add_everywhere(&cluster, "default", &["t"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let link = Link {
        latency: Duration::from_millis(10),
        bytes_per_second: u64::MAX,
    };
    let proxy = Proxy::start(one.port, link)?;
    let name = cluster.subscribe_through(&format!("{} port={}", one.dsn(), proxy.port), 1, 2)?;
    let sender = "SELECT active_pid FROM pg_replication_slots WHERE plugin = 'pg_ha' AND NOT temporary";
    for (provider, option, is_compressed) in [
        ("auto", "auto", true),
        ("on", "off", false),
        ("off", "auto", false),
        ("off", "on", true),
    ] {
        one.exec(&format!(
            "ALTER DATABASE {} SET ha.stream_compression = {provider}",
            cluster.database
        ))?;
        cluster.sync(1, 2)?;
        let old = one.text(sender)?;
        if provider != "auto" {
            two.exec(&format!(
                r#"SELECT ha.sub_alter_options('{name}', '{{"stream_compression": "{option}"}}')"#
            ))?;
            one.eventually(&format!("SELECT ({sender}) <> {old}"), "t")?;
        }
        // Two megabytes, half of them in a row that is larger than a packet.
        let before = proxy.carried();
        one.exec(
            "TRUNCATE t; INSERT INTO t (v) SELECT repeat(md5(g::text), 32) FROM generate_series(1, 1000) g;
                  INSERT INTO t (v) VALUES (repeat('é', 500000)), (''), (NULL)",
        )?;
        cluster.sync(1, 2)?;
        compare::identical(&cluster, &["t"])?;
        let streamed = proxy.carried() - before;
        two.exec(&format!("SELECT ha.sub_resync_table('{name}', 't')"))?;
        two.expect(&format!("SELECT ha.sub_wait_for_sync('{name}', '2 min')"), "t")?;
        compare::identical(&cluster, &["t"])?;
        let copied = proxy.carried() - before - streamed;
        let expected = if is_compressed {
            0..200_000
        } else {
            2_000_000..u64::MAX
        };
        ensure!(
            expected.contains(&streamed) && expected.contains(&copied),
            "{streamed} bytes streamed and {copied} copied, with {provider} on the provider and the option {option}"
        );
    }
    // The provider's setting alone compresses nothing.
    one.exec(&format!(
        "ALTER DATABASE {} SET ha.stream_compression = on",
        cluster.database
    ))?;
    one.exec("CREATE PUBLICATION native FOR TABLE native; INSERT INTO native VALUES ('plain')")?;
    two.exec(&format!(
        "CREATE SUBSCRIPTION native CONNECTION '{}' PUBLICATION native",
        one.dsn()
    ))?;
    two.eventually("SELECT v FROM native", "plain")
}
