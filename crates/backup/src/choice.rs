//! The choice among a location's repositories. A restore uses one alone, so the others may be gone.

use std::cmp::Reverse;

use pg_ha_backup_policy::config::Repository;
use pg_ha_backup_policy::plan::Target;

use crate::driver;
use crate::error::{Error, Result};
use crate::survey::{self, Contents, Listed};

/// The repositories that can be read, with their contents. Warns of the others, and fails if there is none.
pub(crate) fn readable(location: &Repository) -> Result<Vec<(u32, Contents)>> {
    let repos = driver::repos(location)?;
    let mut found = Vec::new();
    for &repo in &repos {
        match survey::contents(&*driver::open(&location.only(repo))?) {
            Ok(contents) => found.push((repo, contents)),
            Err(error) if repos.len() == 1 => return Err(error),
            Err(error) => eprintln!("warning: could not read repo{repo}: {}", error.message),
        }
    }
    if found.is_empty() {
        let message = format!(
            "could not read any repository of location \"{}\"",
            location.location
        );
        return Err(
            Error::new(message).hint("Check the repositories' settings, and that this host reaches them.")
        );
    }
    Ok(found)
}

/// The repository that suits a restore best. Among equals it is the first, which by convention is the nearest.
fn best<'a>(all: &'a [(u32, Contents)], target: Target, label: Option<&str>) -> Option<&'a (u32, Contents)> {
    let is_start = |listed: &&Listed| {
        listed.is_intact
            && target.follows(&listed.backup)
            && label.is_none_or(|label| label == listed.backup.label)
    };
    all.iter().max_by_key(|(repo, contents)| {
        let start = contents.backups.iter().rfind(is_start);
        let is_whole = start.is_some_and(|start| start.reaches_end != Some(false));
        // Without a target, a shorter archive would be restored without an error.
        let end = contents.newest.as_ref().filter(|_| target == Target::End);
        (
            start.is_some(),
            end,
            is_whole,
            contents.newest.as_ref(),
            Reverse(*repo),
        )
    })
}

/// The repository for a restore.
pub(crate) struct Choice {
    pub(crate) repository: Repository,
    /// The other readable ones.
    pub(crate) others: Vec<u32>,
    /// Why the end of its WAL may not be the group's last commit.
    doubt: Option<String>,
}

impl Choice {
    /// For a restore without a target, which would take an early end of the WAL for the present.
    pub(crate) fn require_newest(&self) -> Result<()> {
        let Some((doubt, repo)) = self.doubt.as_ref().zip(self.repository.repo) else {
            return Ok(());
        };
        Err(Error::new(doubt.as_str()).hint(format!(
            "To restore as far as repo{repo} reaches, pass --repo {repo}, or leave only that one in pgBackRest's configuration."
        )))
    }
}

/// Chooses for a restore to `target`, from the backup with `label` if one is given.
pub(crate) fn choose(location: Repository, target: Target, label: Option<&str>) -> Result<Choice> {
    let repos = driver::repos(&location)?;
    let all = if repos.len() > 1 {
        readable(&location)?
    } else {
        Vec::new()
    };
    let Some((repo, chosen)) = best(&all, target, label) else {
        return Ok(Choice {
            repository: location,
            others: Vec::new(),
            doubt: None,
        });
    };
    eprintln!("using repo{repo}");
    let doubt = repos
        .iter()
        .find_map(|other| match all.iter().find(|(it, _)| it == other) {
            None => Some(format!("repo{other} cannot be read, and may have later commits")),
            Some((_, contents)) => (contents.newest > chosen.newest)
                .then(|| format!("repo{other} has later WAL than repo{repo}, but no suitable backup")),
        });
    let others = all.iter().map(|(other, _)| *other).filter(|other| other != repo);
    Ok(Choice {
        repository: location.only(*repo),
        others: others.collect(),
        doubt,
    })
}
