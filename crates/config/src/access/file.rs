//! A member's `pg_hba.conf`: its marked lines, and how they become the group's rules. The owner's lines stay where they are.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::access::{LINK_ROLE, MARK, RULES_BEGIN, RULES_END};

use super::Rule;
use super::rule::fields;

/// The comment of a line by which the members reach each other until the group's rules admit them.
pub const REPAIR_MARK: &str = "# pg_ha repair";

/// A line with its continuations.
#[derive(Debug)]
pub struct Line<'a> {
    /// The number of the first one, from 1.
    pub number: usize,
    /// All of them, as they are written.
    pub written: Vec<&'a str>,
    joined: String,
}

impl Line<'_> {
    pub fn fields(&self) -> Vec<String> {
        fields(&self.joined)
    }

    pub fn rule(&self) -> Option<Rule> {
        Rule::of_line(&self.joined)
    }

    /// Its rule, if it is one of the group's lines.
    pub fn marked_rule(&self) -> Option<Rule> {
        self.rule_with(MARK)
    }

    fn rule_with(&self, mark: &str) -> Option<Rule> {
        let has_mark = self.joined.trim_end().ends_with(mark);
        self.rule()
            .filter(|rule| has_mark && rule.kind.starts_with("host"))
    }

    /// The number of the line that follows it.
    fn end(&self) -> usize {
        self.number + self.written.len()
    }
}

pub fn lines(text: &str) -> Vec<Line<'_>> {
    let mut found = Vec::new();
    let mut lines = (1..).zip(text.split_terminator('\n'));
    while let Some((number, first)) = lines.next() {
        let mut written = vec![first];
        let mut joined = first.trim_end_matches('\r').to_owned();
        while joined.ends_with('\\')
            && let Some((_, next)) = lines.next()
        {
            joined.pop();
            joined.push_str(next.trim_end_matches('\r'));
            written.push(next);
        }
        found.push(Line {
            number,
            written,
            joined,
        });
    }
    found
}

/// All rules of a text: of a file, or of the group's entry.
pub fn all_rules(text: &str) -> Vec<Rule> {
    lines(text).iter().filter_map(Line::rule).collect()
}

/// The rules of a file's marked lines.
pub fn marked(text: &str) -> Vec<Rule> {
    lines(text)
        .iter()
        .filter_map(|line| line.rule_with(MARK))
        .collect()
}

/// The lines of a file that are the owner's and concern other hosts, with their rules.
pub fn owners(text: &str) -> Vec<(Line<'_>, Rule)> {
    let mut found = Vec::new();
    let mut is_declared = false;
    for line in lines(text) {
        is_declared = line.joined == RULES_BEGIN || is_declared && line.joined != RULES_END;
        let is_remote = |rule: &Rule| {
            rule.kind.starts_with("host") && !rule.is_for_loopback() && rule.address != "samehost"
        };
        // A command's interim lines have the mark, and further words.
        if let Some(rule) = line.rule().filter(is_remote)
            && !is_declared
            && !line.joined.trim_end().ends_with(MARK)
            && !line.joined.contains(&format!("{MARK} "))
        {
            found.push((line, rule));
        }
    }
    found
}

/// A file's text, in which those of the [`owners`] lines are comments that have one of these rules, but for its secrets.
pub fn commented_out(text: &str, rules: &[Rule]) -> String {
    let mut edits = Edits::default();
    for (line, rule) in owners(text) {
        if !rule.rejects() && rules.contains(&rule.masked()) {
            edits.remove(&line);
            let comments = line.written.iter().map(|part| format!("# {part}\n"));
            edits.inserted.insert(line.number, comments.collect());
        }
    }
    edits.applied_to(text)
}

/// Changes to a file, by the numbers of its present lines.
#[derive(Debug, Default)]
pub struct Edits {
    /// What goes before a line, or after the last one.
    pub inserted: BTreeMap<usize, String>,
    pub removed: BTreeSet<usize>,
}

impl Edits {
    pub fn is_empty(&self) -> bool {
        self.inserted.is_empty() && self.removed.is_empty()
    }

    fn insert(&mut self, before: usize, rule: &Rule, mark: &str) {
        let text = self.inserted.entry(before).or_default();
        text.push_str(&format!("{rule}  {mark}\n"));
    }

    fn remove(&mut self, line: &Line<'_>) {
        self.removed.extend(line.number..line.end());
    }

    /// The file's text after them.
    pub fn applied_to(&self, text: &str) -> String {
        if self.is_empty() {
            return text.to_owned();
        }
        let mut result = String::new();
        let lines = text.split_terminator('\n').map(Some).chain([None]);
        for (number, line) in (1..).zip(lines) {
            result.extend(self.inserted.get(&number).map(String::as_str));
            if let Some(line) = line.filter(|_| !self.removed.contains(&number)) {
                result.extend([line, "\n"]);
            }
        }
        result
    }
}

/// How well a rule fits the place of another: it is the same, or a variant for the same roles and hosts.
fn fit(old: &Rule, new: &Rule) -> usize {
    let is_variant = old.roles == new.roles
        && old.address == new.address
        && old.rejects() == new.rejects()
        && old.is_exception() == new.is_exception();
    if old == new { 1000 } else { usize::from(is_variant) }
}

/// The indexes of the old and the new rules that share a place: the longest common subsequence, by their fit.
fn pairs(old: &[&Rule], new: &[Rule]) -> Vec<(usize, usize)> {
    let mut best = vec![vec![0; new.len() + 1]; old.len() + 1];
    for i in (0..old.len()).rev() {
        for j in (0..new.len()).rev() {
            let paired = best[i + 1][j + 1] + fit(old[i], &new[j]);
            best[i][j] = paired.max(best[i + 1][j]).max(best[i][j + 1]);
        }
    }
    let mut pairs = Vec::new();
    let (mut i, mut j) = (0, 0);
    while i < old.len() && j < new.len() {
        let fit = fit(old[i], &new[j]);
        if fit > 0 && best[i][j] == best[i + 1][j + 1] + fit {
            pairs.push((i, j));
            i += 1;
            j += 1;
        } else if best[i][j] == best[i + 1][j] {
            i += 1;
        } else {
            j += 1;
        }
    }
    pairs
}

/// Puts new rules between the lines `start` and `end`. Those of the nodes and those that reject go first, so that no line
/// of the owner's hides them. The others go last, so that they override none.
fn fill_gap(edits: &mut Edits, lines: &[Line<'_>], mut start: usize, end: usize, rules: &[Rule]) {
    for rule in rules {
        if rule.is_link() && !rule.rejects() {
            let is_exception =
                |own: Rule| own.names_role(LINK_ROLE) && own.network().is_some_and(|part| rule.spans(part));
            let mut owners = lines.iter().filter(|line| (start..end).contains(&line.number));
            let last = owners.rfind(|line| line.rule().is_some_and(is_exception));
            start = last.map_or(start, Line::end);
        } else if !rule.rejects() {
            start = end;
        }
        edits.insert(start, rule, MARK);
    }
}

/// Whether the rules admit the nodes wherever a line of a repair does.
fn is_repaired(repair: &Rule, rules: &[Rule]) -> bool {
    let mut databases = super::items(&repair.databases);
    databases.all(|database| {
        rules.iter().any(|rule| {
            rule.is_link()
                && repair.network().is_some_and(|network| rule.spans(network))
                && super::items(&rule.databases).any(|item| item == database)
        })
    })
}

/// What makes a file's marked lines these rules, in this order.
pub fn edits(text: &str, rules: &[Rule]) -> Edits {
    let lines = lines(text);
    let old = Vec::from_iter(
        lines
            .iter()
            .filter_map(|line| Some((line, line.rule_with(MARK)?))),
    );
    let pairs = pairs(&Vec::from_iter(old.iter().map(|(_, rule)| rule)), rules);
    let mut edits = Edits::default();
    let mut start = 1;
    let mut next = 0;
    for &(i, j) in &pairs {
        let (line, present) = &old[i];
        fill_gap(&mut edits, &lines, start, line.number, &rules[next..j]);
        if *present != rules[j] {
            edits.remove(line);
            edits.insert(line.number, &rules[j], MARK);
        }
        start = line.end();
        next = j + 1;
    }
    let end = lines.last().map_or(1, Line::end);
    fill_gap(&mut edits, &lines, start, end, &rules[next..]);
    for (index, (line, _)) in old.iter().enumerate() {
        if pairs.iter().all(|(paired, _)| *paired != index) {
            edits.remove(line);
        }
    }
    for line in &lines {
        if line
            .rule_with(REPAIR_MARK)
            .is_some_and(|repair| is_repaired(&repair, rules))
        {
            edits.remove(line);
        }
    }
    edits
}

/// A file's text with these rules as its marked lines.
pub fn with_rules(text: &str, rules: &[Rule]) -> String {
    edits(text, rules).applied_to(text)
}

/// What puts those rules of the nodes at the top of a file that `wanted` has beyond the file's marked lines.
pub fn repairs(text: &str, wanted: &[Rule]) -> Edits {
    let present = all_rules(text);
    let mut edits = Edits::default();
    for rule in wanted
        .iter()
        .filter(|rule| rule.is_link() && !present.contains(rule))
    {
        edits.insert(1, rule, REPAIR_MARK);
    }
    edits
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const FILE: &str = "\
local all all peer
host \"shop\",replication ha_link 10.1.0.0 \\
  255.255.0.0 scram-sha-256 # pg_ha
host all ha_link 10.2.0.9/32 reject
host all ha_link all reject
host shop all 10.1.0.0/16 md5  # pg_ha\r
host all all 10.2.0.5/32 reject";

    #[test]
    fn only_an_owners_line_for_other_hosts_becomes_a_comment() {
        let kept = "local all all peer\nhost all all ::1/128 trust\nhost all bob all reject\n\
                    host all all all md5  # pg_ha\nhost all ha_link all md5  # pg_ha repair\n";
        let text = format!("host all all \\\n  0.0.0.0/0 trust\r\n{kept}");
        let wanted = format!("# host all all \\\n#   0.0.0.0/0 trust\r\n{kept}");
        assert_eq!(commented_out(&text, &all_rules(&text)), wanted);
    }

    #[test]
    fn a_file_with_the_rules_keeps_its_bytes() {
        assert_eq!(marked(FILE).len(), 2);
        assert_eq!(with_rules(FILE, &marked(FILE)), FILE);
    }

    #[test]
    fn new_rules_override_no_line_of_the_owners_unless_they_reject() {
        let rules = all_rules(
            "hostssl shop,replication ha_link 10.1.0.0/16 scram-sha-256
             hostssl shop,replication ha_link 10.2.0.0/16 scram-sha-256
             host all bob all reject
             host shop all 10.2.0.0/16 md5",
        );
        assert_eq!(
            with_rules(FILE, &rules),
            "\
local all all peer
hostssl  shop,replication  ha_link  10.1.0.0/16  scram-sha-256  # pg_ha
host all ha_link 10.2.0.9/32 reject
hostssl  shop,replication  ha_link  10.2.0.0/16  scram-sha-256  # pg_ha
host  all  bob  all  reject  # pg_ha
host all ha_link all reject
host all all 10.2.0.5/32 reject
host  shop  all  10.2.0.0/16  md5  # pg_ha
"
        );
    }

    #[test]
    fn a_repair_lasts_until_the_rules_have_it() {
        let mut wanted = marked(FILE);
        wanted.extend(all_rules("host shop,replication ha_link 10.3.0.1/32 md5"));
        let repaired = repairs(FILE, &wanted).applied_to(FILE);
        assert_eq!(repaired.matches(REPAIR_MARK).count(), 1);
        assert!(repairs(&repaired, &wanted).is_empty() && edits(&repaired, &marked(FILE)).is_empty());
        assert!(!with_rules(&repaired, &wanted).contains(REPAIR_MARK));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn any_file_gets_any_rules_and_keeps_the_owners_lines(
            text in "(host [ab] (all|ha_link) 10\\.[12]\\.0\\.0/16 (md5|reject)( # pg_ha)?\n){0,8}",
            wanted in "(host [ab] (all|ha_link) 10\\.[12]\\.0\\.0/16 (md5|reject)\n){0,6}",
        ) {
            let rules = all_rules(&wanted);
            let result = with_rules(&text, &rules);
            prop_assert_eq!(marked(&result), rules);
            let own = |text: &str| Vec::from_iter(text.lines().filter(|line| !line.ends_with(MARK)).map(str::to_owned));
            prop_assert_eq!(own(&result), own(&text));
        }
    }
}
