//! A release of the chart: its pods, its Services and its group.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use testkit::command::run;
use testkit::kubernetes::Kubernetes;

use super::cluster::{Endpoint, NAMESPACE, REPOSITORY, TAG};
use crate::harness::wait::{self, Probe};

pub(super) const CHART: &str = "packaging/helm/pg-ha";

/// Kubernetes shares the machine with the servers, and backs off from a container that has failed.
pub(super) const TIMEOUT: Duration = Duration::from_secs(420);

/// Like `wait::until`, for a probe that starts a program or a session.
pub(super) fn eventually<T>(what: &str, mut probe: impl FnMut() -> Result<Probe<T>>) -> Result<T> {
    let mut pause = Duration::ZERO;
    wait::until(what, TIMEOUT, || {
        wait::pause(std::mem::replace(&mut pause, Duration::from_secs(1)));
        probe()
    })
}

/// Waits until a query has this result.
pub(super) fn await_value(endpoint: &Endpoint, sql: &str, wanted: &str) -> Result<()> {
    eventually(&format!("{sql} gives {wanted:?}"), || {
        let found = endpoint.text(sql)?;
        Ok(Probe::when(found == wanted, found))
    })
}

/// The directory of a claim's volume, once it has one.
pub(super) fn volume_path(cluster: &Kubernetes, namespace: &str, claim: &str) -> Result<PathBuf> {
    let volume = eventually(&format!("claim {claim} has a volume"), || {
        let name = cluster.kubectl(&[
            "--namespace",
            namespace,
            "get",
            "pvc",
            claim,
            "--output=jsonpath={.spec.volumeName}",
        ])?;
        ensure!(!name.is_empty(), "it has none");
        Ok(Probe::Ready(name))
    })?;
    Ok(cluster
        .kubectl(&["get", "pv", &volume, "--output=jsonpath={.spec.local.path}"])?
        .into())
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Pod {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) address: String,
    pub(super) container: String,
    pub(super) image: String,
    pub(super) restarts: u64,
    pub(super) is_ready: bool,
}

impl Pod {
    fn parse(pod: &Value) -> Self {
        let text = |path| {
            pod.pointer(path)
                .and_then(Value::as_str)
                .unwrap_or_default()
                .to_owned()
        };
        let container = &pod["status"]["containerStatuses"][0];
        Self {
            name: text("/metadata/name"),
            uid: text("/metadata/uid"),
            address: text("/status/podIP"),
            container: text("/status/containerStatuses/0/containerID"),
            image: text("/spec/containers/0/image"),
            restarts: container["restartCount"].as_u64().unwrap_or(0),
            is_ready: container["ready"] == true && text("/metadata/deletionTimestamp").is_empty(),
        }
    }
}

pub(super) struct Release<'a> {
    pub(super) cluster: &'a Kubernetes,
    namespace: &'a str,
    name: &'a str,
    pub(super) password: String,
}

impl<'a> Release<'a> {
    pub(super) fn install(cluster: &'a Kubernetes, name: &'a str, values: &Value) -> Result<Self> {
        Self::install_in(cluster, NAMESPACE, name, values)
    }

    pub(super) fn install_in(
        cluster: &'a Kubernetes,
        namespace: &'a str,
        name: &'a str,
        values: &Value,
    ) -> Result<Self> {
        std::fs::write(cluster.directory().join("values.json"), values.to_string())?;
        let mut helm = cluster.command("helm");
        helm.args([
            "install",
            name,
            CHART,
            "--namespace",
            namespace,
            "--values=values.json",
            // The cluster has one node.
            "--set=antiAffinity=preferred",
            "--set-string",
        ]);
        run(helm.arg(format!("image.repository={REPOSITORY},image.tag={TAG}")))?;
        let generated = format!("{name}-superuser");
        let secret = values["auth"]["existingSecret"].as_str().unwrap_or(&generated);
        Self::find_in(cluster, namespace, name, secret)
    }

    /// One that is installed, with the password in this Secret.
    pub(super) fn find(cluster: &'a Kubernetes, name: &'a str, secret: &str) -> Result<Self> {
        Self::find_in(cluster, NAMESPACE, name, secret)
    }

    fn find_in(cluster: &'a Kubernetes, namespace: &'a str, name: &'a str, secret: &str) -> Result<Self> {
        let template = "--output=go-template={{.data.password | base64decode}}";
        let password = cluster.kubectl(&["--namespace", namespace, "get", "secret", secret, template])?;
        Ok(Self {
            cluster,
            namespace,
            name,
            password,
        })
    }

    pub(super) fn kubectl(&self, words: &[&str]) -> Result<String> {
        self.cluster
            .kubectl(&[&["--namespace", self.namespace], words].concat())
    }

    /// Runs `helm COMMAND RELEASE WORDS`, and waits for nothing but its hooks.
    pub(super) fn only_helm(&self, command: &str, words: &[&str]) -> Result<String> {
        run(self
            .cluster
            .command("helm")
            .args([command, self.name, "--namespace", self.namespace])
            .args(words))
    }

    /// Runs `helm COMMAND RELEASE WORDS`, and waits until the members' StatefulSet has replaced its pods.
    pub(super) fn helm(&self, command: &str, words: &[&str]) -> Result<()> {
        self.only_helm(command, words)?;
        let timeout = format!("--timeout={}s", 2 * TIMEOUT.as_secs());
        self.kubectl(&["rollout", "status", "statefulset", self.name, &timeout])
            .map(drop)
    }

    /// Runs `helm upgrade`, and waits until the pods are replaced. `values` are as for `helm --set-json`.
    pub(super) fn upgrade(&self, values: &str) -> Result<()> {
        self.helm("upgrade", &[CHART, "--reuse-values", "--set-json", values])
    }

    /// In the order of their names.
    pub(super) fn pods(&self) -> Result<Vec<Pod>> {
        let selector = format!("--selector=app.kubernetes.io/instance={}", self.name);
        let list: Value =
            serde_json::from_str(&self.kubectl(&["get", "pods", &selector, "--output=json"])?)?;
        Ok(list["items"]
            .as_array()
            .into_iter()
            .flatten()
            .map(Pod::parse)
            .collect())
    }

    pub(super) fn pod(&self, name: &str) -> Result<Pod> {
        let found = self.pods()?.into_iter().find(|pod| pod.name == name);
        found.with_context(|| format!("there is no pod {name}"))
    }

    /// The Service `rw` or `ro`.
    pub(super) fn service(&self, suffix: &str) -> Result<Endpoint> {
        let name = format!("{}-{suffix}", self.name);
        let address = self.kubectl(&["get", "service", &name, "--output=jsonpath={.spec.clusterIP}"])?;
        Endpoint::new(self.cluster, &address, &self.password)
    }

    /// A member's own server.
    pub(super) fn server(&self, pod: &Pod) -> Result<Endpoint> {
        Endpoint::new(self.cluster, &pod.address, &self.password)
    }

    pub(super) fn primary(&self) -> Result<Pod> {
        self.pod(
            &self
                .service("rw")?
                .text("SELECT current_setting('ha.node_name')")?,
        )
    }

    pub(super) fn make_primary(&self, name: &str) -> Result<()> {
        if self.primary()?.name != name {
            // The session may end with the primary, so the result is what counts.
            let request = self
                .service("rw")?
                .exec(&format!("SELECT ha.switchover('{name}')"));
            await_value(
                &self.service("rw")?,
                "SELECT current_setting('ha.node_name')",
                name,
            )
            .with_context(|| format!("after a switchover that gave {request:?}"))?;
        }
        Ok(())
    }

    /// Waits until there are `count` pods, all ready, and the group has exactly these members, all working.
    pub(super) fn await_members(&self, count: usize) -> Result<Vec<Pod>> {
        let read_write = self.service("rw")?;
        let members = format!(
            "SELECT string_agg(node_name || CASE WHEN state IN ('running', 'streaming') THEN '' ELSE ' ' || state END, \
             ',' ORDER BY node_name COLLATE \"C\") FROM ha.status WHERE node_name ^@ '{}-'",
            self.name
        );
        eventually(&format!("release {} has {count} members", self.name), || {
            let pods = self.pods()?;
            let ready: Vec<&str> = pods
                .iter()
                .filter(|pod| pod.is_ready)
                .map(|pod| pod.name.as_str())
                .collect();
            ensure!(
                pods.len() == count && ready.len() == count,
                "of {} pods, {ready:?} are ready",
                pods.len()
            );
            let members = read_write.text(&members)?;
            ensure!(members == ready.join(","), "the group has {members}");
            Ok(Probe::Ready(pods))
        })
    }

    /// Waits until a pod has said this, perhaps before it exited.
    pub(super) fn await_log(&self, pod: &str, text: &str) -> Result<()> {
        eventually(&format!("{pod} logs {text:?}"), || {
            let log = self.kubectl(&["logs", pod])?;
            Ok(Probe::when(log.contains(text), log))
        })
    }

    /// Keeps a member from starting, until the release sets `work_mem`.
    pub(super) fn break_member(&self, pod: &str) -> Result<()> {
        let script = "echo 'work_mem = much' >>\"$PGDATA/postgresql.conf\"";
        self.kubectl(&["exec", pod, "--", "bash", "-c", script])?;
        self.delete_pods(&[self.pod(pod)?])?;
        self.await_log(pod, "the configuration is invalid")
    }

    /// Deletes pods, and waits until they are gone. kubectl's own wait can miss that a pod was replaced by one of the
    /// same name, and then never ends.
    pub(super) fn delete_pods(&self, pods: &[Pod]) -> Result<()> {
        let mut words = vec!["delete", "pods", "--wait=false"];
        words.extend(pods.iter().map(|pod| pod.name.as_str()));
        self.kubectl(&words)?;
        eventually("the deleted pods are gone", || {
            let mut left = self.pods()?;
            left.retain(|pod| pods.iter().any(|deleted| deleted.uid == pod.uid));
            Ok(Probe::when(left.is_empty(), format!("{left:?}")))
        })
    }

    /// Kills the pod's processes, and deletes it without grace.
    pub(super) fn kill(&self, pod: &Pod) -> Result<()> {
        self.cluster.kill_container(&pod.container)?;
        self.kubectl(&[
            "delete",
            "pod",
            &pod.name,
            "--grace-period=0",
            "--force",
            "--wait=false",
        ])
        .map(drop)
    }
}
