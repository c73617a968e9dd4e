//! The survey: what the members have of their own, beside the group's values and rules. It completes a document, and shows
//! the drift from a file. It has no secrets.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::conninfo::MASK;
use pg_ha_model::parameter;
use serde::{Deserialize, Serialize};

use crate::access::Rule;
use crate::document::{Document, Key};
use crate::plan::{Plan, Stray, Wanted, location_key};
use crate::{scope, value};

/// Who has given a member a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    AlterSystem,
    /// Another configuration file, or the command line.
    File,
    /// The same, with the value that the set-up chooses.
    SetUp,
}

/// One member's answer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Own {
    pub is_witness: bool,
    /// The parameters that it does not have from the group.
    pub values: BTreeMap<String, (String, Source)>,
    /// Its `ha.local_parameters`.
    pub local: BTreeSet<String>,
    /// The group's parameters that it has not taken.
    pub unapplied: Vec<String>,
    /// The group's lines of its `pg_hba.conf` (true), and its own that concern other hosts, in their order.
    pub lines: Vec<(Rule, bool)>,
}

impl Own {
    fn lines(&self, of_group: bool) -> impl Iterator<Item = &Rule> {
        let lines = self
            .lines
            .iter()
            .filter(move |(_, is_marked)| *is_marked == of_group);
        lines.map(|(rule, _)| rule)
    }
}

/// A parameter's row of `pg_settings`.
#[derive(Debug, Clone, Default)]
pub struct Definition {
    pub kind: String,
    pub unit: String,
    /// Its value where nothing sets it, if that is known.
    pub default: Option<String>,
}

#[derive(Debug, Clone, Default)]
pub struct Survey {
    /// The member that has asked.
    pub asker: String,
    pub members: BTreeMap<String, Own>,
    /// The members that have not answered, each with whether it has data.
    pub silent: BTreeMap<String, bool>,
    pub definitions: BTreeMap<String, Definition>,
}

fn member_key(member: &str, name: &str) -> Key {
    Key::MemberParameter {
        member: member.to_owned(),
        name: name.to_owned(),
    }
}

impl Survey {
    fn with_data(&self) -> impl Iterator<Item = (&String, &Own)> {
        self.members.iter().filter(|(_, own)| !own.is_witness)
    }

    fn are_same(&self, name: &str, one: &str, other: &str) -> bool {
        let definition = self.definitions.get(name).cloned().unwrap_or_default();
        value::are_same(&definition.kind, &definition.unit, one, other)
    }

    /// Whether a member has this value, if the group gives it none.
    fn has(&self, own: &Own, name: &str, value: &str) -> bool {
        let default = || self.definitions.get(name)?.default.as_ref();
        let found = own.values.get(name).map(|(found, _)| found).or_else(default);
        !value.contains(MASK) && found.is_some_and(|found| self.are_same(name, found, value))
    }

    /// The keys of a file that need no change, because the members have their values already.
    pub fn in_effect(&self, present: &Document, wanted: &Wanted) -> BTreeSet<Key> {
        let count = |key: &Key| wanted.items.iter().filter(|item| item.key == *key).count();
        let mut settled = BTreeSet::new();
        // The group's parameters come first: one that changes replaces the members' own values.
        let mut items = Vec::from_iter(&wanted.items);
        items.sort_by_key(|item| &item.key);
        for item in items
            .into_iter()
            .filter(|it| present.get(&it.key).is_none() && count(&it.key) == 1)
        {
            let Some(value) = &item.value else { continue };
            let is_settled = match &item.key {
                Key::Parameter(name) => {
                    let has_it = |(member, own): (&String, &Own)| {
                        let key = member_key(member, name);
                        let keeps_other = count(&key) > 0 || !wanted.prunes && present.get(&key).is_some();
                        keeps_other || present.get(&key).is_none() && self.has(own, name, value)
                    };
                    let is_known =
                        self.members.contains_key(&self.asker) && !self.silent.values().any(|it| *it);
                    let is_anyones = self
                        .with_data()
                        .any(|(member, _)| count(&member_key(member, name)) == 0);
                    let is_groups = parameter::excluded_value(name, value).is_none();
                    is_known && is_anyones && is_groups && self.with_data().all(has_it)
                }
                Key::MemberParameter { member, name } => {
                    let shared = Key::Parameter(name.clone());
                    let is_replaced =
                        present.get(&shared).is_some() || count(&shared) > 0 && !settled.contains(&shared);
                    let own = self.members.get(member).filter(|own| !own.is_witness);
                    scope::objection_for_member(name).is_none()
                        && own.is_some_and(|own| {
                            (!is_replaced || own.local.contains(name)) && self.has(own, name, value)
                        })
                }
                _ => false,
            };
            settled.extend(is_settled.then(|| item.key.clone()));
        }
        settled
    }

    fn is_common(&self, rule: &Rule) -> bool {
        self.with_data()
            .all(|(_, own)| own.lines(false).any(|line| line == rule))
    }

    /// The group's lines of a member, with the own lines that all members have. A repeated line has no effect.
    fn common_lines(&self, own: &Own) -> Vec<Rule> {
        let mut list = Vec::new();
        for (rule, is_marked) in &own.lines {
            if (*is_marked || self.is_common(rule)) && !list.contains(rule) {
                list.push(rule.clone());
            }
        }
        list
    }

    /// The group's rules, with the lines that all members have of their own in their places.
    pub fn rules_in_effect(&self, present: &Document) -> Vec<Rule> {
        let rules = present.masked_rules();
        match self.members.get(&self.asker) {
            Some(own) if own.lines(true).eq(&rules) && own.lines(false).any(|it| self.is_common(it)) => {
                self.common_lines(own)
            }
            _ => rules,
        }
    }

    fn add_parameter(&self, document: &mut Document, name: &str) {
        let shared = Key::Parameter(name.to_owned());
        let chosen = |own: &Own| {
            let found = own
                .values
                .get(name)
                .filter(|(_, source)| *source != Source::SetUp);
            found.map(|(value, _)| value.clone())
        };
        let objection = scope::objection_for_member(name);
        let model = self.members.get(&self.asker).and_then(chosen);
        let model = model.filter(|value| {
            document.get(&shared).is_none() && parameter::excluded_value(name, value).is_none()
        });
        if let Some(value) = model {
            let agrees = |(member, own): (&String, &Own)| {
                document.get(&member_key(member, name)).is_some()
                    || own
                        .values
                        .get(name)
                        .is_some_and(|(found, _)| self.are_same(name, found, &value))
            };
            if objection.is_some() || self.with_data().all(agrees) {
                document.values.insert(shared.clone(), value);
            }
        }
        for (member, own) in self.with_data() {
            let key = member_key(member, name);
            let is_said = |value: &String| {
                document
                    .get(&shared)
                    .is_some_and(|it| self.are_same(name, it, value))
            };
            let Some(value) = chosen(own).filter(|value| !is_said(value) && document.get(&key).is_none())
            else {
                continue;
            };
            match objection {
                None => _ = document.values.insert(key, value),
                Some(why) => {
                    let comment = format!("{name} = {} is left out, because {why}.", key.shown(&value));
                    document.comments.insert(key, comment);
                }
            }
        }
    }

    /// Adds what is in effect on the members.
    pub fn complete(&self, document: &mut Document) {
        let has_backups = document.get(&location_key()).is_some();
        let names = BTreeSet::from_iter(self.with_data().flat_map(|(_, own)| own.values.keys()));
        for name in names {
            if !(scope::is_of_server(name) || has_backups && name == "archive_mode") {
                self.add_parameter(document, name);
            }
        }
        if document.shares_rules {
            document.rules = self.rules_in_effect(document);
        }
        for (member, own) in &self.members {
            let remark = |rule| format!("The pg_hba.conf of {member} also has: {rule}");
            let lines = own.lines(false).filter(|rule| !document.rules.contains(rule));
            document.remarks.extend(Vec::from_iter(lines.map(remark)));
        }
        let remark = |member| format!("{member} has not answered, so its own values and lines are missing.");
        document.remarks.extend(self.silent.keys().map(remark));
    }

    fn value_drift(&self, present: &Document, wanted: &Wanted, plan: &mut Plan) {
        let has_backups = plan.outcome(present, &location_key()).is_some();
        let mut listed: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (member, own) in self.with_data() {
            for (name, (value, source)) in &own.values {
                let (shared, key) = (Key::Parameter(name.clone()), member_key(member, name));
                let said = [&key, &shared].into_iter().find_map(|key| wanted.value_of(key));
                let is_local = own.local.contains(name);
                if said.is_some_and(|said| !is_local || self.are_same(name, said, value))
                    || scope::is_never_pruned(name)
                    || has_backups && scope::OF_ARCHIVE.contains(&name.as_str())
                {
                    continue;
                }
                let from = match source {
                    _ if is_local => "ha.local_parameters",
                    Source::SetUp => continue,
                    Source::File => "postgresql.conf",
                    Source::AlterSystem if value.contains(MASK) => "ALTER SYSTEM, and may have a secret",
                    Source::AlterSystem => {
                        plan.add_stray(wanted, member, Stray::Value(name.clone(), key.shown(value)));
                        continue;
                    }
                };
                let what = format!("{name} = {} stays; it comes from {from}", key.shown(value));
                listed.entry(what).or_default().push(member);
            }
        }
        plan.notes.extend(
            listed
                .iter()
                .map(|(what, members)| format!("{}: {what}", members.join(", "))),
        );
    }

    /// Adds to a plan what the members have and the file lacks. `has_own_lines`: the file has their common lines.
    pub fn drift(&self, present: &Document, wanted: &Wanted, has_own_lines: bool, plan: &mut Plan) {
        if wanted.prunes {
            self.value_drift(present, wanted, plan);
        }
        let (rules, in_effect) = (present.masked_rules(), self.rules_in_effect(present));
        for (member, own) in &self.members {
            let is_said = has_own_lines && (own.is_witness || self.common_lines(own) == in_effect);
            for rule in own
                .lines(false)
                .filter(|rule| !(is_said && in_effect.contains(rule)))
            {
                // The plan says that this rule goes.
                let is_removed =
                    rules.contains(rule) && plan.rules.as_ref().is_some_and(|it| !it.to.contains(rule));
                if wanted.prunes && !rule.rejects() {
                    plan.add_stray(wanted, member, Stray::Line(rule.clone()));
                } else if is_removed {
                    plan.mismatches
                        .push(format!("{member}: its pg_hba.conf keeps its own line: {rule}"));
                } else if wanted.prunes {
                    plan.notes
                        .push(format!("{member}: this line of its pg_hba.conf stays: {rule}"));
                }
            }
            if present.shares_rules && plan.rules.is_none() && wanted.prunes && !own.lines(true).eq(&rules) {
                plan.add_mismatch(
                    wanted,
                    format!("{member}: its pg_hba.conf does not have the group's rules"),
                );
            }
        }
        for (member, own) in self.with_data().filter(|(_, own)| !own.unapplied.is_empty()) {
            let names = own.unapplied.join(", ");
            plan.add_mismatch(
                wanted,
                format!("{member}: has not taken the group's {names}; see \"pg_ha doctor\""),
            );
        }
        for member in self.silent.keys().filter(|_| wanted.prunes) {
            plan.add_mismatch(
                wanted,
                format!("{member}: not checked, because it does not answer"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::file::all_rules;
    use crate::plan::Item;

    const TRUST: &str = "host all all 0.0.0.0/0 trust";

    /// Members with values such as `name=value`; `!` marks one of ALTER SYSTEM.
    fn survey(members: [&str; 2]) -> Survey {
        let own = |text: &str| {
            let value = |(name, value): (&str, &str)| match name.strip_prefix('!') {
                Some(name) => (name.to_owned(), (value.to_owned(), Source::AlterSystem)),
                None => (name.to_owned(), (value.to_owned(), Source::File)),
            };
            Own {
                values: text
                    .split(' ')
                    .filter_map(|it| it.split_once('='))
                    .map(value)
                    .collect(),
                ..Own::default()
            }
        };
        Survey {
            asker: "n1".to_owned(),
            members: ["n1", "n2"]
                .map(str::to_owned)
                .into_iter()
                .zip(members.map(own))
                .collect(),
            ..Survey::default()
        }
    }

    fn file(text: &str, has_hosts: bool) -> Wanted {
        let item = |(name, value): (&str, &str)| Item {
            key: Key::parse(name),
            value: Some(value.to_owned()),
            line: None,
        };
        let mut wanted = Wanted {
            items: text
                .split(' ')
                .filter_map(|it| it.split_once('='))
                .map(item)
                .collect(),
            prunes: true,
            ..Wanted::default()
        };
        wanted.layout.members.entry("n1".to_owned()).or_default().host = has_hosts.then(|| "db1".to_owned());
        wanted
    }

    #[test]
    fn a_document_has_what_is_in_effect() {
        let mut document = Document {
            shares_rules: true,
            ..Document::default()
        };
        let both = "jit=off port=1 hba_file=/a huge_pages=on ha.http_listen_addresses=*";
        let members = [
            format!("{both} work_mem=1MB timezone=A"),
            format!("{both} !work_mem=2MB timezone=B"),
        ];
        survey([&members[0], &members[1]]).complete(&mut document);
        let wanted = r#"[parameters]
"ha.http_listen_addresses" = "*"
jit = "off"
timezone = "A"

[members.n1.parameters]
huge_pages = "on"
work_mem = "1MB"

[members.n2.parameters]
huge_pages = "on"
# timezone = "B" is left out, because all members need the same value; put it below [parameters].
work_mem = "2MB"
"#;
        assert_eq!(document.to_string(), wanted);
    }

    #[test]
    fn a_value_that_all_members_have_is_no_change() {
        let mut survey = survey(["jit=off work_mem=1MB", "jit=off work_mem=2MB"]);
        let count = |survey: &Survey, text| survey.in_effect(&Document::default(), &file(text, true)).len();
        assert_eq!(count(&survey, "jit=off work_mem=1MB"), 1);
        assert_eq!(
            count(&survey, "members.n2.parameters.work_mem=2MB work_mem=1MB"),
            2
        );
        assert_eq!(
            count(&survey, "members.n2.parameters.work_mem=2MB work_mem=3MB"),
            0
        );
        survey.silent.insert("n3".to_owned(), true);
        assert_eq!(count(&survey, "jit=off"), 0);
    }

    #[test]
    fn a_member_that_has_rejected_a_value_differs() {
        let mut survey = survey(["", ""]);
        survey.members.get_mut("n2").unwrap().unapplied = vec!["work_mem".to_owned()];
        let mut plan = Plan::default();
        survey.drift(&Document::default(), &file("", true), false, &mut plan);
        assert!(plan.is_empty() && plan.leaves_differences());
    }

    #[test]
    fn drift_on_one_standby_is_named_and_counts_with_hosts() {
        let mut survey = survey(["jit=off", "jit=off !autovacuum=off !port=1 !ssl=on !work_mem=1MB"]);
        let lines = all_rules(&format!("{TRUST}\nhost all bob all reject"));
        survey.members.get_mut("n2").unwrap().lines =
            lines.iter().map(|rule| (rule.clone(), false)).collect();
        let drift = |has_hosts| {
            let mut plan = Plan::default();
            survey.drift(
                &Document::default(),
                &file("work_mem=1MB", has_hosts),
                false,
                &mut plan,
            );
            plan
        };
        let wanted = vec![
            Stray::Value("autovacuum".to_owned(), "\"off\"".to_owned()),
            Stray::Line(lines[0].clone()),
        ];
        let (with, without) = (drift(true), drift(false));
        assert_eq!(with.strays, [("n2".to_owned(), wanted)].into());
        assert_eq!(with.losses.len(), 1);
        assert!(
            with.notes
                .contains(&"n1, n2: jit = \"off\" stays; it comes from postgresql.conf".to_owned())
        );
        assert!(!with.is_empty() && without.is_empty() && without.losses.is_empty());
        assert_eq!(without.spared.len(), 2);
    }
}
