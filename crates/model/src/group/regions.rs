//! Regions: which of them vote, which one a switch aims at, and the relay of each.

use super::{Command, Entries, GroupState, Member, MemberId, MemberKind};
use crate::NodeId;

/// The entry that lists the relays' node ids, separated by commas. A region's name could not be part of a key.
pub const RELAYS: &str = "regions.relays";
/// The entry that holds the node id of the member that a switch of regions is to make primary.
pub const SWITCH_TARGET: &str = "regions.target";
/// The entry in which the primary lists the voters that it has applied, after a serial number that makes a late
/// command miss.
const APPLIED_VOTERS: &str = "regions.voters";
/// The member option with the incarnation under which a learner is known to have held the log.
const HELD_LOG: &str = "held_log";

/// Which members vote, confirm commits and are promoted automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum FailoverScope {
    /// All of them.
    #[default]
    Group,
    /// The members in the primary's region.
    Region,
}

impl FailoverScope {
    /// As in SQL.
    pub const fn as_str(self) -> &'static str {
        match self {
            FailoverScope::Group => "group",
            FailoverScope::Region => "region",
        }
    }
}

/// Where the standbys are that commits wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SyncRegion {
    /// Anywhere.
    #[default]
    Any,
    /// Outside the primary's region.
    Other,
}

impl SyncRegion {
    /// As in SQL.
    pub const fn as_str(self) -> &'static str {
        match self {
            SyncRegion::Any => "any",
            SyncRegion::Other => "other",
        }
    }
}

impl GroupState {
    /// The setting `failover_scope`.
    pub fn failover_scope(&self) -> FailoverScope {
        self.settings.failover_scope
    }

    /// The setting `sync_region`.
    pub fn sync_region(&self) -> SyncRegion {
        self.settings.sync_region
    }

    /// Whether a setting about regions is on, or votes have moved and are not all restored.
    pub fn uses_regions(&self) -> bool {
        self.settings.region_setting().is_some() || self.entries.get(APPLIED_VOTERS).is_some()
    }

    /// A member's region, if it has one.
    pub fn region_of(&self, node: NodeId) -> Option<&str> {
        let region = self.members.get(&node)?.region.as_str();
        (!region.is_empty()).then_some(region)
    }

    /// The region of the last confirmed primary, or of the member that was promoted by force since. It does not depend
    /// on `failover_scope`.
    pub fn home_region(&self) -> Option<&str> {
        self.region_of(self.coverage.last()?.primary)
    }

    /// The member that a switch of regions is to make primary.
    pub fn switch_target(&self) -> Option<NodeId> {
        parse_node(self.entries.get(SWITCH_TARGET)?)
    }

    /// The region that a switch aims at.
    pub fn target_region(&self) -> Option<&str> {
        self.region_of(self.switch_target()?)
    }

    /// Whether `failover_scope` is `region`, and this member is outside the home region.
    pub fn is_remote(&self, node: NodeId) -> bool {
        self.failover_scope() == FailoverScope::Region && self.region_of(node) != self.home_region()
    }

    /// Whether a member is to have a vote once it has caught up. If not, it stays a learner. A witness votes with its
    /// region, or always if that region has no data.
    pub fn should_vote(&self, member: &Member) -> bool {
        let is_data_nearby = |other: &Member| other.kind == MemberKind::Data && other.region == member.region;
        let is_well_placed = !self.is_remote(member.id.node)
            || self.target_region() == Some(member.region.as_str())
            || !self.members.values().any(is_data_nearby);
        is_well_placed && !self.is_reporting(member.id.node)
    }

    /// Whether a member may be without a vote for good.
    fn has_lasting_learners(&self) -> bool {
        self.failover_scope() == FailoverScope::Region
            || self.members.keys().any(|node| self.is_reporting(*node))
    }

    /// Whether a vote may be given or taken. Where members can lose their votes, the primary must have applied the last
    /// move. It could otherwise collect leases from a majority that shares no member with the present one.
    pub fn may_move_vote(&self) -> bool {
        match self.applied_voters() {
            Some((_, voters)) => voters == self.voter_list(),
            None => !self.has_lasting_learners(),
        }
    }

    /// The command with which the primary says that it has applied these voters, if that is due. When all members vote
    /// again, the command removes the entry.
    pub fn confirm_voters(&self) -> Option<Command> {
        let applied = self.applied_voters();
        let is_restored = !self.has_lasting_learners() && self.voters().count() == self.members.len();
        let value = match (self.may_move_vote(), applied) {
            (false, _) => {
                let serial = applied.map_or(0, |(serial, _)| serial.wrapping_add(1));
                Some(format!("{serial}:{}", self.voter_list()))
            }
            (true, Some(_)) if is_restored => None,
            (true, _) => return None,
        };
        Some(self.set_entry(APPLIED_VOTERS.to_owned(), value))
    }

    fn applied_voters(&self) -> Option<(u64, &str)> {
        let (serial, voters) = self.entries.get(APPLIED_VOTERS)?.split_once(':')?;
        Some((serial.parse().ok()?, voters))
    }

    fn voter_list(&self) -> String {
        let voters: Vec<String> = self.voters().map(|member| member.id.to_string()).collect();
        voters.join(",")
    }

    /// Whether a learner is known to have held the log under this incarnation. If it loses its state it must be renewed,
    /// not invited again: it may have voted, and the leader relies on the entries that it has acknowledged.
    pub fn has_held_log(&self, id: MemberId) -> bool {
        let noted = self.entries.get(&Entries::member_key(id.node, HELD_LOG));
        noted.and_then(|text| text.parse().ok()) == Some(id.incarnation)
    }

    /// The command that notes that.
    pub fn note_held_log(&self, id: MemberId) -> Command {
        self.set_entry(
            Entries::member_key(id.node, HELD_LOG),
            Some(id.incarnation.to_string()),
        )
    }

    fn set_entry(&self, key: String, value: Option<String>) -> Command {
        let expected = self.entries.get(&key).map(str::to_owned);
        Command::SetEntry { key, expected, value }
    }

    /// The member that the log names as a region's relay.
    pub fn relay_of(&self, region: &str) -> Option<NodeId> {
        self.relays().find(|node| self.region_of(*node) == Some(region))
    }

    /// The command that names a region's relay, or none.
    pub fn set_relay(&self, region: &str, relay: Option<NodeId>) -> Command {
        let is_elsewhere = |node: &NodeId| self.region_of(*node).is_some_and(|other| other != region);
        let relays = self.relays().filter(is_elsewhere).chain(relay);
        let relays: Vec<String> = relays.map(|node| node.to_string()).collect();
        self.set_entry(RELAYS.to_owned(), (!relays.is_empty()).then(|| relays.join(",")))
    }

    fn relays(&self) -> impl Iterator<Item = NodeId> {
        let listed = self.entries.get(RELAYS).unwrap_or_default();
        listed.split(',').filter_map(parse_node)
    }
}

fn parse_node(text: &str) -> Option<NodeId> {
    NodeId::new(text.parse().ok()?).ok()
}
