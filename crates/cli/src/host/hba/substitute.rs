//! A substitute: a role that takes the place of another, its model, and must be admitted no more than that one.
//!
//! Its lines go to the top of `pg_hba.conf`. They repeat the model's rules in their order, with every option, also those that
//! reject and those that the model has through a group or `all`.

use pg_ha_config::access::items;
use pg_ha_model::sql::quote_identifier;

use super::Rule;

/// A rule with what the server has made of it.
pub(crate) struct ParsedRule {
    pub(crate) rule: Rule,
    /// Without quotes, and with the names from files in place of `@file`.
    pub(crate) databases: Vec<String>,
    pub(crate) matches_role: bool,
    pub(crate) matches_model: bool,
}

impl ParsedRule {
    /// The field of the databases, for a line in any file.
    fn databases(&self) -> String {
        if !items(&self.rule.databases).any(|item| item.starts_with('@')) {
            return self.rule.databases.clone();
        }
        let item = |name: &String| match name.as_str() {
            "all" | "replication" | "sameuser" | "samerole" | "samegroup" => name.clone(),
            _ => quote_identifier(name),
        };
        Vec::from_iter(self.databases.iter().map(item)).join(",")
    }

    fn is_for_replication(&self) -> bool {
        items(&self.databases()).any(|item| item == "replication")
    }
}

/// The lines that admit a role to everything as its model is admitted.
pub(crate) fn for_all(rules: &[ParsedRule], role: &str) -> Vec<String> {
    lines(&Vec::from_iter(rules), role, None)
}

/// The lines that admit a role to physical replication as its model is admitted, and to no database.
pub(crate) fn for_replication(rules: &[ParsedRule], role: &str) -> Vec<String> {
    let relevant = Vec::from_iter(rules.iter().filter(|rule| rule.is_for_replication()));
    let mut lines = lines(&relevant, role, Some("replication"));
    lines.extend(rejections("all", role));
    lines
}

/// The first rule that admits the model to replication by the name in its certificate.
pub(crate) fn first_by_certificate(rules: &[ParsedRule]) -> Option<&Rule> {
    let own = rules
        .iter()
        .filter(|rule| rule.matches_model && rule.is_for_replication());
    own.map(|parsed| &parsed.rule)
        .find(|rule| rule.method == "cert" || rule.options.contains("verify-full"))
}

fn lines(rules: &[&ParsedRule], role: &str, databases: Option<&str>) -> Vec<String> {
    let has_own_rules = rules.iter().any(|rule| rule.matches_role && !rule.matches_model);
    // Otherwise the rules after the last difference treat both alike.
    let needed = |rule: &&ParsedRule| has_own_rules || rule.matches_role != rule.matches_model;
    let count = rules.iter().rposition(needed).map_or(0, |last| last + 1);
    let copy = |parsed: &&ParsedRule| {
        let databases = databases.map_or_else(|| parsed.databases(), str::to_owned);
        let copy = Rule {
            databases,
            roles: quote_identifier(role),
            ..parsed.rule.clone()
        };
        copy.to_string()
    };
    let mut lines = Vec::from_iter(rules[..count].iter().filter(|rule| rule.matches_model).map(copy));
    // Several databases may have the same rule.
    let mut seen = std::collections::BTreeSet::new();
    lines.retain(|line| seen.insert(line.clone()));
    if has_own_rules {
        lines.extend(rejections(databases.unwrap_or("all,replication"), role));
    }
    lines
}

fn rejections(databases: &str, role: &str) -> [String; 2] {
    let role = quote_identifier(role);
    [
        format!("local  {databases}  {role}  reject"),
        format!("host  {databases}  {role}  all  reject"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: &str = "\
host  replication  all  10.1.0.5/32  reject
host  shop  +nodes  10.1.0.6/32  reject
hostssl  \"shop\",replication  ha_link  10.1.0.0/16  scram-sha-256 clientcert=verify-full clientname=DN  # pg_ha
hostssl  @names  ha_link  10.2.0.0/16  cert map=nodes
host  \"replication\"  ha_link  10.3.0.0/16  trust
host  all,replication  ha_link  0.0.0.0/0  reject
host  all,replication  all  0.0.0.0/0  md5
";

    fn parsed(text: &str) -> Vec<ParsedRule> {
        let parse = |rule: Rule| ParsedRule {
            databases: vec!["a b".to_owned(), "replication".to_owned()],
            matches_role: ["all", "new"].contains(&rule.roles.as_str()),
            matches_model: ["all", "ha_link", "+nodes"].contains(&rule.roles.as_str()),
            rule,
        };
        super::super::file::all_rules(text)
            .into_iter()
            .map(parse)
            .collect()
    }

    #[test]
    fn a_role_for_replication_keeps_options_rejections_and_their_order() {
        assert_eq!(
            for_replication(&parsed(RULES), "new"),
            [
                "host  replication  \"new\"  10.1.0.5/32  reject",
                "hostssl  replication  \"new\"  10.1.0.0/16  scram-sha-256 clientcert=verify-full clientname=DN",
                "hostssl  replication  \"new\"  10.2.0.0/16  cert map=nodes",
                "host  replication  \"new\"  0.0.0.0/0  reject",
                "local  all  \"new\"  reject",
                "host  all  \"new\"  all  reject",
            ]
        );
        assert_eq!(
            first_by_certificate(&parsed(RULES)).map(|rule| rule.address.as_str()),
            Some("10.1.0.0/16")
        );
    }

    #[test]
    fn an_interim_role_keeps_databases_and_methods() {
        let lines = for_all(&parsed(RULES), "new");
        assert_eq!(lines.len(), 6);
        assert_eq!(lines[1], "host  shop  \"new\"  10.1.0.6/32  reject");
        assert_eq!(
            lines[3],
            "hostssl  \"a b\",replication  \"new\"  10.2.0.0/16  cert map=nodes"
        );
    }

    #[test]
    fn an_older_rule_for_the_new_name_admits_nobody() {
        let rules = parsed("host replication new all trust\nhost replication all ::1/128 md5\n");
        assert_eq!(
            for_replication(&rules, "new")[..3],
            [
                "host  replication  \"new\"  ::1/128  md5",
                "local  replication  \"new\"  reject",
                "host  replication  \"new\"  all  reject",
            ]
        );
    }
}
