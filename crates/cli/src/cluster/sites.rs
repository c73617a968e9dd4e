//! The sites of a group: its settings about regions, and its members as one of them sees them.

use pg_ha_model::report::Fault;
use serde_json::Value;

use super::connection::Connection;
use super::report;
use crate::terminal::error::Result;
use crate::terminal::output::text;

/// Whether the row `s` of `ha.status` is that of a member which gets no vote, however long it streams.
pub(crate) const IS_REMOTE: &str = "(EXISTS (SELECT FROM ha.status p WHERE p.group_name = s.group_name \
                                                AND p.role = 'primary' AND p.region <> s.region) \
                                     AND EXISTS (SELECT FROM ha.config WHERE (option, value) = ('failover_scope', 'region')))";

/// The group setting that makes sites of the regions. The two exclude each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum SiteMode {
    #[default]
    None,
    /// `failover_scope = 'region'`
    HomeVotes,
    /// `sync_region = 'other'`
    RemoteSync,
}

impl SiteMode {
    pub(crate) fn read(connection: &Connection) -> Result<SiteMode> {
        let sql = "SELECT option FROM ha.config \
                    WHERE (option, value) IN (('failover_scope', 'region'), ('sync_region', 'other'))";
        Ok(match connection.value(sql, &[])?.as_deref() {
            None => SiteMode::None,
            Some("failover_scope") => SiteMode::HomeVotes,
            Some(_) => SiteMode::RemoteSync,
        })
    }

    /// Like [`SiteMode::read`], for a server that may have no group yet.
    pub(crate) fn of(connection: &Connection) -> SiteMode {
        SiteMode::read(connection).unwrap_or_default()
    }

    /// The setting's name and value.
    pub(crate) fn setting(self) -> Option<(&'static str, &'static str)> {
        match self {
            SiteMode::None => None,
            SiteMode::HomeVotes => Some(("failover_scope", "region")),
            SiteMode::RemoteSync => Some(("sync_region", "other")),
        }
    }
}

/// A row of `ha.status` in the connected group.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemberStatus {
    pub(crate) name: String,
    /// Empty if it has none.
    pub(crate) region: String,
    pub(crate) role: String,
    pub(crate) state: String,
    /// True also where the release is too old to tell.
    pub(crate) votes: bool,
    /// A forced promotion has left it in an earlier generation.
    pub(crate) is_left_behind: bool,
    pub(crate) upstream: String,
    pub(crate) lag_bytes: Option<i64>,
    pub(crate) last_error: String,
    /// Empty unless the group was read with [`GroupView::read_with_faults`].
    pub(crate) faults: Vec<Fault>,
}

impl MemberStatus {
    fn parse(row: &Value) -> MemberStatus {
        // A member that merely has no stream is "detached" too, but has been heard in this generation.
        let is_left_behind = row["state"] == "detached" && row["last_seen"].is_null();
        MemberStatus {
            name: text(&row["node_name"]),
            region: text(&row["region"]),
            role: text(&row["role"]),
            state: text(&row["state"]),
            votes: row["votes"] != false && !is_left_behind,
            is_left_behind,
            upstream: text(&row["upstream"]),
            lag_bytes: row["lag_bytes"].as_i64(),
            last_error: text(&row["last_error"]),
            faults: Vec::new(),
        }
    }

    pub(crate) fn is_absent(&self) -> bool {
        self.is_left_behind || ["unreachable", "unknown"].contains(&self.state.as_str())
    }

    /// Whether it stays in an earlier generation until a user has decided on its lost commits.
    pub(crate) fn awaits_rejoin(&self) -> bool {
        self.is_left_behind && self.faults.contains(&Fault::AwaitsRejoin)
    }

    pub(crate) fn has_data(&self) -> bool {
        self.role != "witness"
    }

    pub(crate) fn streams(&self) -> bool {
        self.state == "streaming"
    }

    pub(crate) fn takes_writes(&self) -> bool {
        self.role == "primary" && self.state == "running"
    }
}

/// The connected group, as the connected member sees it.
#[derive(Debug, Clone, Default)]
pub(crate) struct GroupView {
    pub(crate) mode: SiteMode,
    /// In the order of their names.
    pub(crate) members: Vec<MemberStatus>,
}

impl GroupView {
    pub(crate) fn read(connection: &Connection) -> Result<GroupView> {
        let sql = "SELECT to_jsonb(s) AS row \
                     FROM ha.status s WHERE group_name = (SELECT group_name FROM ha.status WHERE is_local) \
                    ORDER BY node_name";
        let rows = connection.objects(sql, &[])?;
        Ok(GroupView {
            mode: SiteMode::of(connection),
            members: rows.iter().map(|row| MemberStatus::parse(&row["row"])).collect(),
        })
    }

    /// The same with the members' faults, for which it asks the controller.
    pub(crate) fn read_with_faults(connection: &Connection) -> Result<GroupView> {
        let mut group = GroupView::read(connection)?;
        let report = report::read(connection)?;
        for member in &mut group.members {
            member.faults = match &report {
                Some(report) => report
                    .member(&member.name)
                    .map(|it| it.faults.clone())
                    .unwrap_or_default(),
                None => report::faults_in(&member.last_error),
            };
        }
        Ok(group)
    }

    pub(crate) fn member(&self, name: &str) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.name == name)
    }

    /// The last known primary, whatever its state.
    pub(crate) fn primary(&self) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.role == "primary")
    }

    /// Whether most voters answer.
    pub(crate) fn has_majority(&self) -> bool {
        let voters = || self.members.iter().filter(|member| member.votes);
        2 * voters().filter(|member| !member.is_absent()).count() > voters().count()
    }

    pub(crate) fn in_region(&self, region: &str) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(move |member| member.region == region)
    }

    /// Whether only the primary's region votes, and this is another one with data.
    pub(crate) fn is_remote(&self, region: &str) -> bool {
        self.mode == SiteMode::HomeVotes
            && self.primary().is_some_and(|primary| primary.region != region)
            && self.in_region(region).any(MemberStatus::has_data)
    }

    /// The member from which a newcomer to a remote region can copy without crossing the link.
    pub(crate) fn relay_of(&self, region: &str) -> Option<&MemberStatus> {
        let primary = self.primary().filter(|_| self.is_remote(region))?;
        let streaming = self.in_region(region).filter(|member| member.streams());
        streaming.min_by_key(|member| (member.upstream != primary.name, member.lag_bytes))
    }
}

/// The rows of `ha.status_regions`, with `time_behind` in seconds. None if an outdated catalog lacks the view.
pub(crate) fn regions(connection: &Connection) -> Result<Vec<Value>> {
    if !super::release::stored_catalog_has(connection, "status_regions")? {
        return Ok(Vec::new());
    }
    let sql = "SELECT to_jsonb(r) || jsonb_build_object('time_behind', extract(epoch FROM time_behind)) AS row \
                 FROM ha.status_regions r ORDER BY region";
    let rows = connection.objects(sql, &[])?.into_iter();
    Ok(rows.map(|mut row| row["row"].take()).collect())
}

/// The members' names in quotes, separated by commas.
pub(crate) fn names<'a>(members: impl IntoIterator<Item = &'a MemberStatus>) -> String {
    let quoted = members.into_iter().map(|member| format!("\"{}\"", member.name));
    quoted.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Each member is `name:state`. The name's first letter is its region, and the first member is the primary.
    pub(crate) fn view(mode: SiteMode, members: &str) -> GroupView {
        let home = &members[..1];
        let member = |(index, text): (usize, &str)| {
            let (name, state) = text.split_once(':').unwrap();
            MemberStatus {
                name: name.to_owned(),
                region: name[..1].to_owned(),
                role: if index == 0 { "primary" } else { "standby" }.to_owned(),
                state: state.to_owned(),
                votes: mode != SiteMode::HomeVotes || name.starts_with(home),
                lag_bytes: Some(0),
                ..MemberStatus::default()
            }
        };
        GroupView {
            mode,
            members: members.split(' ').enumerate().map(member).collect(),
        }
    }

    #[test]
    fn a_detached_member_is_left_behind_until_it_is_heard() {
        let is_left_behind = |last_seen: Option<&str>| {
            let row = serde_json::json!({"state": "detached", "epoch": 2, "last_seen": last_seen});
            MemberStatus::parse(&row).is_left_behind
        };
        assert!(is_left_behind(None) && !is_left_behind(Some("2027-01-01T12:00:00+00:00")));
    }

    #[test]
    fn only_a_remote_region_has_a_relay_to_copy_from() {
        let members = "e1:running e2:streaming w1:delayed w2:streaming w3:streaming x1:unreachable";
        let mut group = view(SiteMode::HomeVotes, members);
        group.members[4].upstream = "e1".to_owned();
        let relay = |group: &GroupView, region| group.relay_of(region).map(|member| member.name.clone());
        assert_eq!(relay(&group, "w").as_deref(), Some("w3"));
        assert_eq!(
            ["e", "x", "y"].map(|region| relay(&group, region)),
            [None, None, None]
        );
        assert_eq!(relay(&view(SiteMode::None, members), "w"), None);
    }
}
