//! The plan: the changes that make a group equal to a file, in their order, and what they give up.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::group::GroupSettings;
use pg_ha_model::parameter::masked_by_words;
use serde::{Deserialize, Serialize};

use crate::access::{Rule, rules};
use crate::document::{BACKUP_OPTIONS, Document, Key, MEMBER_OPTIONS, REGION};
use crate::layout::{Layout, Place};
use crate::{scope, settings, value};

/// A value that a file has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    pub key: Key,
    /// None stands for the default.
    pub value: Option<String>,
    pub line: Option<usize>,
}

/// What a file asks for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    pub items: Vec<Item>,
    /// Each with its line. None: they stay.
    pub rules: Option<Vec<(Option<usize>, Rule)>>,
    /// What it omits returns to its default.
    pub prunes: bool,
    #[serde(default)]
    pub layout: Layout,
    /// It is an owner's file, which is compared with what is in effect on the members. Else each value is stored.
    #[serde(default)]
    pub is_file: bool,
}

impl Wanted {
    pub fn is_empty(&self) -> bool {
        self.items.is_empty() && self.rules.is_none() && self.layout.is_empty()
    }

    /// Whether it has a key that `Release::PREVIOUS` does not know.
    pub fn has_new_keys(&self) -> bool {
        let is_members = |item: &Item| matches!(item.key, Key::MemberParameter { .. });
        !self.layout.is_empty() || self.items.iter().any(is_members)
    }

    pub fn value_of(&self, key: &Key) -> Option<&str> {
        self.items.iter().find(|item| item.key == *key)?.value.as_deref()
    }

    pub fn line_of(&self, key: &Key) -> Option<usize> {
        self.items.iter().find(|item| item.key == *key)?.line
    }
}

/// Why a file cannot be applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub line: Option<usize>,
    pub message: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub key: Key,
    /// As it is shown.
    pub from: Option<String>,
    pub to: Option<String>,
    pub needs_restart: bool,
}

/// A new list of access rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleChange {
    /// Without their secrets. None if the group has no rules yet.
    pub from: Option<Vec<Rule>>,
    /// With the secrets that the file has.
    pub to: Vec<Rule>,
}

/// What a member has of its own, and a file lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stray {
    /// A parameter of `ALTER SYSTEM`, with its value as it is shown.
    Value(String, String),
    /// A line of `pg_hba.conf`, without its secrets.
    Line(Rule),
}

impl std::fmt::Display for Stray {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Stray::Value(name, value) => write!(f, "ALTER SYSTEM has set {name} = {value}"),
            Stray::Line(rule) => write!(f, "pg_hba.conf has its own line: {rule}"),
        }
    }
}

/// A part of a plan that has no public function.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// A member's parameter. None resets it.
    Set {
        member: String,
        name: String,
        value: Option<String>,
    },
    Prune {
        member: String,
        strays: Vec<Stray>,
    },
    /// The options with which the backups begin, once `archive_mode` is on.
    AwaitBackups(BTreeMap<String, Option<String>>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Plan {
    pub changes: Vec<Change>,
    /// What the file says of the backups. One call makes all their changes.
    pub backup: BTreeMap<String, String>,
    /// Those changes have to wait until `archive_mode` is on.
    pub backup_awaits_restart: bool,
    pub rules: Option<RuleChange>,
    /// Sentences about the data that the changes give up.
    pub losses: Vec<String>,
    /// The names in the file that are no members.
    pub strangers: BTreeSet<String>,
    /// What is to be pruned, by member.
    pub strays: BTreeMap<String, Vec<Stray>>,
    /// Pruning them takes effect only with a restart.
    pub strays_need_restart: bool,
    /// Lines about drift that would be a difference if the file had its members' hosts.
    pub spared: Vec<String>,
    /// Lines about differences that the plan cannot remove, such as a member that the file lacks.
    pub mismatches: Vec<String>,
    /// Lines about what stays, and is no difference.
    pub notes: Vec<String>,
}

impl Plan {
    pub(crate) fn add_stray(&mut self, wanted: &Wanted, member: &str, stray: Stray) {
        if !wanted.layout.has_hosts() {
            return self.spared.push(format!("{member}: {stray}"));
        }
        if self.strays.is_empty() {
            let loss =
                "The members' own values are reset, and their own lines of pg_hba.conf become comments.";
            self.losses.push(loss.to_owned());
        }
        self.strays.entry(member.to_owned()).or_default().push(stray);
    }

    pub(crate) fn add_mismatch(&mut self, wanted: &Wanted, line: String) {
        if wanted.layout.has_hosts() {
            self.mismatches.push(line);
        } else {
            self.spared.push(line);
        }
    }

    pub fn needs_restart(&self) -> bool {
        self.strays_need_restart || self.changes.iter().any(|change| change.needs_restart)
    }

    /// Whether the group would still differ from the file afterwards.
    pub fn leaves_differences(&self) -> bool {
        !self.strangers.is_empty() || !self.mismatches.is_empty()
    }

    pub fn change_of(&self, key: &Key) -> Option<&Change> {
        self.changes.iter().find(|change| change.key == *key)
    }

    /// The value that a key has afterwards.
    pub fn outcome<'a>(&'a self, present: &'a Document, key: &Key) -> Option<&'a str> {
        self.change_of(key)
            .map_or(present.get(key), |change| change.to.as_deref())
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.rules.is_none() && self.strays.is_empty()
    }
}

type Targets = BTreeMap<Key, Option<String>>;

pub fn location_key() -> Key {
    Key::Backup("location".to_owned())
}

fn region_key(member: &str) -> Key {
    Key::Member {
        member: member.to_owned(),
        option: REGION.to_owned(),
    }
}

fn check_name(present: &Document, key: &Key) -> Result<(), String> {
    let names = match key {
        Key::Parameter(_) => return Ok(()),
        Key::MemberParameter { member, .. }
            if present.layout.members.get(member).is_some_and(Place::is_witness) =>
        {
            return Err(format!("cannot set {key}, because a witness takes no parameters"));
        }
        Key::MemberParameter { name, .. } => {
            let objection = scope::objection_for_member(name);
            return objection.map_or(Ok(()), |why| Err(format!("cannot set {key}, because {why}")));
        }
        Key::Group(_) => Vec::from_iter(settings::defaults().into_keys()),
        Key::Backup(_) => BACKUP_OPTIONS.map(|(name, _)| name).to_vec(),
        Key::Member { .. } => MEMBER_OPTIONS.map(|(name, _)| name).to_vec(),
    };
    match key {
        _ if !names.contains(&key.name()) => Err(format!(
            "unrecognized name {key}; the names there are {}",
            names.join(", ")
        )),
        Key::Member { member, .. }
            if present.get(key).is_none() && present.get(&region_key(member)).is_some() =>
        {
            Err(format!("cannot set {key}, because a witness has only a region"))
        }
        _ => Ok(()),
    }
}

/// Whether pruning leaves a value alone that the file omits.
fn is_spared(present: &Document, wanted: &Wanted, key: &Key, value: &str) -> bool {
    match key {
        _ if Document::is_hidden(key, value) => true,
        // Omission does not change what a member is.
        Key::Member { option, .. } => option == "reporting",
        Key::MemberParameter { name, .. } => scope::makes_delayed(name) || !wanted.is_file,
        // A file that Release::PREVIOUS has printed lacks the first kind. The second was the primary's own there.
        Key::Parameter(name) if !wanted.layout.has_hosts() => {
            masked_by_words(name, value) != value || present.altered.contains(key)
        }
        _ => false,
    }
}

/// The value that each key is to have, unless it stays.
fn targets(present: &Document, wanted: &Wanted, plan: &mut Plan) -> Result<Targets, Problem> {
    let default = |key: &Key| key.default_value().map(str::to_owned);
    let mut targets = Targets::new();
    for Item { key, value, line } in &wanted.items {
        let problem = |message| Problem { line: *line, message };
        check_name(present, key).map_err(problem)?;
        if let Key::Member { member, .. } | Key::MemberParameter { member, .. } = key
            && present.get(&region_key(member)).is_none()
        {
            plan.strangers.insert(member.clone());
        } else if targets
            .insert(key.clone(), value.clone().or(default(key)))
            .is_some()
        {
            return Err(problem(format!("{key} is given twice")));
        }
    }
    let first_of_backup = wanted
        .items
        .iter()
        .find(|item| matches!(item.key, Key::Backup(_)));
    if wanted.prunes {
        for (key, value) in &present.values {
            let keeps_location = *key == location_key() && first_of_backup.is_some();
            if !is_spared(present, wanted, key, value) && !keeps_location {
                if present.altered.contains(key) && !targets.contains_key(key) {
                    plan.losses
                        .push(format!("{key} is reset, although ALTER SYSTEM has set it."));
                }
                targets.entry(key.clone()).or_insert_with(|| default(key));
            } else if matches!(key, Key::Parameter(_))
                && !Document::is_hidden(key, value)
                && !targets.contains_key(key)
            {
                plan.spared
                    .push(format!("{key}: the group has {}", key.shown(value)));
            }
        }
    }
    let location = targets.get(&location_key()).map(Option::as_deref);
    if location == Some(None) {
        targets.retain(|key, _| !matches!(key, Key::Backup(_)) || *key == location_key());
    } else if let Some(item) = first_of_backup.filter(|_| present.get(&location_key()).is_none()) {
        if location.is_none() {
            return Err(Problem {
                line: item.line,
                message: format!(
                    "cannot set {} while backups are off; set backup.location",
                    item.key
                ),
            });
        }
        let driver = Key::Backup("driver".to_owned());
        targets.entry(driver.clone()).or_insert_with(|| default(&driver));
    }
    Ok(targets)
}

fn of_group<'a>(values: impl Iterator<Item = (&'a Key, Option<&'a str>)>) -> Vec<(&'a str, &'a str)> {
    let settings = values.filter(|(key, _)| matches!(key, Key::Group(_)));
    settings
        .filter_map(|(key, value)| Some((key.name(), value?)))
        .collect()
}

/// The group's settings in an order in which they can be set.
fn group_targets(
    present: &Document,
    wanted: &Wanted,
    targets: &Targets,
) -> Result<Vec<(Key, Option<String>)>, Problem> {
    let mut group = GroupSettings::default();
    let now = of_group(
        present
            .values
            .iter()
            .map(|(key, value)| (key, Some(value.as_str()))),
    );
    let then = of_group(targets.iter().map(|(key, value)| (key, value.as_deref())));
    let ordered = settings::set_all(&mut group, now).and_then(|_| settings::set_all(&mut group, then));
    let ordered = ordered.map_err(|(name, error)| Problem {
        line: wanted.line_of(&Key::Group(name.to_owned())),
        message: error.to_string(),
    })?;
    for (key, region) in &present.values {
        let region = targets.get(key).and_then(Option::as_ref).unwrap_or(region);
        if let (Key::Member { member, option }, Some(setting)) = (key, group.region_setting())
            && option == REGION
            && region.is_empty()
            && !targets.is_empty()
        {
            let name = setting.split(' ').next().unwrap_or_default();
            return Err(Problem {
                line: wanted
                    .line_of(key)
                    .or(wanted.line_of(&Key::Group(name.to_owned()))),
                message: format!("member \"{member}\" needs a region under {setting}"),
            });
        }
    }
    let target = |(name, value): (&str, String)| (Key::Group(name.to_owned()), Some(value));
    Ok(ordered.into_iter().map(target).collect())
}

/// What a change gives up.
fn loss(present: &Document, key: &Key, to: Option<&str>) -> Option<String> {
    let from = present.get(key);
    let has_backups = present.get(&location_key()).is_some();
    let is_off = to.and_then(value::boolean) == Some(false);
    let name = match key {
        Key::MemberParameter { name, .. } => format!("parameters.{name}"),
        _ => key.to_string(),
    };
    let consequence = match name.as_str() {
        "group.sync_policy" if to == Some("async") => "a failover can lose acknowledged commits",
        "group.sync_strict" if is_off => {
            "a primary without standbys acknowledges commits that only its own disk has"
        }
        "group.isolated_start_delay" if from == Some("-1") => {
            "a site that was replaced can acknowledge commits again"
        }
        "parameters.synchronous_commit"
            if is_off || to.is_some_and(|it| it.eq_ignore_ascii_case("local")) =>
        {
            "a failover can lose acknowledged commits"
        }
        "parameters.fsync" if is_off => "a loss of power can corrupt the data",
        "parameters.archive_mode" if has_backups && (is_off || to.is_none()) => "the backups get no more WAL",
        "parameters.archive_command" | "parameters.archive_library" if has_backups => {
            "the backups may get no more WAL"
        }
        "backup.location" if to.is_none() => "the group takes no more backups, and archives no WAL",
        "backup.location" | "backup.driver" if has_backups => "the group forgets its present backups",
        "backup.key_file" if to.is_none() => "new backups and WAL are not encrypted",
        "backup.retention" if to.and_then(value::micros) < from.and_then(value::micros) => {
            "older backups are removed at once"
        }
        _ => return None,
    };
    let change = to.map_or(format!("Without {key}"), |to| {
        format!("With {key} = {}", key.shown(to))
    });
    Some(format!("{change}, {consequence}."))
}

fn rule_change(present: &Document, wanted: &[(Option<usize>, Rule)]) -> Result<Option<RuleChange>, Problem> {
    let mut to = Vec::new();
    let mut whole = Vec::new();
    for (line, rule) in wanted {
        let problem = |message| Problem { line: *line, message };
        let rule = rule.checked().map_err(problem)?;
        whole.push(rule.revealed(&present.rules).map_err(problem)?);
        to.push(rule);
    }
    if present.shares_rules && rules::text(&whole) == rules::text(&present.rules) {
        return Ok(None);
    }
    let from = present
        .shares_rules
        .then(|| present.rules.iter().map(Rule::masked).collect());
    Ok(Some(RuleChange { from, to }))
}

/// The plan for a file. Its values, but for the group's settings, must be valid and spelled as the group spells them.
pub fn plan(present: &Document, wanted: &Wanted) -> Result<Plan, Problem> {
    let mut plan = Plan::default();
    let targets = targets(present, wanted, &mut plan)?;
    let is_stranger = |name: &&String| present.get(&region_key(name)).is_none();
    plan.strangers
        .extend(wanted.layout.members.keys().filter(is_stranger).cloned());
    let mut ordered = group_targets(present, wanted, &targets)?;
    for (key, value) in targets {
        if let (Key::Backup(name), Some(value)) = (&key, &value) {
            plan.backup.insert(name.clone(), value.clone());
        }
        if !matches!(key, Key::Group(_)) {
            ordered.push((key, value));
        }
    }
    // A repository may refuse, which no check can tell. A setting about regions needs the members' regions.
    ordered.sort_by_key(|(key, value)| match key {
        Key::Backup(_) => 0,
        Key::Member { option, .. } if option == REGION && value.as_deref() != Some("") => 1,
        // A member must not get the group's value in between.
        Key::MemberParameter { .. } if value.is_some() => 1,
        _ => 2,
    });
    for (key, to) in ordered {
        let from = present.get(&key);
        if from != to.as_deref() {
            plan.losses.extend(loss(present, &key, to.as_deref()));
            plan.changes.push(Change {
                from: from.map(|from| key.shown(from)),
                key,
                to,
                needs_restart: false,
            });
        }
    }
    if let Some(rules) = &wanted.rules {
        plan.rules = rule_change(present, rules)?;
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> impl Iterator<Item = (Key, String)> {
        let pairs = text.split(';').filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (Key::parse(name), value.to_owned()))
    }

    fn plan_of(text: &str, prunes: bool) -> Result<Plan, Problem> {
        let values = "lease_duration=2s;heartbeat_interval=200ms;sync_policy=quorum;failover_scope=group;work_mem=4MB;\
                      app.token=a;location=/b;retention=14 days;n1.priority=50;n1.region=;w.region=";
        let present = Document {
            values: pairs(values).collect(),
            implied: pairs("archive_mode=on").collect(),
            ..Document::default()
        };
        let item = |(line, (key, value))| Item {
            key,
            value: Some(value),
            line: Some(line),
        };
        let wanted = Wanted {
            items: (1..).zip(pairs(text)).map(item).collect(),
            prunes,
            ..Wanted::default()
        };
        plan(&present, &wanted)
    }

    fn changed(text: &str, prunes: bool) -> Vec<String> {
        let plan = plan_of(text, prunes).unwrap();
        plan.changes
            .iter()
            .map(|change| change.key.name().to_owned())
            .collect()
    }

    #[test]
    fn changes_come_in_an_order_that_works() {
        assert_eq!(
            changed("lease_duration=2000;archive_mode=on;n9.priority=1", false),
            [""; 0]
        );
        assert_eq!(
            changed("heartbeat_interval=1s;lease_duration=5s", false),
            ["lease_duration", "heartbeat_interval"]
        );
        assert_eq!(
            changed(
                "failover_scope=region;n1.region=a;w.region=a;retention=30 days",
                false
            ),
            ["retention", "region", "region", "failover_scope"]
        );
    }

    #[test]
    fn pruning_spares_what_the_document_leaves_out() {
        assert_eq!(changed("", true), ["location", "work_mem", "priority"]);
        assert_eq!(
            changed("work_mem=4MB;n1.priority=50;schedule=off", true),
            ["retention", "schedule"]
        );
    }

    #[test]
    fn omission_gives_nothing_up() {
        let values = "n3.reporting=on;n3.region=;members.n3.parameters.recovery_min_apply_delay=1h;\
                      members.n3.parameters.work_mem=1MB;search_path=keycloak, public;timezone=UTC";
        let present = Document {
            values: pairs(values).collect(),
            altered: [Key::parse("timezone")].into(),
            ..Document::default()
        };
        let mut wanted = Wanted {
            prunes: true,
            is_file: true,
            ..Wanted::default()
        };
        let changed = |wanted: &Wanted| {
            let changes = plan(&present, wanted).unwrap().changes;
            Vec::from_iter(changes.iter().map(|change| change.key.name().to_owned()))
        };
        assert_eq!(changed(&wanted), ["work_mem"]);
        wanted.layout.members.entry("n3".to_owned()).or_default().host = Some("db3".to_owned());
        assert_eq!(changed(&wanted), ["search_path", "timezone", "work_mem"]);
    }

    #[test]
    fn a_change_that_gives_up_data_says_so() {
        for (text, prunes, count) in [
            ("retention=15 days;work_mem=1MB", false, 0),
            (
                "retention=36 hours;sync_policy=async;fsync=false;location=/c",
                false,
                4,
            ),
            ("", true, 1),
        ] {
            assert_eq!(plan_of(text, prunes).unwrap().losses.len(), count, "{text}");
        }
    }

    #[test]
    fn a_problem_has_its_line() {
        for second in [
            "lease_duration=1",
            "heartbeat_interval=1s",
            "group.ttl=1",
            "w.priority=1",
            "members.n9.nonsense=1",
            "WORK_MEM=2MB",
            "members.n1.parameters.timezone=UTC",
            "members.n1.parameters.max_wal_senders=9",
            "failover_scope=region",
        ] {
            let problem = plan_of(&format!("work_mem=1MB;{second}"), false).unwrap_err();
            assert_eq!(problem.line, Some(2), "{problem:?}");
        }
    }
}
