//! A real Kubernetes of one node, with Services, DNS and local volumes. It has namespaces of its own and no route out.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::cleanup::{self, Registration, Resource};
use crate::command::{run, succeeds, tail, trimmed_output};
use crate::process;
use crate::service::Service;

/// Names the directories with Kubernetes, etcd, Helm, containerd, runc and the CNI plugins, as `PATH` does.
pub const PROGRAMS: &str = "PG_HA_KUBERNETES";

const NODE_ADDRESS: &str = "10.90.0.1";
const POD_NETWORK: &str = "10.91.0.0/16";
const SERVICE_NETWORK: &str = "10.92.0.0/16";

/// No volume is used twice.
const VOLUMES: usize = 24;
const START_TIMEOUT: Duration = Duration::from_secs(600);

const SCRIPTS: [(&str, &str); 3] = [
    ("node.sh", include_str!("node.sh")),
    ("dns.sh", include_str!("dns.sh")),
    ("pause.sh", include_str!("pause.sh")),
];

/// Whether [`PROGRAMS`] is set.
pub fn is_available() -> bool {
    std::env::var_os(PROGRAMS).is_some()
}

fn search_path() -> OsString {
    let mut path = std::env::var_os(PROGRAMS).unwrap_or_default();
    path.push(":/usr/sbin:/usr/bin:/sbin:/bin");
    path
}

/// One of the programs, with no access to the user's own clusters, plugins or proxies. It keeps its files in `home`.
pub fn program(name: &str, home: &Path) -> Command {
    let mut command = Command::new(name);
    command.env_clear().env("PATH", search_path()).env("HOME", home);
    command.env("KUBECONFIG", home.join("kubeconfig"));
    command.current_dir(home);
    command
}

/// The running cluster. Dropping it ends all its processes.
#[derive(Debug)]
pub struct Kubernetes {
    directory: PathBuf,
    /// The first process of its namespaces.
    init: u32,
    _node: Service,
    _registration: Registration,
}

impl Kubernetes {
    /// Starts it in a new directory, and waits until it can run pods.
    pub fn start(scenario: &str, directory: &Path) -> Result<Self> {
        fs::create_dir_all(directory)?;
        for (name, text) in SCRIPTS {
            fs::write(directory.join(name), text)?;
        }
        let mut command = program("unshare", directory);
        command.args(["--net", "--mount", "--pid", "--uts", "--ipc"]);
        command.args(["--fork", "--mount-proc", "--kill-child", "bash", "-e", "node.sh"]);
        command.args([NODE_ADDRESS, POD_NETWORK, SERVICE_NETWORK]);
        let node = Service::spawn(&mut command, &directory.join("node.log"))?;
        let registration = cleanup::register(scenario, Resource::Process(node.id()));
        let has_ended = || !process::is_alive(node.id()) || cleanup::interrupted();
        // The last thing that the node's script starts has made this.
        let is_started = || directory.join("hosts").exists();
        crate::poll(START_TIMEOUT, Duration::from_millis(100), || {
            is_started() || has_ended()
        });
        let init = process::children(node.id()).pop().filter(|_| is_started());
        let cluster = Self {
            directory: directory.to_owned(),
            init: init.with_context(|| format!("Kubernetes did not start:\n{}", program_logs(directory)))?,
            _node: node,
            _registration: registration,
        };
        let is_ready = || {
            succeeds(
                cluster
                    .command("kubectl")
                    .args(["wait", "--for=condition=Ready", "node/node"]),
            )
        };
        crate::poll(START_TIMEOUT, Duration::from_secs(1), || {
            is_ready() || !process::is_alive(cluster.init)
        });
        ensure!(is_ready(), "the node is not ready:\n{}", program_logs(directory));
        cluster.create_volumes()?;
        Ok(cluster)
    }

    /// A program in the node's namespaces, where `kubectl` and `helm` find the cluster.
    pub fn command(&self, name: &str) -> Command {
        let mut command = program("nsenter", &self.directory);
        command.args(["--target", &self.init.to_string()]);
        command.args(["--net", "--mount", "--pid", "--wd", name]);
        command
    }

    pub fn kubectl(&self, words: &[&str]) -> Result<String> {
        trimmed_output(self.command("kubectl").args(words))
    }

    pub fn apply(&self, manifest: &str) -> Result<()> {
        let mut command = self.command("kubectl");
        command.args(["create", "--validate=false", "--filename=-"]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut child = command.spawn()?;
        child
            .stdin
            .take()
            .context("no input")?
            .write_all(manifest.as_bytes())?;
        let output = child.wait_with_output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// The working directory of [`Self::command`].
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The node's network namespace, from which pods and Services can be reached.
    pub fn network(&self) -> Result<File> {
        Ok(File::open(format!("/proc/{}/ns/net", self.init))?)
    }

    fn ctr(&self, words: &[&str]) -> Result<String> {
        run(self.command("ctr").args(["--namespace", "k8s.io"]).args(words))
    }

    /// Imports the image in an archive under each of these full names.
    pub fn import_image(&self, archive: &Path, names: &[&str]) -> Result<()> {
        let mut import = self.command("ctr");
        let output = run(import
            .args(["--namespace", "k8s.io", "images", "import", "-"])
            .stdin(File::open(archive)?))?;
        let imported = output
            .strip_prefix("unpacking ")
            .and_then(|rest| rest.split(' ').next());
        let imported = imported.with_context(|| format!("the archive has no named image: {output}"))?;
        self.ctr(&[&["images", "tag", "--force", imported], names].concat())
            .map(drop)
    }

    /// Kills all processes of a container at once, as the loss of its machine would.
    pub fn kill_container(&self, id: &str) -> Result<()> {
        self.signal_container(id, Signal::SIGKILL)
    }

    /// Sends a signal to all processes of a container.
    pub fn signal_container(&self, id: &str, signal: Signal) -> Result<()> {
        let id = id.trim_start_matches("containerd://");
        self.ctr(&["tasks", "kill", "--all", "--signal", signal.as_str(), id])
            .map(drop)
    }

    /// Drops the packets between these pods and all other pods. The node still reaches all of them.
    pub fn partition(&self, addresses: &[String]) -> Result<()> {
        let set = format!("{{ {} }}", addresses.join(", "));
        let rules = format!(
            "table ip partition {{ chain cut {{ type filter hook forward priority 0; \
             ip saddr {set} ip daddr != {set} drop; ip saddr != {set} ip daddr {set} drop; }}; }}"
        );
        run(self.command("nft").arg(rules)).map(drop)
    }

    pub fn heal(&self) -> Result<()> {
        run(self.command("nft").arg("delete table ip partition")).map(drop)
    }

    /// The end of the log of each container that has run, also in pods that are gone, oldest first.
    pub fn container_logs(&self, lines: usize) -> String {
        let entries = |path: PathBuf| {
            fs::read_dir(path)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path())
        };
        let kept = self.directory.join("log/kept");
        let mut logs: Vec<PathBuf> = entries(kept.clone())
            .flat_map(entries)
            .flat_map(entries)
            .collect();
        logs.sort_by_key(|log| log.metadata().and_then(|found| found.modified()).ok());
        let show = |log: &PathBuf| {
            let name = log.strip_prefix(&kept).unwrap_or(log);
            format!("---- {}\n{}\n", name.display(), tail(log, lines))
        };
        logs.iter().map(show).collect()
    }

    /// Empty directories that belong to root, as a provisioner makes them, in the default storage class.
    fn create_volumes(&self) -> Result<()> {
        let mut manifest = "---\n{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner, \
             metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: 'true'}}}"
            .to_owned();
        for number in 0..VOLUMES {
            let path = self.directory.join(format!("volumes/{number}"));
            fs::create_dir_all(path.join("lost+found"))?;
            manifest += &format!(
                "\n---\n{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: volume-{number}}}, \
                 spec: {{storageClassName: local, capacity: {{storage: 1Ti}}, local: {{path: {path:?}}}, \
                 accessModes: [ReadWriteOnce, ReadWriteMany], nodeAffinity: {{required: {{nodeSelectorTerms: \
                 [{{matchExpressions: [{{key: kubernetes.io/hostname, operator: Exists}}]}}]}}}}}}}}"
            );
        }
        self.apply(&manifest)
    }
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        let tasks = format!(
            "/proc/{}/root/run/containerd/io.containerd.runtime.v2.task/k8s.io",
            self.init
        );
        let tasks = fs::read_dir(tasks).into_iter().flatten().flatten();
        let containers: Vec<OsString> = tasks.map(|task| task.file_name()).collect();
        // The first process of a namespace is gone only when all others are.
        process::signal(self.init, Signal::SIGKILL);
        let _ = process::wait_until_gone(&[self.init]);
        remove_control_groups(&containers);
    }
}

/// Control groups belong to the machine, and outlive their containers' processes.
fn remove_control_groups(containers: &[OsString]) {
    let root = PathBuf::from("/sys/fs/cgroup");
    let controllers = fs::read_dir(&root).into_iter().flatten().flatten();
    for hierarchy in controllers.map(|entry| entry.path()).chain([root.clone()]) {
        for container in containers {
            let _ = fs::remove_dir(hierarchy.join("k8s.io").join(container));
        }
    }
}

fn program_logs(directory: &Path) -> String {
    let names = [
        "node",
        "containerd",
        "etcd",
        "kube-apiserver",
        "kubelet",
        "kube-proxy",
    ];
    let show = |name| {
        format!(
            "---- {name}\n{}\n",
            tail(&directory.join(format!("{name}.log")), 8)
        )
    };
    names.map(show).concat()
}
