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

use super::guides::holds;
use super::machines::{DATA, Machines};
use super::operator::refused;
use super::package_hosts::{DEBIAN, PackageHosts};
use super::service::group::Group;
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
/// db4 is the application's host.
const ADDRESSES: [&str; 5] = ["10.1.0.11", "10.1.0.12", "10.1.0.13", "10.1.0.14", "10.1.0.15"];
const THREE: &[usize] = &[1, 2, 3];
const FOUR: &[usize] = &[1, 2, 3, 5];
const RULE: &str = "
[[access]]
type = 'hostssl'
database = 'shop'
role = 'report'
address = '192.0.2.0/24'
method = 'scram-sha-256'
";

fn await_members(hosts: &PackageHosts, members: &[usize]) -> Result<()> {
    let count = members.len();
    let sql = format!("SELECT count(*) = {count} FROM ha.status WHERE state IN ('running', 'streaming')");
    await_on_all(hosts, members, &sql)
}

fn await_on_all(hosts: &PackageHosts, members: &[usize], sql: &str) -> Result<()> {
    members
        .iter()
        .try_for_each(|number| hosts.until(*number, &holds(sql)))
}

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

    fn edit(&self, change: impl Fn(String) -> String) -> Result<()> {
        let file = self.0.join("group.toml");
        Ok(fs::write(&file, change(fs::read_to_string(&file)?))?)
    }

    /// Runs the playbook. Returns its output, and how many hosts have changed.
    fn play(&self, hosts: &PackageHosts, members: &[usize], options: &[&str]) -> Result<(String, usize)> {
        let mut inventory = String::new();
        for (group, numbers) in [("members", members), ("applications", &[4])] {
            inventory += &format!("[{group}]\n");
            for number in numbers {
                let init = hosts.host(*number)?.init().context("the host is off")?;
                inventory += &format!("db{number} ansible_host=process-{init}\n");
            }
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

fn role(stage: &Stage) -> Result<()> {
    let directory = stage.install.base.join("ansible_control");
    let _of_an_earlier_attempt = fs::remove_dir_all(&directory);
    let backups = directory.join("backups");
    fs::create_dir_all(&backups)?;
    let control = Control::new(&directory)?;
    let mut hosts = PackageHosts::boot(stage, DEBIAN, &ADDRESSES, |host| {
        host.share_writable(&backups, Path::new(BACKUPS));
        Ok(())
    })?;
    hosts.run(1, "root", &format!("chown postgres {BACKUPS}"))?;
    let client = hosts.with_logs(make_and_change(stage, &control, &hosts))?;

    hosts.run(2, POSTGRES, "pg_ha switchover n2")?;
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
        Group::of(stage, &hosts, client).under_load("a reinstalled host", &[1], || {
            control.play(&hosts, FOUR, &[])?;
            await_members(&hosts, FOUR)
        })?;
        let mut lint = control.command("ansible-lint");
        trimmed_output(lint.args(["--offline", "playbook.yml"])).map(drop)
    };
    hosts.with_logs(steps())
}

/// Returns the line that makes a script the application.
fn make_and_change(stage: &Stage, control: &Control, hosts: &PackageHosts) -> Result<String> {
    // What autovacuum does within the first minute.
    hosts.run(1, POSTGRES, "vacuumdb --all --analyze-only")?;
    let started = Instant::now();
    control.play(hosts, THREE, &[])?;
    stage.measured(format!(
        "the first run took {:.0} s, with the packages",
        started.elapsed().as_secs_f64()
    ));
    let group = Group::with_application(stage, hosts)?;
    let unit = "systemctl is-active postgresql@15-main; test -f /etc/systemd/system/postgresql@15-main.service.d/50-pg_ha.conf";
    hosts.run_at_once(THREE, &format!("{unit}; test -f {DATA}.unused/PG_VERSION"))?;
    let (said, changed) = control.play(hosts, THREE, &[])?;
    ensure!(changed == 0, "the second run has changed something: {said}");

    control.edit(|text| text.replace("\"16MB\"", "\"24MB\"\nmax_connections = 120") + RULE)?;
    let (said, changed) = control.play(hosts, THREE, &["--check", "--limit", "db2"])?;
    ensure!(
        changed == 1 && said.contains(r#"\"16MB\" -> \"24MB\""#),
        "check mode: {said}"
    );
    hosts.run(2, POSTGRES, &holds("SELECT current_setting('work_mem') = '16MB'"))?;
    group.under_load("new parameters and a rule", THREE, || {
        control.play(hosts, THREE, &[])?;
        let sql = "SELECT current_setting('work_mem') = '24MB' AND current_setting('max_connections') = '120' \
                     FROM pg_hba_file_rules WHERE 'report' = ANY (user_name)";
        await_on_all(hosts, THREE, sql)
    })?;

    control.edit(|text| text + "\n[members.n4]\nhost = 'db5.example.com'\n")?;
    group.under_load("a fourth member", &[], || {
        control.play(hosts, FOUR, &[])?;
        await_members(hosts, FOUR)
    })?;
    Ok(group.client)
}
