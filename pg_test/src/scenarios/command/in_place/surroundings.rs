//! What surrounds the data of an upgrade in place: volumes, the other members, attached settings and the backups.

use anyhow::{Result, ensure};
use testkit::account::POSTGRES;

use super::super::machines::{DATA, Machines};
use super::super::operator::refused;
use super::{NEW_DATA, start_hosts, upgrade};
use crate::runner::scenario::Stage;

pub(super) fn volume(stage: &Stage) -> Result<()> {
    let hosts = start_hosts(stage, 1)?;
    let steps = || {
        let mount = "mkdir /var/lib/postgresql/15; mount -t tmpfs none /var/lib/postgresql/15; chown postgres /var/lib/postgresql/15";
        hosts.run(1, "root", mount)?;
        hosts.run(
            1,
            POSTGRES,
            &format!("pg_ha init -D {DATA} --name n1 --host db1.example.com"),
        )?;
        refused(
            &mut hosts.shell(1, POSTGRES, &upgrade(DATA, ""))?,
            1,
            "is on a volume of its own",
        )?;
        hosts.run(1, POSTGRES, "mkdir 15/next; ln -s 15/next 17")?;
        hosts.run(1, POSTGRES, &upgrade(DATA, "--link"))?;
        let mount_point = hosts.run(1, POSTGRES, &format!("stat -c %m {NEW_DATA}/base"))?;
        ensure!(
            mount_point == "/var/lib/postgresql/15",
            "the new data are on {mount_point}"
        );
        Ok(())
    };
    hosts.with_logs(steps())
}
