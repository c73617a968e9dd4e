//! Regions: which of them vote, which one a switch aims at, and the relay of each.

use super::{Command, Entries, GroupState, Member, MemberKind};
use crate::NodeId;

/// The entry that lists the relays' node ids, separated by commas. A region's name could not be part of a key.
pub const RELAYS: &str = "regions.relays";
/// The entry that holds the node id of the member that a switch of regions is to make primary.
pub const SWITCH_TARGET: &str = "regions.target";
/// The entry in which the primary lists the voters that it has applied.
pub const APPLIED_VOTERS: &str = "regions.voters";
/// The member option of a learner that has had a vote under its present incarnation.
pub const DEMOTED: &str = "demoted";

/// Which members vote, confirm commits and are promoted automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum FailoverScope {
    /// All of them.
    #[default]
    Group,
    /// Those of the primary's region.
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

    /// Whether every member must run release 0.5.0 or later: a setting about regions is on, or votes are still being
    /// restored.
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
        !self.is_remote(member.id.node)
            || self.target_region() == Some(member.region.as_str())
            || !self.members.values().any(is_data_nearby)
    }

    /// Whether a learner has had a vote under its present incarnation.
    pub fn was_demoted(&self, node: NodeId) -> bool {
        self.entries.get(&Entries::member_key(node, DEMOTED)).is_some()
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
        Command::SetEntry {
            key: RELAYS.to_owned(),
            expected: self.entries.get(RELAYS).map(str::to_owned),
            value: (!relays.is_empty()).then(|| relays.join(",")),
        }
    }

    fn relays(&self) -> impl Iterator<Item = NodeId> {
        let listed = self.entries.get(RELAYS).unwrap_or_default();
        listed.split(',').filter_map(parse_node)
    }
}

fn parse_node(text: &str) -> Option<NodeId> {
    NodeId::new(text.parse().ok()?).ok()
}
