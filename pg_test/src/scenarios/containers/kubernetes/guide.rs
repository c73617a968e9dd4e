//! The commands of docs/guides/kubernetes.md, in their order, and what the guide says of their results.

use std::fs;

use anyhow::{Context, Result, ensure};
use testkit::command::run;
use testkit::kubernetes::Kubernetes;

use super::cluster::{repository, with_cluster};
use super::load::{Event, Load};
use super::release::{Release, await_value, eventually};
use crate::harness::wait::Probe;
use crate::runner::scenario::Stage;

/// With the root certificate that the guide has saved.
const VERIFIED_LOGINS: &str = r#"
kubectl get configmap db-root -o 'jsonpath={.data.root\.crt}' | kubectl exec -i db-1 -- bash -ec '
  cat >/tmp/root.crt
  export PGPASSWORD=$(cat "$POSTGRES_PASSWORD_FILE") PGSSLMODE=verify-full PGSSLROOTCERT=/tmp/root.crt
  for host in db-rw db-rw.shop.svc db-ro.shop.svc.cluster.local; do psql -h $host -c "TABLE orders"; done'
"#;

/// The `sh` blocks that have not run yet, each with its heading. Subsections have later tasks, and do not count.
struct Guide<'a> {
    cluster: &'a Kubernetes,
    blocks: Vec<(String, String)>,
}

impl<'a> Guide<'a> {
    fn read(cluster: &'a Kubernetes) -> Result<Self> {
        let text = fs::read_to_string(repository().join("docs/guides/kubernetes.md"))?;
        // This cluster has one node.
        let text = text.replace("helm install ", "helm install --set antiAffinity=preferred ");
        let mut blocks = Vec::new();
        for section in text.split("\n## ") {
            let heading = section.lines().next().unwrap_or_default();
            let before_subsections = section.split("\n### ").next().unwrap_or_default();
            let scripts = before_subsections
                .split("```sh\n")
                .skip(1)
                .filter_map(|rest| rest.split("```").next());
            blocks.extend(scripts.map(|script| (heading.to_owned(), script.to_owned())));
        }
        Ok(Self { cluster, blocks })
    }

    /// Runs the blocks of a section, and returns their output.
    fn section(&mut self, heading: &str) -> Result<String> {
        let blocks = self.blocks.extract_if(.., |block| block.0 == heading);
        let script: String = blocks.map(|block| block.1).collect();
        ensure!(!script.is_empty(), "the guide has no commands under {heading:?}");
        run(self
            .cluster
            .command("bash")
            .args(["-eo", "pipefail", "-c", &script]))
        .with_context(|| format!("section {heading:?}"))
    }
}

pub(super) fn commands(stage: &Stage) -> Result<()> {
    with_cluster(stage, |cluster| {
        let mut guide = Guide::read(cluster)?;
        let status = guide.section("Install")?;
        ensure!(status.contains("db-2"), "{status}");
        let db = Release::find(cluster, "db", "db-superuser")?;
        db.await_members(3)?;
        let (read_write, read_only) = (db.service("rw")?, db.service("ro")?);
        guide.section("Connect")?;
        await_value(&read_only, "SELECT pg_is_in_recovery() FROM orders", "true")?;

        guide.section("Certificates")?;
        run(cluster.command("bash").args(["-ec", VERIFIED_LOGINS]))?;

        guide.section("Change settings or the image")?;
        await_value(&read_write, "SELECT current_setting('shared_buffers')", "256MB")?;

        guide.section("Backups")?;
        let verified = "SELECT bool_or(state = 'completed' AND verification = 'passed') FROM ha.backups";
        await_value(&read_write, verified, "true")?;

        guide.section("Another writable region")?;
        let eu = Release::find(cluster, "eu", "db-superuser")?;
        eu.await_members(3)?;
        let other = eu.service("rw")?;
        other.exec("INSERT INTO orders (item) VALUES ('from eu')")?;
        // The subscriptions must follow a primary to a new address.
        db.kill(&db.primary()?)?;
        db.await_members(3)?;
        read_write.exec("INSERT INTO orders (item) VALUES ('from db')")?;
        for service in [&read_write, &other] {
            await_value(
                service,
                "SELECT string_agg(item, ',' ORDER BY item) FROM orders",
                "book,from db,from eu",
            )?;
        }

        guide.section("Uninstall")?;
        eventually("the region's pods are gone", || {
            Ok(Probe::when(eu.pods()?.is_empty(), "some"))
        })?;
        await_value(&read_write, "SELECT count(*) FROM ha.status_subscriptions", "0")?;

        guide.section("Change the size")?;
        db.await_members(3)?;
        await_value(
            &read_write,
            "SELECT node_name FROM ha.status WHERE role = 'witness'",
            "db-witness-0",
        )?;
        let load = Load::start(stage, &db)?;
        db.kill(&db.primary()?)?;
        load.check(
            "beside a witness, the primary's pod is killed",
            Event::Unplanned,
            3,
        )?;

        let left: Vec<&String> = guide.blocks.iter().map(|block| &block.0).collect();
        ensure!(left.is_empty(), "these sections were not run: {left:?}");
        load.finish()
    })
}
