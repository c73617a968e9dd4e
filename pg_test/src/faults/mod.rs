//! Faults in a server's environment: network, disk and clock. (Killing and freezing processes is in `node`, the slow
//! link in `proxy`.)

pub(crate) mod fault_run;

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sched::{CloneFlags, setns};
use testkit::network::Switch;
use testkit::wide_link::WideLink;

use crate::harness::install::{Install, run};

/// A switch, and one network namespace per node plugged into it. Everything lives in namespaces of its own,
/// so that clusters of several scenarios (and the machine's own network) don't see one another.
#[derive(Debug)]
pub(crate) struct Network {
    switch: Switch,
    has_nft: bool,
}

/// Runs `work` in a network namespace, on a thread of its own. The sockets that it opens stay in that namespace.
pub(crate) fn in_namespace<T: Send>(name: &str, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let inside = || {
        setns(
            File::open(format!("/run/netns/{name}"))?,
            CloneFlags::CLONE_NEWNET,
        )?;
        work()
    };
    thread::scope(|scope| scope.spawn(inside).join()).unwrap_or_else(|panic| resume_unwind(panic))
}

/// The direction in which packets are lost.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Direction {
    OneWay,
    BothWays,
}

impl Network {
    pub(crate) fn create(nodes: usize) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let tag = format!(
            "pgha-{}-{}",
            std::process::id(),
            COUNT.fetch_add(1, Ordering::Relaxed)
        );
        let network = Self {
            switch: Switch::create(&tag, nodes)?,
            has_nft: testkit::command::succeeds(Command::new("nft").arg("--version")),
        };
        for number in (1..=nodes).filter(|_| network.has_nft) {
            network.nft(number, "add table inet pgha")?;
            network.nft(
                number,
                "add chain inet pgha in { type filter hook input priority 0; }",
            )?;
        }
        Ok(network)
    }

    pub(crate) fn address(number: usize) -> String {
        Switch::address(number)
    }

    pub(crate) fn namespace(&self, number: usize) -> Result<&str> {
        self.switch.namespace(number)
    }

    /// Makes room for clients that no cut between nodes affects, and returns their namespace. Call it once.
    pub(crate) fn add_clients(&self) -> Result<&str> {
        self.switch.add_client_address(&Self::address(254))?;
        Ok(self.switch.client_namespace())
    }

    /// See [`Switch::split`].
    pub(crate) fn split(&self, far: &[usize], spared: &[usize], delay: Duration) -> Result<WideLink> {
        self.switch.split(far, spared, delay)
    }

    /// Drops packets from one node to another (with `BothWays` also in the opposite direction).
    pub(crate) fn cut(&self, from: usize, to: usize, direction: Direction) -> Result<()> {
        self.drop_packets(from, to)?;
        match direction {
            Direction::OneWay => Ok(()),
            Direction::BothWays => self.drop_packets(to, from),
        }
    }

    /// Drops the packets of one node's connections to a port of another. The other's own connections go on.
    pub(crate) fn cut_connections(&self, client: usize, server: usize, port: u16) -> Result<()> {
        for (from, to, side) in [(server, client, "sport"), (client, server, "dport")] {
            let source = Self::address(from);
            self.drop_input(
                to,
                &format!("ip saddr {source} tcp {side} {port}"),
                &format!("-s {source} -p tcp --{side} {port}"),
            )?;
        }
        Ok(())
    }

    /// Plugs a node's cable in, or pulls it. Clients lose sight of it too.
    pub(crate) fn set_link(&self, number: usize, is_up: bool) -> Result<()> {
        self.switch.set_link(number, is_up)
    }

    /// One node loses sight of all the others.
    pub(crate) fn isolate(&self, number: usize) -> Result<()> {
        (1..=self.switch.members())
            .filter(|other| *other != number)
            .try_for_each(|other| self.cut(number, other, Direction::BothWays))
    }

    /// No connection can be opened between one node and the others. Those that are open go on.
    pub(crate) fn drop_new_connections(&self, number: usize) -> Result<()> {
        for other in (1..=self.switch.members()).filter(|other| *other != number) {
            for (from, to) in [(number, other), (other, number)] {
                let source = Self::address(from);
                self.drop_input(
                    to,
                    &format!("ip saddr {source} tcp flags & (syn | ack) == syn"),
                    &format!("-s {source} -p tcp --syn"),
                )?;
            }
        }
        Ok(())
    }

    /// A firewall drops all that other hosts send to one port of a node. The node's own connections go out.
    pub(crate) fn block_port(&self, number: usize, port: u16) -> Result<()> {
        self.drop_input(
            number,
            &format!("iifname eth0 tcp dport {port}"),
            &format!("-i eth0 -p tcp --dport {port}"),
        )
    }

    /// A firewall drops the connections that another node opens to one port of a node, beyond twelve a minute.
    pub(crate) fn limit_connections(&self, number: usize, port: u16) -> Result<()> {
        for other in (1..=self.switch.members()).filter(|other| *other != number) {
            let source = Self::address(other);
            let limit = "limit rate over 12/minute";
            let nft = format!("ip saddr {source} tcp dport {port} tcp flags & (syn | ack) == syn {limit}");
            let limit = format!("-m hashlimit --hashlimit-above 12/minute --hashlimit-name n{other}");
            self.drop_input(
                number,
                &nft,
                &format!("-s {source} -p tcp --dport {port} --syn {limit}"),
            )?;
        }
        Ok(())
    }

    pub(crate) fn heal(&self) -> Result<()> {
        for number in 1..=self.switch.members() {
            if self.has_nft {
                self.nft(number, "flush chain inet pgha in")?;
            } else {
                self.execute(number, &["iptables", "-F", "INPUT"])?;
            }
        }
        Ok(())
    }

    fn drop_packets(&self, from: usize, to: usize) -> Result<()> {
        let source = Self::address(from);
        self.drop_input(to, &format!("ip saddr {source}"), &format!("-s {source}"))
    }

    /// Drops the packets that match a condition, which is given in the syntax of both programs.
    fn drop_input(&self, number: usize, nft: &str, iptables: &str) -> Result<()> {
        if self.has_nft {
            self.nft(number, &format!("add rule inet pgha in {nft} drop"))
        } else {
            let line = format!("iptables -A INPUT {iptables} -j DROP");
            self.execute(number, &line.split(' ').collect::<Vec<_>>())
        }
    }

    fn nft(&self, number: usize, rule: &str) -> Result<()> {
        self.execute(number, &["nft", rule])
    }

    fn execute(&self, number: usize, words: &[&str]) -> Result<()> {
        run(Command::new("ip")
            .args(["netns", "exec", self.namespace(number)?])
            .args(words))
        .map(drop)
    }
}

/// A file that fills the free space of a file system until it is dropped.
#[derive(Debug)]
pub(crate) struct Ballast {
    path: PathBuf,
}

impl Ballast {
    pub(crate) fn fill(directory: &Path) -> Result<Self> {
        let path = directory.join("ballast");
        let mut file = File::create(&path).with_context(|| format!("creating {}", path.display()))?;
        let ballast = Self { path };
        // Ever smaller pieces, so that not even a single page is left.
        for size in [1 << 20, 8192, 512, 1] {
            let piece = vec![0_u8; size];
            let mut pieces = 0_u64;
            while let Ok(()) = file.write_all(&piece) {
                pieces += 1;
                if pieces > 100_000 {
                    bail!(
                        "{} takes more than 100 GB: that is no small disk",
                        directory.display()
                    );
                }
            }
        }
        Ok(ballast)
    }

    /// All but so much of it.
    pub(crate) fn leave(directory: &Path, megabytes: u64) -> Result<Self> {
        let ballast = Self::fill(directory)?;
        let file = File::options().write(true).open(&ballast.path)?;
        let size = file.metadata()?.len();
        file.set_len(size.saturating_sub(megabytes << 20))?;
        Ok(ballast)
    }
}

impl Drop for Ballast {
    fn drop(&mut self) {
        let _already_gone = fs::remove_file(&self.path);
    }
}

/// A server's own file system that can block writes, like a hung disk. A blocked process cannot even be killed, so a
/// watchdog ends the hang after a while, even if the harness has died.
#[derive(Debug)]
pub(crate) struct Hang {
    mount: PathBuf,
    watchdog: Child,
}

impl Hang {
    const LONGEST_SECONDS: u32 = 60;

    /// The disk hangs until this is dropped.
    pub(crate) fn begin(mount: &Path) -> Result<Self> {
        let watchdog = Command::new("sh")
            .arg("-c")
            .arg("sleep \"$1\"; fsfreeze --unfreeze \"$2\"")
            .args(["sh", &Self::LONGEST_SECONDS.to_string()])
            .arg(mount)
            .stderr(Stdio::null())
            .spawn()?;
        let hang = Self {
            mount: mount.to_owned(),
            watchdog,
        };
        run(Command::new("fsfreeze").arg("--freeze").arg(mount))?;
        Ok(hang)
    }
}

impl Drop for Hang {
    fn drop(&mut self) {
        let _not_frozen = run(Command::new("fsfreeze").arg("--unfreeze").arg(&self.mount));
        crate::harness::process::kill_tree(self.watchdog.id());
        let _ended = self.watchdog.wait();
    }
}

/// Whether files can be mounted here, and made to hang.
pub(crate) fn can_hang() -> bool {
    let works = |program: &str| {
        Command::new(program)
            .arg("--version")
            .output()
            .is_ok_and(|output| output.status.success())
    };
    Path::new("/dev/loop0").exists() && works("fsfreeze") && works("losetup") && Path::new(MKFS).exists()
}

/// Makes a file system in a file and mounts it.
pub(crate) fn mount_file(file: &Path, megabytes: u32, mount: &Path) -> Result<()> {
    File::create(file)?.set_len(u64::from(megabytes) << 20)?;
    run(Command::new(MKFS).arg("-q").arg(file))?;
    run(Command::new("mount").args(["-o", "loop"]).arg(file).arg(mount)).map(drop)
}

const MKFS: &str = "/sbin/mkfs.ext4";

/// The wall clock of servers, which can be set while they run. Sleeps and time-outs keep their length.
#[derive(Debug)]
pub(crate) struct Clock {
    /// The file that `wrong_clock.c` reads. That library is built in the same directory.
    file: PathBuf,
    /// The path of `file` as the servers see it.
    inside: PathBuf,
}

impl Clock {
    /// A clock that is right.
    pub(crate) fn new(install: &Install) -> Result<Self> {
        Self::off_by(install, 0.0)
    }

    pub(crate) fn off_by(install: &Install, seconds: f64) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        // Not with the servers' data, from where nothing may be run.
        let inside = install
            .temp_dir()
            .join(format!("pgha-clock-{}-{number}", std::process::id()));
        let clock = Self {
            file: install.outside(&inside),
            inside,
        };
        let [source, built] = ["c", "so"].map(|kind| clock.file.with_extension(kind));
        fs::write(&source, include_str!("wrong_clock.c"))?;
        run(Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .args([&built, &source]))?;
        fs::write(&clock.file, [0; 40])?;
        for file in [&built, &clock.file] {
            fs::set_permissions(file, fs::Permissions::from_mode(0o755))?;
        }
        clock.set(seconds)?;
        Ok(clock)
    }

    /// The environment of a server that has this clock.
    pub(crate) fn environment(&self) -> Vec<(String, String)> {
        let file = self.inside.display();
        vec![
            ("LD_PRELOAD".to_owned(), format!("{file}.so")),
            ("PG_HA_TEST_CLOCK".to_owned(), file.to_string()),
        ]
    }

    /// Sets it so many seconds ahead, from now on.
    pub(crate) fn set(&self, seconds: f64) -> Result<()> {
        self.put(true, (seconds * 1e9) as i64)
    }

    /// It shows this second of the Unix epoch until it is set again.
    pub(crate) fn stop_at(&self, second: i64) -> Result<()> {
        self.put(false, second * 1_000_000_000)
    }

    fn put(&self, runs: bool, nanoseconds: i64) -> Result<()> {
        let file = File::options().read(true).write(true).open(&self.file)?;
        let mut in_force = [0];
        file.read_exact_at(&mut in_force, 0)?;
        let other = u8::from(in_force == [0]);
        let setting = [i64::from(runs), nanoseconds].map(i64::to_ne_bytes).concat();
        file.write_all_at(&setting, 8 + 16 * u64::from(other))?;
        Ok(file.write_all_at(&[other], 0)?)
    }
}

impl Drop for Clock {
    fn drop(&mut self) {
        for kind in ["", "c", "so"] {
            let _ = fs::remove_file(self.file.with_extension(kind));
        }
    }
}
