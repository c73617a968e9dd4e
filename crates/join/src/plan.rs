//! The plan of a join: which groups take part, and the new node's id and subscriptions.

use std::collections::BTreeSet;

use pg_ha_model::NodeId;

use crate::request::Description;

/// A group that takes part and is not described yet. These are the source and every group that one of them subscribes
/// to, except nodes that are still joining.
pub fn next_group(described: &[&Description]) -> Option<String> {
    let is_new = |group: &&String| {
        !described
            .iter()
            .any(|other| other.name() == *group || other.is_joining(group))
    };
    let providers = described.iter().flat_map(|member| &member.providers);
    providers.map(|provider| &provider.group).find(is_new).cloned()
}

/// The provider's sets that the new node subscribes to: those that the groups receive from each other, or all sets of a
/// group that is alone.
pub fn sets_of(provider: &Description, members: &[&Description]) -> Vec<String> {
    let is_member = |group: &str| members.iter().any(|member| member.name() == group);
    let received: BTreeSet<&String> = members
        .iter()
        .flat_map(|member| &member.providers)
        .filter(|subscription| is_member(&subscription.group))
        .flat_map(|subscription| &subscription.sets)
        .collect();
    let wanted = |set: &&String| received.is_empty() || received.contains(set);
    provider.sets.iter().filter(wanted).cloned().collect()
}

/// The number at the end of the name if that is free, or else the lowest free one.
pub fn choose_id(name: &str, taken: &BTreeSet<i32>) -> Option<i32> {
    let suggested = NodeId::suggested_by(name).map(NodeId::get);
    let all = suggested.into_iter().chain(NodeId::MIN.get()..=NodeId::MAX.get());
    all.map(i32::from).find(|id| !taken.contains(id))
}

/// The name of a subscription to a group.
pub fn subscription_name(group: &str, group_id: i32, existing: &[&str]) -> String {
    const MAX_BYTES: usize = 63;
    let mut stem = format!("from_{group}");
    let mut suffixes = (1..).map(|attempt| format!("_{group_id}_{attempt}"));
    let mut suffix = String::new();
    loop {
        stem.truncate(stem.floor_char_boundary(MAX_BYTES.saturating_sub(suffix.len())));
        let name = format!("{stem}{suffix}");
        if !existing.contains(&name.as_str()) {
            return name;
        }
        suffix = suffixes.next().unwrap_or_default();
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::request::{Group, Join, Provider};

    pub(crate) fn group(name: &str, providers: &[&str]) -> Description {
        let provider = |group: &&str| Provider {
            group: (*group).to_owned(),
            sets: vec!["default".to_owned()],
            ..Provider::default()
        };
        Description {
            group: Group {
                group_name: name.to_owned(),
                ..Group::default()
            },
            providers: providers.iter().map(provider).collect(),
            sets: vec!["default".to_owned(), "audit".to_owned()],
            ..Description::default()
        }
    }

    #[test]
    fn follows_subscriptions_except_to_joining_nodes() {
        let (mut a, b) = (group("a", &["new", "b"]), group("b", &["a", "new", "c"]));
        a.joins.push(Join {
            name: "new".to_owned(),
            ..Join::default()
        });
        assert_eq!(next_group(&[&a]).as_deref(), Some("b"));
        assert_eq!(next_group(&[&a, &b]).as_deref(), Some("c"));
        assert_eq!(next_group(&[&a, &b, &group("c", &["a"])]), None);
    }

    #[test]
    fn subscribes_to_the_sets_that_the_groups_exchange() {
        let (alone, a, b) = (group("a", &["joining"]), group("a", &["b"]), group("b", &["a"]));
        assert_eq!(sets_of(&alone, &[&alone]), ["default", "audit"]);
        assert_eq!(sets_of(&a, &[&a, &b]), ["default"]);
    }

    #[test]
    fn prefers_the_number_in_the_name() {
        assert_eq!(choose_id("n7", &BTreeSet::from([1])), Some(7));
        assert_eq!(choose_id("n7", &BTreeSet::from([1, 7])), Some(2));
        assert_eq!(choose_id("n7", &(1..=1023).collect()), None);
    }

    #[test]
    fn subscription_names_are_free_and_fit() {
        assert_eq!(subscription_name("eu", 4, &[]), "from_eu");
        assert_eq!(
            subscription_name("eu", 4, &["from_eu", "from_eu_4_1"]),
            "from_eu_4_2"
        );
        let long = "é".repeat(31);
        let first = subscription_name(&long, 4, &[]);
        let second = subscription_name(&long, 4, &[&first]);
        assert!(first.len() <= 63 && second.len() <= 63 && first != second);
    }
}
