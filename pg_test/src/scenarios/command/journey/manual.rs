//! The sections of the manual whose blocks a journey runs.

use anyhow::{Result, ensure};

use super::super::guides::INSTALL;
use super::super::page::{Block, Page};

const CONNECT: &str = include_str!("../../../../../docs/connect.md");
const MIGRATION: &str = include_str!("../../../../../docs/guides/migration.md");
const JOIN: &str = include_str!("../../../../../docs/guides/join-and-part.md");
const UPGRADE: &str = include_str!("../../../../../docs/guides/upgrade.md");
const IN_PLACE: &str = include_str!("../../../../../docs/guides/pg-upgrade.md");

/// A page's text, and a heading in it.
#[derive(Clone, Copy)]
pub(super) struct Section(&'static str, &'static str);

pub(super) const INSTALL_PACKAGES: Section = Section(INSTALL, "Install the packages");
pub(super) const CREATE_GROUP: Section = Section(INSTALL, "Create a group");
pub(super) const RUN_ROUTER: Section = Section(CONNECT, "Run the router");
pub(super) const REHEARSE_IMPORT: Section = Section(MIGRATION, "Rehearse");
pub(super) const BEGIN_IMPORT: Section = Section(MIGRATION, "Copy");
pub(super) const ADD_REGION: Section = Section(JOIN, "Add a writable region");
pub(super) const UPGRADE_PACKAGES: Section = Section(UPGRADE, "Install pg_ha");
pub(super) const UPGRADE_ROUTER: Section = Section(UPGRADE, "Routers on other hosts");
pub(super) const PREPARE_IN_PLACE: Section = Section(IN_PLACE, "Prepare");
pub(super) const UPGRADE_PRIMARY: Section = Section(IN_PLACE, "Upgrade the primary");
pub(super) const UPGRADE_OTHERS: Section = Section(IN_PLACE, "Upgrade the other members");
pub(super) const GO_BACK: Section = Section(IN_PLACE, "Go back");
pub(super) const FINISH_IN_PLACE: Section = Section(IN_PLACE, "Finish");

impl Section {
    /// The blocks without their first lines. Each edit replaces a text that must be there. The host app1 has the number 1.
    pub(super) fn blocks(self, edits: &[(&str, &str)]) -> Result<Vec<Block>> {
        let Section(text, heading) = self;
        let mut blocks = Page::parse(&text.replace("# on app1", "# on db1"))?.into_blocks(heading)?;
        for block in &mut blocks {
            block.script = Vec::from_iter(block.script.lines().skip(1)).join("\n");
        }
        for (old, new) in edits {
            let is_there = blocks.iter().any(|block| block.script.contains(old));
            ensure!(is_there, "the section {heading:?} lacks {old:?}");
            for block in &mut blocks {
                block.script = block.script.replace(old, new);
            }
        }
        Ok(blocks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_section_has_steps() {
        for section in [
            INSTALL_PACKAGES,
            CREATE_GROUP,
            RUN_ROUTER,
            REHEARSE_IMPORT,
            BEGIN_IMPORT,
            ADD_REGION,
            UPGRADE_PACKAGES,
            UPGRADE_ROUTER,
            PREPARE_IN_PLACE,
            UPGRADE_PRIMARY,
            UPGRADE_OTHERS,
            GO_BACK,
            FINISH_IN_PLACE,
        ] {
            section.blocks(&[]).unwrap();
        }
    }
}
