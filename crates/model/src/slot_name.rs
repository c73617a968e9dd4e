//! The names of slots: a subscriber's on its providers, and a standby's on the members of its group.

use crate::NodeId;

/// PostgreSQL's limit on names, in bytes.
const MAX_BYTES: usize = 63;

/// The prefix of all slots of one subscriber. No other subscriber's slots begin with it.
pub fn prefix(subscriber: NodeId) -> String {
    format!("pg_ha_{}_", subscriber.get())
}

/// The slot of a subscription: always the same for the same subscriber and name, made of lower case letters, digits
/// and underscores only, at most 63 bytes long, and distinct for names that differ in what it leaves out.
pub fn slot_name(subscriber: NodeId, subscription: &str) -> String {
    compose(subscriber, subscription, subscription)
}

/// The slot of a subscription to a provider's further database. Slots belong to the server, and another of its databases
/// may have a subscriber with the same id and the same subscription.
pub fn in_further_database(
    subscriber: NodeId,
    subscription: &str,
    database: &str,
    provider_uid: &str,
) -> String {
    let (readable, distinct) = (
        format!("{database}_{subscription}"),
        format!("{provider_uid} {subscription}"),
    );
    compose(subscriber, &readable, &distinct)
}

fn compose(subscriber: NodeId, readable: &str, distinct: &str) -> String {
    let prefix = prefix(subscriber);
    let hash = format!("{:08x}", fingerprint(distinct) & 0xFFFF_FFFF);
    let room = MAX_BYTES.saturating_sub(prefix.len() + 1 + hash.len());
    let readable: String = readable
        .chars()
        .map(|c| c.to_ascii_lowercase())
        .map(|c| if c.is_ascii_alphanumeric() { c } else { '_' })
        .take(room)
        .collect();
    format!("{prefix}{readable}_{hash}")
}

/// The subscriber that reads from a slot of pg_ha.
pub fn subscriber_of(slot: &str) -> Option<NodeId> {
    NodeId::new(slot.strip_prefix("pg_ha_")?.split_once('_')?.0.parse().ok()?).ok()
}

/// The slot that keeps WAL for a standby, on every member of its group.
pub fn of_standby(node: NodeId) -> String {
    format!("ha_standby_{node}")
}

/// FNV-1a: stable across versions and platforms, which the names rely on.
pub fn fingerprint(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn node(number: u32) -> NodeId {
        NodeId::new(number).unwrap()
    }

    #[test]
    fn names_stay_what_they_are() {
        assert_eq!(fingerprint(""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fingerprint("a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(slot_name(node(1), "s12"), "pg_ha_1_s12_5c4bf401");
    }

    #[test]
    fn what_is_left_out_still_counts() {
        assert_ne!(slot_name(node(1), "a b"), slot_name(node(1), "a_b"));
        assert_ne!(slot_name(node(1), "A"), slot_name(node(1), "a"));
        let long = "x".repeat(62);
        assert_ne!(
            slot_name(node(1), &format!("{long}1")),
            slot_name(node(1), &format!("{long}2"))
        );
    }

    #[test]
    fn each_database_has_slots_of_its_own() {
        let further = in_further_database(node(1), "s12", "Auth", "uid");
        assert!(further.starts_with("pg_ha_1_auth_s12_"), "{further}");
        assert_ne!(further, slot_name(node(1), "auth_s12"));
        assert_ne!(further, in_further_database(node(1), "s12", "Auth", "other uid"));
        assert_eq!(subscriber_of(&further), Some(node(1)));
    }

    #[test]
    fn one_prefix_is_not_another_ones_beginning() {
        assert!(!prefix(node(12)).starts_with(&prefix(node(1))));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn names_are_valid(number in 1u32..=1023, subscription in any::<String>()) {
            let name = slot_name(node(number), &subscription);
            prop_assert!(name.len() <= MAX_BYTES);
            prop_assert!(name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_'));
            prop_assert!(name.starts_with(&prefix(node(number))));
        }
    }
}
