//! `pg_ha_backup`, which does a restore's work on the repository and on the copy.

use pg_ha_backup_policy::config::Repository;
use pg_ha_backup_policy::group_restore::{Standing, Task, Work};
use serde::de::DeserializeOwned;

use crate::host::backup_program;
use crate::host::programs::{self, Programs};
use crate::host::server::Server;
use crate::terminal::error::{Context, Result};
use crate::terminal::output;

pub(super) struct Program {
    /// The group's.
    pub(super) repository: Option<Repository>,
    programs: Programs,
    data_directory: String,
}

impl Program {
    pub(super) fn of(server: &Server, standing: &Standing) -> Program {
        Program {
            repository: standing.repository.clone(),
            programs: server.programs.clone(),
            data_directory: server.data_directory.to_string_lossy().into_owned(),
        }
    }

    pub(super) fn run<T: DeserializeOwned>(&self, work: Work) -> Result<T> {
        let task = Task {
            data_directory: self.data_directory.clone(),
            repository: self.repository.clone(),
            work,
        };
        let json = serde_json::to_vec(&task).context(|| "could not write the task".to_owned())?;
        let mut command = backup_program::of(&self.programs);
        // A task may have secrets, and so is no argument. Nor is it a file, since a full disk needs the copy removed.
        command.args(["group-restore", "/proc/self/fd/0"]);
        let answer = programs::run_with_input(&mut command, json, |line| {
            output::step(line);
            true
        });
        serde_json::from_str::<Result<T>>(&answer?)
            .context(|| "could not read the answer of pg_ha_backup".to_owned())?
    }
}
