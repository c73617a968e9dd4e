//! The options that choose a server and a kind of build.

use std::path::PathBuf;

use clap::Args;

use crate::extension::Profile;
use crate::server::{self, Major, Server};

#[derive(Debug, Default, Clone, Args)]
pub struct BuildArguments {
    #[command(flatten)]
    pub server: ServerArguments,
    /// Build the extension fully optimised
    #[arg(long)]
    pub release: bool,
}

impl BuildArguments {
    pub fn profile(&self) -> Profile {
        if self.release {
            Profile::Release
        } else {
            Profile::Test
        }
    }
}

/// Which PostgreSQL to use.
#[derive(Debug, Default, Clone, Args)]
pub struct ServerArguments {
    /// PostgreSQL major version, 15 to 19 [default: the host's newest]
    #[arg(long, value_name = "N")]
    pub pg: Option<Major>,
    /// The pg_config of an installation in any layout
    #[arg(long, value_name = "PATH", conflicts_with = "pg")]
    pub pg_config: Option<PathBuf>,
}

impl ServerArguments {
    pub fn is_given(&self) -> bool {
        self.pg.is_some() || self.pg_config.is_some()
    }

    /// The server to build for. With `--pg-config` nothing is installed, since `make` and package builds use it.
    pub fn find(&self) -> anyhow::Result<Server> {
        match &self.pg_config {
            Some(pg_config) => server::of_pg_config(pg_config),
            None => self.prepare(),
        }
    }

    /// The server to build for and to run.
    pub fn prepare(&self) -> anyhow::Result<Server> {
        match &self.pg_config {
            Some(pg_config) => server::prepare_given(pg_config),
            None => server::prepare(server::chosen(self.pg)),
        }
    }
}

#[derive(Debug, Args)]
pub struct SystemBuildArguments {
    #[command(flatten)]
    pub server: ServerArguments,
    /// Build fully optimised
    #[arg(long)]
    release: bool,
}

impl SystemBuildArguments {
    pub fn profile(&self) -> Profile {
        if self.release {
            Profile::Release
        } else {
            Profile::Debug
        }
    }
}

#[derive(Debug, Args)]
pub struct InstallArguments {
    #[command(flatten)]
    pub build: SystemBuildArguments,
    /// Install what `cargo xtask build` has built, for example as root
    #[arg(long)]
    pub no_build: bool,
    /// Put this directory in front of every path
    #[arg(long, value_name = "DIR")]
    pub destdir: Option<PathBuf>,
}
