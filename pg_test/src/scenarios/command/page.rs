//! The steps of a guide: its `sh` blocks that begin with a line such as `# on db2 and db3, as root`.

use std::collections::VecDeque;

use anyhow::{Context, Result, ensure};
use testkit::command::run;

use super::machines::Machines;

pub(super) struct Block {
    heading: String,
    pub(super) hosts: Vec<usize>,
    pub(super) user: String,
    pub(super) script: String,
}

pub(super) struct Page(VecDeque<Block>);

impl Page {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let (mut blocks, mut heading) = (VecDeque::new(), "");
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            if line.starts_with("##") {
                heading = line.trim_start_matches('#').trim();
            }
            if line != "```sh" {
                continue;
            }
            let body: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
            let Some(place) = body.first().and_then(|line| line.strip_prefix("# on ")) else {
                continue;
            };
            let (hosts, user) = place.split_once(", as ").context("a block names no user")?;
            let numbers = hosts
                .split([' ', ','])
                .filter_map(|word| word.strip_prefix("db")?.parse().ok());
            blocks.push_back(Block {
                heading: heading.to_owned(),
                hosts: numbers.collect(),
                user: user.to_owned(),
                script: body.join("\n"),
            });
        }
        Ok(Self(blocks))
    }

    /// Runs the next section, which must have this heading, on those of its hosts that exist.
    pub(super) fn section(&mut self, hosts: &impl Machines, heading: &str) -> Result<()> {
        ensure!(
            self.0.front().is_some_and(|block| block.heading == heading),
            "{heading:?} is not the next section"
        );
        while let Some(block) = self.0.pop_front_if(|block| block.heading == heading) {
            for &number in block.hosts.iter().filter(|number| **number <= hosts.count()) {
                let mut shell = hosts.shell(number, &block.user, &block.script)?;
                // This stands in for typing the password when the command asks for it.
                if block.script.contains("--from") {
                    shell.envs(
                        hosts
                            .password("postgres")
                            .map(|password| ("PGPASSWORD", password)),
                    );
                }
                run(&mut shell).with_context(|| format!("section {heading:?}, on db{number}"))?;
            }
        }
        Ok(())
    }

    /// The blocks of one section, for a caller that chooses their hosts.
    pub(super) fn into_blocks(self, heading: &str) -> Result<Vec<Block>> {
        let blocks = Vec::from_iter(self.0.into_iter().filter(|block| block.heading == heading));
        ensure!(!blocks.is_empty(), "the page has no steps under {heading:?}");
        Ok(blocks)
    }

    /// Leaves out a section that does not apply.
    pub(super) fn skip(&mut self, heading: &str) {
        self.0.retain(|block| block.heading != heading);
    }

    /// Fails if the page has a step that was not run.
    pub(super) fn finish(self) -> Result<()> {
        let left: Vec<&str> = self.0.iter().map(|block| block.heading.as_str()).collect();
        ensure!(left.is_empty(), "these sections were not run: {left:?}");
        Ok(())
    }
}
