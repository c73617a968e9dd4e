//! The dry run of a switchover, or of a promotion without force.

use pg_ha_model::marker;
use pg_ha_model::report::Fault;
use pg_ha_model::sql::UNLOGGED_TABLES;
use serde_json::Value;

use super::{Candidate, Plan, candidates, member};
use crate::cluster::connection::Connection;
use crate::cluster::release;
use crate::cluster::session::Session;
use crate::cluster::sites::{self, GroupView, MemberStatus};
use crate::terminal::error::Result;
use crate::terminal::output::{self, text};

const NO_LOSS: &str = "None.";

/// What the primary knows.
#[derive(Default)]
struct Facts {
    group: GroupView,
    candidates: Vec<Candidate>,
    regions: Vec<Value>,
    /// Each member that lacks copies of logical slots, with their names.
    missing_slots: Vec<(String, String)>,
}

pub(super) fn plan(session: Session, target: Option<&str>) -> Result<Plan> {
    let seen = GroupView::read(&session.connection)?;
    let has_primary = seen.primary().is_some_and(MemberStatus::takes_writes);
    let session = if has_primary {
        session.into_primary()?
    } else {
        session
    };
    let connection = &session.connection;
    let sql = "SELECT node_name, string_agg('\"' || slot_name || '\"', ', ' ORDER BY slot_name) AS slots \
                 FROM ha.status, ha.status_slots \
                WHERE slot_type = 'logical' AND NOT temporary AND wal_status <> 'lost' AND NOT pg_is_in_recovery() \
                  AND node_name <> ALL (copied_to) GROUP BY node_name";
    let missing = connection.query(sql, &[])?;
    let missing = missing
        .iter()
        .map(|row| (row.text("node_name").to_owned(), row.text("slots").to_owned()));
    let facts = Facts {
        group: GroupView::read_with_faults(connection)?,
        candidates: candidates(connection)?,
        regions: sites::regions(connection)?,
        missing_slots: missing.collect(),
    };
    let named = target.map(|name| member(&facts.group, name)).transpose()?;
    let decision = has_primary
        .then(|| decision(connection, target))
        .transpose()?
        .flatten();
    let target = named.or_else(|| facts.group.member(&decision.as_ref()?.0));
    let mut plan = facts.plan(target);
    // The real run asks the same function of the server, and refuses an unfit standby only if that is named.
    if let Some((_, obstacle)) = decision {
        let unfit = named.and_then(|named| unfitness(named, &facts.candidate(named)));
        if obstacle.is_empty() && unfit.is_none() {
            plan.effects
                .extend(plan.obstacles.drain(..).map(|doubt| ("Warning", doubt)));
        } else if plan.obstacles.is_empty() {
            plan.obstacles.push(obstacle);
        }
    }
    if has_primary && !plan.steps.is_empty() {
        plan.effects.extend(open_transactions(connection)?);
        if let Some(unlogged) = unlogged_tables(connection)? {
            plan.effects
                .retain(|effect| *effect != ("Loss", NO_LOSS.to_owned()));
            plan.effects.push(("Unlogged tables", unlogged));
        }
        if let Some(target) = target.or_else(|| facts.best()) {
            plan.effects.extend(differences(connection, &target.name)?);
        }
    }
    Ok(plan)
}

/// Why a standby would be a bad primary.
pub(super) fn unfitness(member: &MemberStatus, candidate: &Candidate) -> Option<String> {
    let name = &member.name;
    if !candidate.lacks.is_empty() {
        return Some(format!(
            "As the primary, \"{name}\" would lack {}.",
            candidate.lacks
        ));
    }
    let is_damaged = member.role == "standby" && member.faults.contains(&Fault::Damaged);
    is_damaged.then(|| format!("\"{name}\" has damaged pages."))
}

/// The settings and access rules in which the doctor finds the target different, and the WAL that it could not archive.
fn differences(primary: &Connection, target: &str) -> Result<Vec<(&'static str, String)>> {
    if !primary.exists(
        "SELECT WHERE has_function_privilege('ha.doctor()', 'EXECUTE')",
        &[],
    )? {
        return Ok(Vec::new());
    }
    let sql = "SELECT check_name, found FROM ha.doctor() \
                WHERE NOT ok AND (check_name = format('member \"%s\": same for clients', $1::text) \
                                  OR check_name = $2 AND strpos(found, format('\"%s\"', $1::text)) > 0)";
    let rows = primary.query(sql, &[&target, &marker::ARCHIVE_TAKEOVER])?;
    let effects = rows.iter().map(|row| {
        let found = row.text("found");
        if row.text("check_name") == marker::ARCHIVE_TAKEOVER {
            ("Archive", format!("It would have a gap, since {found}."))
        } else {
            (
                "Clients",
                format!("On \"{target}\", {found}. See \"pg_ha doctor\"."),
            )
        }
    });
    Ok(effects.collect())
}

impl Facts {
    fn candidate(&self, member: &MemberStatus) -> Candidate {
        let found = self.candidates.iter().find(|row| row.name == member.name);
        found.cloned().unwrap_or_default()
    }

    fn missing_slots(&self, member: &MemberStatus) -> Option<&str> {
        let found = self.missing_slots.iter().find(|(name, _)| *name == member.name);
        found.map(|(_, slots)| slots.as_str())
    }

    /// The standby that the group prefers.
    fn best(&self) -> Option<&MemberStatus> {
        let home = self.group.primary().map(|primary| &primary.region);
        let standbys =
            self.group.members.iter().filter(|member| {
                member.role == "standby" && member.votes && self.candidate(member).priority > 0
            });
        standbys.min_by_key(|member| {
            let candidate = self.candidate(member);
            (
                !member.streams() && !candidate.is_eligible,
                unfitness(member, &candidate).is_some(),
                self.missing_slots(member).is_some(),
                -candidate.priority,
                home != Some(&member.region),
                candidate.bytes_behind,
            )
        })
    }

    fn plan(&self, named: Option<&MemberStatus>) -> Plan {
        let Some(target) = named.or_else(|| self.best()) else {
            return Plan {
                subject: "switchover".to_owned(),
                obstacles: vec!["No standby has a vote and may be promoted.".to_owned()],
                ..Plan::default()
            };
        };
        let name = &target.name;
        let mut plan = Plan {
            subject: format!("switchover to \"{name}\""),
            ..Plan::default()
        };
        match self.group.primary().filter(|primary| primary.takes_writes()) {
            _ if target.role == "primary" => {
                plan.obstacles.push(format!("\"{name}\" is the primary already."))
            }
            _ if !target.has_data() => plan
                .obstacles
                .push(format!("\"{name}\" is a witness, and has no data.")),
            Some(primary) => self.hand_over(primary, target, &mut plan),
            None => self.fail_over(target, &mut plan),
        }
        plan.obstacles.extend(unfitness(target, &self.candidate(target)));
        plan
    }

    fn hand_over(&self, primary: &MemberStatus, target: &MemberStatus, plan: &mut Plan) {
        let (old, name, region) = (&primary.name, &target.name, &target.region);
        let changes_site = self.group.is_remote(region);
        if changes_site {
            let members = sites::names(self.group.in_region(region));
            plan.steps
                .push(format!("Give votes to region \"{region}\": {members}."));
        }
        plan.steps.extend([
            format!("Run a checkpoint on \"{old}\", and wait until \"{name}\" has replayed it."),
            format!("Hold the routers' clients, and stop \"{old}\"."),
            format!("Promote \"{name}\", let the clients go on, and start \"{old}\" as a standby."),
        ]);
        if changes_site {
            plan.steps
                .push(format!("Take the votes from region \"{}\".", primary.region));
        }
        let distance = if *region == primary.region {
            ""
        } else {
            ", plus some round trips between the regions"
        };
        let behind = target.lag_bytes.map_or_else(String::new, |bytes| {
            format!(" \"{name}\" has {} to replay before that.", output::bytes(bytes))
        });
        plan.effects = vec![
            ("Loss", NO_LOSS.to_owned()),
            ("Pause", format!("Usually under a second{distance}.{behind}")),
        ];
        if changes_site && !self.can_fail_over_in(region) {
            let warning = format!(
                "Region \"{region}\" could not fail over by itself afterwards. That needs three voters, two of them with data."
            );
            plan.effects.push(("Warning", warning));
        }

        if let Some(shortfall) = self.candidate(target).effects.after_switchover {
            let text = format!("Afterwards {}.", shortfall.text);
            if shortfall.stops {
                plan.obstacles.push(text);
            } else {
                plan.effects.push(("Warning", text));
            }
        }

        if !target.streams() {
            let why = match target.last_error.as_str() {
                "" => String::new(),
                error => format!(": {error}"),
            };
            plan.obstacles
                .push(format!("The state of \"{name}\" is \"{}\"{why}.", target.state));
        } else if !changes_site && !target.votes {
            plan.obstacles
                .push(format!("\"{name}\" has no vote yet, or is a reporting standby."));
        }
        plan.obstacles.extend(
            self.missing_slots(target)
                .map(|slots| format!("\"{name}\" lacks copies of the logical slots {slots}.")),
        );
        let row = self.regions.iter().find(|row| row["region"] == **region);
        if let Some(row) = row.filter(|row| changes_site && row["ready"] != true) {
            plan.obstacles.push(format!(
                "Region \"{region}\" is not ready: {}.",
                text(&row["reason"])
            ));
        }
    }

    /// Whether a region has the members to replace a primary of its own. A witness in a region without data always votes.
    fn can_fail_over_in(&self, region: &str) -> bool {
        let with_data = |region: &str| {
            self.group
                .in_region(region)
                .filter(|member| member.has_data())
                .count()
        };
        let would_vote = |member: &&MemberStatus| member.region == region || with_data(&member.region) == 0;
        with_data(region) >= 2 && self.group.members.iter().filter(would_vote).count() >= 3
    }

    /// Without a working primary, the request is a failover by the majority.
    fn fail_over(&self, target: &MemberStatus, plan: &mut Plan) {
        let (name, candidate) = (&target.name, self.candidate(target));
        plan.steps = vec![
            "Wait until the former primary can acknowledge no more commits.".to_owned(),
            format!("Let \"{name}\" fetch the WAL that it lacks from the other members, and promote it."),
        ];
        plan.effects = vec![(
            "Loss",
            "None, unless the former primary has committed without waiting for a standby.".to_owned(),
        )];
        if let Some(shortfall) = &candidate.effects.after_failover {
            plan.effects
                .push(("Warning", format!("Afterwards {}.", shortfall.text)));
        }
        if candidate.effects.loses_slots {
            let warning = format!("\"{name}\" would lose logical slots of which it has no complete copy.");
            plan.effects.push(("Warning", warning));
        }
        // A pause and a priority of 0 hold back only the group's own choice.
        let is_only_passed_over = candidate.priority == 0 || candidate.is_paused;
        if !(candidate.is_eligible
            || is_only_passed_over && self.group.has_majority() && target.votes && !target.is_absent())
        {
            plan.obstacles.push(format!(
                "No primary works, and \"{name}\" cannot take over: {}.",
                candidate.reason
            ));
        }
    }
}

fn open_transactions(primary: &Connection) -> Result<Option<(&'static str, String)>> {
    let sql = "SELECT format('%s open for more than a second, the oldest for %s s. The routers'' other clients wait for those behind a router, for up to %s. What is open then fails.', \
                             count(*), round(extract(epoch FROM now() - min(xact_start))), \
                             current_setting('ha.switchover_drain_timeout', true)) \
                 FROM pg_stat_activity WHERE backend_type = 'client backend' AND xact_start < now() - interval '1 s' \
               HAVING count(*) > 0";
    Ok(primary.value(sql, &[])?.map(|text| ("Transactions", text)))
}

/// The unlogged tables with rows, in sentences.
pub(super) fn unlogged_tables(primary: &Connection) -> Result<Option<String>> {
    let mut found = Vec::new();
    let databases = primary.query(
        "SELECT datname FROM pg_database WHERE datallowconn ORDER BY 1",
        &[],
    )?;
    for database in databases.iter() {
        // This role may not be admitted to every one.
        if let Ok(connection) = primary.in_database(database.text("datname")) {
            found.extend(connection.value(UNLOGGED_TABLES, &[])?);
        }
    }
    Ok((!found.is_empty()).then(|| found.join(" ")))
}

/// The server's own decision on a switchover: the successor, or the obstacle. None in the catalog of
/// [`Release::PREVIOUS`](pg_ha_model::Release::PREVIOUS).
fn decision(primary: &Connection, target: Option<&str>) -> Result<Option<(String, String)>> {
    if !release::stored_catalog_has(primary, "explain_switchover")? {
        return Ok(None);
    }
    let rows = primary.query("SELECT * FROM ha.explain_switchover($1)", &[&target])?;
    let mut rows = rows.iter();
    Ok(rows
        .next()
        .map(|row| (row.text("successor").to_owned(), row.text("obstacle").to_owned())))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::report::candidate_in;
    use crate::cluster::sites::SiteMode;
    use crate::cluster::sites::tests::view;

    fn facts(mode: SiteMode, members: &str) -> Facts {
        let group = view(mode, members);
        let candidate = |member: &MemberStatus| Candidate {
            name: member.name.clone(),
            priority: 100,
            ..Candidate::default()
        };
        Facts {
            candidates: group.members.iter().map(candidate).collect(),
            group,
            ..Facts::default()
        }
    }

    #[test]
    fn the_best_standby_streams_votes_and_has_the_slots() {
        let members = "e1:running e2:unreachable e3:streaming e4:streaming w1:streaming";
        let mut facts = facts(SiteMode::HomeVotes, members);
        facts.missing_slots = vec![("e3".to_owned(), "\"s\"".to_owned())];
        let plan = facts.plan(None);
        assert_eq!(
            (plan.subject.as_str(), plan.obstacles.len()),
            ("switchover to \"e4\"", 0)
        );
        for (name, word) in [("e1", "already"), ("e2", "unreachable"), ("e3", "slots \"s\"")] {
            let obstacles = facts.plan(facts.group.member(name)).obstacles;
            assert!(
                obstacles.len() == 1 && obstacles[0].contains(word),
                "{obstacles:?}"
            );
        }
    }

    #[test]
    fn a_remote_target_moves_the_votes_if_its_region_is_ready() {
        let mut facts = facts(SiteMode::HomeVotes, "e1:running w1:streaming w2:unreachable");
        facts.regions = vec![json!({"region": "w", "ready": false, "reason": "too few members"})];
        let plan = facts.plan(facts.group.member("w1"));
        assert_eq!(plan.steps[0], "Give votes to region \"w\": \"w1\", \"w2\".");
        assert_eq!(plan.obstacles, ["Region \"w\" is not ready: too few members."]);
        assert_eq!(facts.plan(None).obstacles.len(), 1);
    }

    #[test]
    fn a_site_that_is_too_small_to_fail_over_gets_a_warning() {
        for (others, witnesses, is_warned) in [
            ("", "", true),
            (" w2:streaming", "", true),
            (" w2:streaming w3:streaming", "", false),
            (" w2:streaming x1:running", "x1", false),
            (" w2:streaming e2:running", "e2", true),
            (" w2:running x1:running", "w2 x1", true),
        ] {
            let mut facts = facts(SiteMode::HomeVotes, &format!("e1:running w1:streaming{others}"));
            for member in &mut facts.group.members {
                if witnesses.contains(member.name.as_str()) {
                    member.role = "witness".to_owned();
                }
            }
            let plan = facts.plan(facts.group.member("w1"));
            let has_warning = plan.effects.iter().any(|(label, _)| *label == "Warning");
            assert_eq!((has_warning, plan.obstacles.len()), (is_warned, 0), "{others}");
        }
    }

    #[test]
    fn a_switchover_that_would_stop_commits_has_an_obstacle() {
        for (effect, obstacles) in [("commits stop", 1), ("commits go on", 0)] {
            let mut facts = facts(SiteMode::None, "e1:running e2:streaming e3:streaming");
            let reason = format!("it could become primary; if it becomes primary, {effect}");
            facts.candidates[1].effects = candidate_in("e2", &reason).effects;
            let plan = facts.plan(facts.group.member("e2"));
            let warnings = plan.effects.iter().filter(|(label, _)| *label == "Warning");
            assert_eq!(
                (plan.obstacles.len(), warnings.count()),
                (obstacles, 1 - obstacles)
            );
        }
    }

    #[test]
    fn without_a_primary_the_target_needs_a_majority() {
        for (members, obstacles) in [
            ("e1:unreachable e2:detached e3:detached", 0),
            ("e1:unreachable e2:isolated e3:unreachable", 1),
        ] {
            let mut facts = facts(SiteMode::None, members);
            facts.candidates[1].is_paused = true;
            assert_eq!(facts.plan(facts.group.member("e2")).obstacles.len(), obstacles);
        }
    }
}
