//! MediaWiki, which leaves it to unique keys that a user name or a title is given out once.

use anyhow::{Result, bail, ensure};
use serde_json::Value;

use super::{ensure_no_trouble, on_both, strict_site};
use crate::runner::scenario::Stage;
use crate::scenarios::replication::web_applications::PASSWORD;
use crate::scenarios::replication::web_applications::client::field;
use crate::scenarios::replication::web_applications::mediawiki::{User, Wiki};

const NAMES: usize = 10;

/// Its answers to the second request for a name or a title. They depend on how far the first has come.
const TAKEN: [&str; 4] = [
    "userexists",
    "articleexists",
    "editconflict",
    "edit-already-exists",
];

/// Users, pages, and revisions without a page. The installer creates one page.
const COUNTS: &str = "
    SELECT (SELECT count(*) FROM mediawiki.user WHERE user_name LIKE 'Member %'), (SELECT count(*) FROM mediawiki.page),
           (SELECT count(*) FROM mediawiki.revision WHERE rev_page NOT IN (SELECT page_id FROM mediawiki.page))";

pub(super) fn run(stage: &Stage) -> Result<()> {
    let site = strict_site(stage)?;
    let wikis = [Wiki::on(&site, 1)?, Wiki::on(&site, 2)?];
    wikis[0].install(&site.cluster.database)?;
    site.cluster.sync_all()?;
    let servers = [wikis[0].serve()?, wikis[1].serve()?];
    // No rate limit applies to an administrator.
    let admins = [wikis[0].user("first"), wikis[1].user("second")];
    for admin in &admins {
        admin.log_in("Admin")?;
        site.cluster.sync_all()?;
    }
    for number in 0..NAMES {
        let (name, title) = (format!("Member {number}"), format!("Article {number}"));
        let answers = on_both(|group| create_account(&admins[group - 1], &name, group))?;
        let owner = winner(&answers, "/createaccount/status", "PASS")?;
        let answers = on_both(|group| create_page(&admins[group - 1], &title, group))?;
        let author = winner(&answers, "/edit/new", "true")?;
        site.cluster.sync_all()?;
        let stored = format!(
            "SELECT user_real_name, comment_text
               FROM mediawiki.user, mediawiki.recentchanges JOIN mediawiki.comment ON comment_id = rc_comment_id
              WHERE user_name = '{name}' AND rc_new = 1 AND rc_namespace = 0 AND rc_title = 'Article_{number}'"
        );
        // MediaWiki lists a change after it has responded.
        site.cluster
            .on_all(|node| node.eventually(&stored, &format!("group {owner} | group {author}")))?;
    }
    on_both(|group| wikis[group - 1].settle())?;
    for server in servers {
        server.stop()?;
    }
    wikis[0].ensure_no_error()?;
    ensure_no_trouble(&site)?;
    site.cluster
        .expect_all(COUNTS, &format!("{NAMES} | {} | 0", NAMES + 1))
}

fn create_account(admin: &User, name: &str, group: usize) -> Result<Value> {
    let fields = [
        ("username", name),
        ("realname", &format!("group {group}")),
        ("password", PASSWORD),
        ("retype", PASSWORD),
        ("createreturnurl", "http://127.0.0.1/"),
        ("createtoken", &admin.token("createaccount")?),
    ];
    admin.attempt("createaccount", &fields)
}

fn create_page(admin: &User, title: &str, group: usize) -> Result<Value> {
    let text = format!("group {group}");
    let fields = [
        ("title", title),
        ("text", &text),
        ("summary", &text),
        ("createonly", "1"),
        ("token", &admin.token("csrf")?),
    ];
    admin.attempt("edit", &fields)
}

/// The one group whose answer has `success` at `pointer`. The other must have found the name taken.
fn winner(answers: &[Value; 2], pointer: &str, success: &str) -> Result<usize> {
    let succeeded = answers
        .each_ref()
        .map(|answer| field(answer, pointer).is_ok_and(|found| found == success));
    let (group, refusal) = match succeeded {
        [true, false] => (1, &answers[1]),
        [false, true] => (2, &answers[0]),
        _ => bail!("two requests for one name got {} and {}", answers[0], answers[1]),
    };
    // MediaWiki checks "createonly" without a lock. A request that has passed it edits a page that appears meanwhile.
    if let Ok(page) = field(refusal, "/edit/pageid") {
        ensure!(
            page == field(&answers[group - 1], "/edit/pageid")?,
            "the second request got {refusal}"
        );
        return Ok(group);
    }
    let code = field(refusal, "/createaccount/messagecode").or_else(|_| field(refusal, "/error/code"))?;
    ensure!(TAKEN.contains(&code.as_str()), "the second request got {refusal}");
    Ok(group)
}
