//! What a call would give up, and its refusal without the caller's consent.

use std::time::Duration;

use pg_ha_failover::request::consent::NewOption;
use pg_ha_model::marker::OS_USER_SETTING;
use pg_ha_model::sql::UNLOGGED_TABLES;
use pgrx::spi::quote_literal;

use crate::group::lost_commits;
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::exchange::Topic;
use crate::pg::error::{Report, SqlResult};
use crate::pg::libpq::InterruptMode;
use crate::pg::{server, spi};
use crate::shmem::mailbox::request::{self, LOCAL_TIMEOUT, Request, unreadable};
use crate::{guc, shmem};

/// How long a member may take to say whether it has lost commits.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Says in a sentence that these options of members would take away a failover that the group has.
pub(crate) fn lost_failover(options: Vec<NewOption>) -> SqlResult<Option<String>> {
    if options.is_empty() || !shmem::is_group_of_several() {
        return Ok(None);
    }
    let answer = request::call_controller(&Request::ExplainOptions(options), LOCAL_TIMEOUT)?;
    serde_json::from_value(answer).map_err(unreadable)
}

/// Refuses such an option.
pub(crate) fn require_failover(name: &str, option: &str, value: String) -> SqlResult<()> {
    let Some(loss) = lost_failover(vec![(name.to_owned(), option.to_owned(), value)])? else {
        return Ok(());
    };
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot change {option} of node \"{name}\" without consent"
    )
    .detail(loss)
    .hint("Add another standby first. To do without a failover, add the argument force => true."))
}

/// Refuses a rejoin, unless it rewinds no member, or that member has found no commit that the primary lacks.
pub(super) fn require_no_discard(node_name: Option<String>) -> SqlResult<()> {
    let answer = request::call_controller(&Request::ExplainRejoin(node_name), LOCAL_TIMEOUT)?;
    let rewound: Option<(String, String)> = serde_json::from_value(answer).map_err(unreadable)?;
    let Some((name, dsn)) = rewound else { return Ok(()) };
    let may_have_commits = if guc::node_name().as_ref() == Some(&name) {
        Ok(lost_commits::may_exist())
    } else {
        Peer::connect_within(&dsn, Purpose::Sql, InterruptMode::Interruptible, TIMEOUT)
            .map_err(Report::from)
            .and_then(|mut peer| Topic::LostCommits.ask(&mut peer, true))
    };
    let detail = match may_have_commits {
        Ok(false) => return Ok(()),
        Ok(true) => {
            "It has commits that the primary lacks, or has not listed them yet. They would be discarded."
        }
        Err(_) => "It does not say whether it has commits that the primary lacks. They would be discarded.",
    };
    Err(
        report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "cannot readmit node \"{name}\" without consent")
            .detail(detail)
            .hint(format!(
                "See ha.lost_commits there, and copy the rows that you need. Then run: SELECT ha.rejoin({}, discard => true)",
                quote_literal(&name)
            )),
    )
}

/// On a primary, names this database's tables that a change of primary empties. The command has named those of all databases.
pub(super) fn warn_of_unlogged_tables() -> SqlResult<()> {
    if !server::in_recovery()
        && shmem::is_group_of_several()
        && server::setting(OS_USER_SETTING).is_none_or(|user| user.is_empty())
        && let Some(loss) = spi::read_one(UNLOGGED_TABLES, &[], |row| row.get::<String>(1))?
    {
        report!(ERRCODE_WARNING, "a change of primary empties unlogged tables")
            .detail(loss)
            .warn();
    }
    Ok(())
}
