//! Failure story: the Ansible role makes no group of fresh hosts, changes something on every run, or makes a second group on
//! a reinstalled host.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;
use testkit::command::{run, trimmed_output};

use super::guides::{SUBNET, holds};
use super::machines::{DATA, Machines};
use super::operator::refused;
use super::package_hosts::{DEBIAN, PackageHosts};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "debian_ansible",
    "the role makes no group of fresh hosts, changes something on every run, or makes a second group on a reinstalled host",
    role,
)
.needs(&[Need::Debian, Need::Packages, Need::Ansible])
.run_by(POSTGRES)
.weight(2)
.full_only()];

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/ansible");
const BACKUPS: &str = "/mnt/backup/shop";
/// Takes the place of ssh. Ansible's last arguments are the host, here named after its first process, and the script.
const SSH: &str = "#!/bin/bash
host=${@: -2:1}
exec nsenter --all --target \"${host#process-}\" env -i -C /root PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8 \
sh -c \"${@: -1}\"
";
const STREAMING: &str = "SELECT count(*) = 3 FROM ha.status WHERE state IN ('running', 'streaming')";

/// The control node's copy of `packaging/ansible`.
struct Control(PathBuf);

impl Control {
    fn new(directory: &Path) -> Result<Control> {
        let copy = directory.join("ansible");
        run(Command::new("cp").arg("-r").arg(SOURCE).arg(&copy))?;
        let material = PathBuf::from(std::env::var_os("PG_HA_DEBIAN").context("no packages")?);
        std::os::unix::fs::symlink(material.join("packages"), copy.join("packages"))?;
        fs::write(copy.join("ssh"), SSH)?;
        fs::set_permissions(copy.join("ssh"), fs::Permissions::from_mode(0o755))?;
        Ok(Control(copy))
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.0).env("HOME", &self.0);
        command.env("LC_ALL", "C.UTF-8");
        command.env("ANSIBLE_SSH_EXECUTABLE", self.0.join("ssh"));
        command.envs([
            ("ANSIBLE_SSH_TRANSFER_METHOD", "piped"),
            ("ANSIBLE_PIPELINING", "true"),
            ("ANSIBLE_GATHERING", "explicit"),
            ("ANSIBLE_REMOTE_USER", "root"),
            ("ANSIBLE_PYTHON_INTERPRETER", "/usr/bin/python3"),
        ]);
        command
    }

    /// Runs the playbook with db4 as the application's host. Returns its output, and how many hosts have changed.
    fn play(&self, hosts: &PackageHosts, options: &[&str]) -> Result<(String, usize)> {
        let mut inventory = "[members]\n".to_owned();
        for number in 1..=4 {
            let init = hosts.host(number)?.init().context("the host is off")?;
            inventory += if number == 4 { "[applications]\n" } else { "" };
            inventory += &format!("db{number} ansible_host=process-{init}\n");
        }
        fs::write(self.0.join("inventory"), inventory)?;
        let mut playbook = self.command("ansible-playbook");
        let output = playbook
            .args(["-i", "inventory", "playbook.yml"])
            .args(options)
            .output()?;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "{said}");
        let changed = said.matches(" changed=").count() - said.matches(" changed=0").count();
        Ok((said, changed))
    }
}

/// Fails unless the application writes through its router, and then finds so many rows.
fn write_row(hosts: &PackageHosts, password: &str, rows: usize) -> Result<()> {
    let psql = format!("PGPASSWORD={password} psql -XqAt -h 127.0.0.1 -p 6432 -U shop shop");
    hosts.until(4, &format!("{psql} -c 'CREATE TABLE IF NOT EXISTS t (id int)'"))?;
    let script = format!("{psql} -c 'INSERT INTO t VALUES (1)' -c 'SELECT count(*) FROM t'");
    let found = hosts.run(4, POSTGRES, &script)?;
    ensure_rows!(found == rows.to_string(), "{found} of {rows} rows");
    Ok(())
}

fn role(stage: &Stage) -> Result<()> {
    let directory = stage.install.base.join("ansible_control");
    let _of_an_earlier_attempt = fs::remove_dir_all(&directory);
    let backups = directory.join("backups");
    fs::create_dir_all(&backups)?;
    let control = Control::new(&directory)?;
    let mut hosts = PackageHosts::boot(stage, DEBIAN, &SUBNET, |host| {
        host.share_writable(&backups, Path::new(BACKUPS));
        Ok(())
    })?;
    hosts.run(1, "root", &format!("chown postgres {BACKUPS}"))?;
    let password = hosts.with_logs(make_and_change(stage, &control, &hosts))?;

    hosts.cut_power(1)?;
    hosts.renew(1)?.share_writable(&backups, Path::new(BACKUPS));
    hosts.power_on(&[1])?;
    let steps = || {
        hosts.offer(1, "packages")?;
        hosts.run(1, "root", "apt install ./*.deb")?;
        let init = format!("pg_ha init -D {DATA} --name n1 --host db1.example.com --dbname shop");
        refused(
            &mut hosts.shell(1, "root", &init)?,
            1,
            "a running group has a member",
        )?;
        control.play(&hosts, &["--limit", "members"])?;
        hosts.until(1, &holds(STREAMING))?;
        write_row(&hosts, &password, 2)?;
        trimmed_output(
            control
                .command("ansible-lint")
                .args(["--offline", "playbook.yml"]),
        )
        .map(drop)
    };
    hosts.with_logs(steps())
}

/// Returns the application's password.
fn make_and_change(stage: &Stage, control: &Control, hosts: &PackageHosts) -> Result<String> {
    let started = Instant::now();
    control.play(hosts, &[])?;
    stage.measured(format!(
        "the first run took {:.0} s",
        started.elapsed().as_secs_f64()
    ));
    hosts.until(2, &holds(STREAMING))?;
    let unit = "systemctl is-active postgresql@15-main; test -f /etc/systemd/system/postgresql@15-main.service.d/50-pg_ha.conf";
    hosts.run_at_once(&[1, 2, 3], &format!("{unit}; test -f {DATA}.unused/PG_VERSION"))?;
    let password = hosts.password("shop").context("no password was generated")?;
    write_row(hosts, &password, 1)?;
    let (said, changed) = control.play(hosts, &[])?;
    ensure!(changed == 0, "the second run has changed something: {said}");

    let file = control.0.join("group.toml");
    fs::write(&file, fs::read_to_string(&file)?.replace("16MB", "24MB"))?;
    let (said, changed) = control.play(hosts, &["--check", "--limit", "db2"])?;
    ensure!(
        changed == 1 && said.contains(r#"\"16MB\" -> \"24MB\""#),
        "check mode: {said}"
    );
    hosts.run(2, POSTGRES, &holds("SELECT current_setting('work_mem') = '16MB'"))?;
    control.play(hosts, &["--limit", "db2"])?;
    hosts.until(3, &holds("SELECT current_setting('work_mem') = '24MB'"))?;
    Ok(password)
}
