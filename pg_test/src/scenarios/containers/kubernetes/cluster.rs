//! A Kubernetes with the image and the chart, and a namespace at the `restricted` pod security level.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use nix::sched::{CloneFlags, setns};
use postgres::{Client, Config};
use testkit::command::run;
use testkit::kubernetes::Kubernetes;

use crate::harness::sql::any_certificate;
use crate::runner::scenario::{Stage, image};

/// The image has both tags.
pub(super) const REPOSITORY: &str = "registry.example.com/pg_ha";
pub(super) const TAG: &str = "1";
pub(super) const NEXT_TAG: &str = "2";

pub(super) const NAMESPACE: &str = "shop";
/// Per container, in the description of a failure.
const LOG_LINES: usize = 25;

pub(super) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Runs `script` on a new cluster, whose working directory has a copy of `packaging`. A failure describes the pods.
pub(super) fn with_cluster(stage: &Stage, script: impl FnOnce(&Kubernetes) -> Result<()>) -> Result<()> {
    let cluster = Kubernetes::start(stage.name, &stage.install.base.join(stage.name))?;
    let names = [TAG, NEXT_TAG].map(|tag| format!("{REPOSITORY}:{tag}"));
    cluster.import_image(&image()?, &names.each_ref().map(String::as_str))?;
    run(Command::new("cp")
        .arg("-r")
        .arg(repository().join("packaging"))
        .arg(cluster.directory()))?;
    cluster.apply(&format!(
        "---\n{{apiVersion: v1, kind: Namespace, metadata: {{name: {NAMESPACE}, \
         labels: {{pod-security.kubernetes.io/enforce: restricted}}}}}}"
    ))?;
    cluster.kubectl(&["config", "set-context", "--current", "--namespace", NAMESPACE])?;
    script(&cluster).map_err(|error| {
        let ask = |words: &[&str]| cluster.kubectl(words).unwrap_or_else(|error| error.to_string());
        anyhow!(
            "{error:#}\n{}\n{}\n{}\n{}",
            stage.take_measured().join("\n"),
            ask(&["get", "pods", "--output=wide"]),
            ask(&["events", "--types=Warning"]),
            cluster.container_logs(LOG_LINES)
        )
    })
}

/// The way from this process to a pod or a Service.
#[derive(Clone)]
pub(super) struct Endpoint {
    network: Arc<File>,
    config: Config,
}

impl Endpoint {
    pub(super) fn new(cluster: &Kubernetes, address: &str, password: &str) -> Result<Self> {
        let mut config = Config::new();
        config
            .host(address)
            .dbname("app")
            .user("postgres")
            .password(password);
        // A pod that is gone answers nothing, not even with a reset.
        config.connect_timeout(Duration::from_secs(1));
        config.tcp_user_timeout(Duration::from_secs(5));
        config.keepalives_idle(Duration::from_secs(1));
        config.keepalives_interval(Duration::from_secs(1));
        Ok(Self {
            network: Arc::new(cluster.network()?),
            config,
        })
    }

    pub(super) fn connect(&self) -> Result<Client> {
        // A socket stays in the namespace of the thread that made it.
        let connect = || {
            setns(&*self.network, CloneFlags::CLONE_NEWNET)?;
            Ok(self.config.connect(any_certificate()?)?)
        };
        std::thread::scope(|scope| scope.spawn(connect).join()).map_err(|_| anyhow!("connecting panicked"))?
    }

    pub(super) fn exec(&self, sql: &str) -> Result<()> {
        self.connect()?.batch_execute(sql).with_context(|| sql.to_owned())
    }

    /// The single value of a query, as text.
    pub(super) fn text(&self, sql: &str) -> Result<String> {
        let row = self.connect()?.query_one(&format!("SELECT ({sql})::text"), &[]);
        let value: Option<String> = row.with_context(|| sql.to_owned())?.get(0);
        Ok(value.unwrap_or_default())
    }
}
