//! Redmine, which guards edits with `lock_version` and its tree of projects with `FOR UPDATE`.

use anyhow::{Result, bail};
use serde_json::json;

use super::{ensure_no_trouble, on_both, strict_site};
use crate::runner::scenario::Stage;
use crate::scenarios::replication::web_applications::client::Client;
use crate::scenarios::replication::web_applications::redmine::{self, create};
use crate::scenarios::replication::web_applications::{PASSWORD, Site};

const EDITS: usize = 15;
const PROJECTS_PER_GROUP: usize = 10;

/// Redmine's answers to an edit of the current version, and of an older one.
const STORED: u16 = 204;
const STALE: u16 = 422;

/// The projects, whether their bounds are the numbers from 1 on, and the projects whose bounds are reversed or whose
/// parent is not the nearest one around them.
const TREE: &str = "
    SELECT count(*),
           ARRAY(SELECT unnest(ARRAY[lft, rgt]) FROM projects ORDER BY 1) = ARRAY(SELECT generate_series(1, 2 * count(*)::int) FROM projects),
           count(*) FILTER (WHERE lft >= rgt OR parent_id IS DISTINCT FROM
               (SELECT id FROM projects around WHERE around.lft < p.lft AND around.rgt > p.rgt ORDER BY lft DESC LIMIT 1))
      FROM projects p";

pub(super) fn run(stage: &Stage) -> Result<()> {
    let site = strict_site(stage)?;
    let root = redmine::install(&site)?;
    site.cluster.sync_all()?;
    let servers = on_both(|group| redmine::serve(&root, &format!("n{group}")))?;
    let client = |group: usize| {
        Client::new(
            servers[group - 1].1,
            &site.directory.join(format!("cookies{group}")),
        )
    };
    redmine::enable_api(&client(2))?;
    site.cluster.sync_all()?;
    let apis = [1, 2].map(|group| client(group).with_password("admin", PASSWORD));
    let shop = json!({ "name": "Shop", "identifier": "shop" });
    let shop = create(&apis[0], "/projects.json", "project", shop)?;
    edit_one_issue(&site, &apis)?;
    create_projects(&site, &apis, shop)?;
    for (server, _) in servers {
        server.stop()?;
    }
    ensure_no_trouble(&site)
}

/// Two users read the same version, and each appends a word to the description.
fn edit_one_issue(site: &Site, apis: &[Client; 2]) -> Result<()> {
    let mut description = "Words:".to_owned();
    let issue = json!({ "project_id": "shop", "subject": "Contested", "description": description });
    let path = format!(
        "/issues/{}.json",
        create(&apis[0], "/issues.json", "issue", issue)?
    );
    site.cluster.sync_all()?;
    for edit in 0..EDITS {
        // The API accepts the version, but does not show it.
        let version = site.cluster.node(1)?.number("SELECT lock_version FROM issues")?;
        let texts = [1, 2].map(|group| format!("{description} {edit}/{group}"));
        let statuses = on_both(|group| {
            let change = json!({ "issue": { "description": texts[group - 1], "lock_version": version } });
            apis[group - 1].status_of_json("PUT", &path, &change)
        })?;
        description = match (statuses, texts) {
            ([STORED, STALE], [text, _]) | ([STALE, STORED], [_, text]) => text,
            _ => bail!("two edits of version {version} got {statuses:?}"),
        };
        site.cluster.sync_all()?;
        site.cluster.expect_all(
            "SELECT description, (SELECT count(*) FROM journals) FROM issues",
            &format!("{description} | {}", edit + 1),
        )?;
    }
    Ok(())
}

/// Each new project shifts the bounds of others. They are in turn a root, a child of `shop` and a child of that child.
fn create_projects(site: &Site, apis: &[Client; 2], shop: u64) -> Result<()> {
    on_both(|group| {
        let mut previous = shop;
        for number in 0..PROJECTS_PER_GROUP {
            let name = format!("project-{number}-{group}");
            let parent = [None, Some(shop), Some(previous)][number % 3];
            let project = json!({ "name": name, "identifier": name, "parent_id": parent });
            previous = create(&apis[group - 1], "/projects.json", "project", project)?;
        }
        Ok(())
    })?;
    site.cluster.sync_all()?;
    site.cluster
        .expect_all(TREE, &format!("{} | t | 0", 1 + 2 * PROJECTS_PER_GROUP))
}
