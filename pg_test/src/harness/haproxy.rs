//! HAProxy, which runs until its value is dropped.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::Result;

use crate::faults::in_namespace;
use crate::harness::cleanup::{self, Registration, Resource};
use crate::runner::scenario::{HAPROXY, Stage};

const DEFAULTS: &str = "defaults\n mode tcp\n timeout client 1m\n timeout connect 4s\n timeout server 1m\n";

pub(crate) struct Haproxy {
    child: Child,
    _registration: Registration,
}

impl Haproxy {
    /// Its configuration file, with these sections, goes into `directory`.
    pub(crate) fn start(
        stage: &Stage,
        directory: &Path,
        namespace: Option<&str>,
        sections: &str,
    ) -> Result<Self> {
        let file = directory.join("haproxy.cfg");
        fs::write(&file, format!("{DEFAULTS}{sections}"))?;
        let spawn = || {
            Ok(Command::new(HAPROXY)
                .args(["-db", "-f"])
                .arg(&file)
                .stderr(Stdio::null())
                .spawn()?)
        };
        let child = namespace.map_or_else(spawn, |name| in_namespace(name, spawn))?;
        let _registration = cleanup::register(stage.name, Resource::Process(child.id()));
        Ok(Self { child, _registration })
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}
