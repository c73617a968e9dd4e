//! The benchmark's private network, in which a member can be cut off from the others and from the client.

use std::fs;
use std::path::Path;

use anyhow::Result;
use testkit::account::ServerUser;
use testkit::cleanup::{self, Resource};
use testkit::network::Switch;

/// Members are numbered from 0.
pub(super) struct Network(Switch);

pub(super) const CLIENT: &str = "10.77.0.100";

impl Network {
    /// `number` distinguishes the networks of one run.
    pub(super) fn create(number: usize, members: usize) -> Result<Self> {
        remove_abandoned();
        let switch = Switch::create(&format!("pgha-bench-{}-{number}", std::process::id()), members)?;
        switch.add_client_address(CLIENT)?;
        Ok(Self(switch))
    }

    pub(super) fn address(member: usize) -> String {
        Switch::address(member + 1)
    }

    pub(super) fn member(&self, member: usize, user: &ServerUser) -> ServerUser {
        self.0
            .namespace(member + 1)
            .map_or_else(|_| user.clone(), |name| user.within(name))
    }

    pub(super) fn client(&self, user: &ServerUser) -> ServerUser {
        user.within(self.0.client_namespace())
    }

    /// Pulls the member's cable, or puts it back.
    pub(super) fn connect(&self, member: usize, on: bool) -> Result<()> {
        self.0.set_link(member + 1, on)
    }
}

/// Removes the networks of runs that were killed.
fn remove_abandoned() {
    for entry in fs::read_dir("/run/netns").into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let owner = name
            .strip_prefix("pgha-bench-")
            .and_then(|rest| rest.split('-').next()?.parse::<u32>().ok());
        if owner.is_some_and(|owner| !Path::new(&format!("/proc/{owner}")).exists()) {
            cleanup::release(&Resource::Namespace(name), false);
        }
    }
}
