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

/// The repository for a restore to `target`, from the backup with `label` if one is given; and the other readable ones.
pub(crate) fn choose(
    location: Repository,
    target: Target,
    label: Option<&str>,
) -> Result<(Repository, Vec<u32>)> {
    if driver::repos(&location)?.len() == 1 {
        return Ok((location, Vec::new()));
    }
    let all = readable(&location)?;
    let Some((repo, chosen)) = best(&all, target, label) else {
        return Ok((location, Vec::new()));
    };
    eprintln!("using repo{repo}");
    for (other, _) in all.iter().filter(|(_, contents)| contents.newest > chosen.newest) {
        eprintln!("warning: repo{other} has later WAL than repo{repo}, but no suitable backup");
    }
    let others = all.iter().map(|(other, _)| *other).filter(|other| other != repo);
    Ok((location.only(*repo), others.collect()))
}
