//! The uid of a member in a further database: its uid in the first database, changed by a *salt*.
//!
//! The salt is drawn when the database becomes a node. Other nodes therefore tell it from the server's other databases,
//! and from an earlier one that they have parted.

fn number(uid: &str) -> u128 {
    u128::from_str_radix(&uid.replace('-', ""), 16).unwrap_or_default()
}

/// The uid for this salt, in the text form of PostgreSQL's `uuid`.
pub fn salted(uid: &str, salt: u64) -> String {
    let mut text = format!("{:032x}", number(uid) ^ u128::from(salt));
    for position in [20, 16, 12, 8] {
        text.insert(position, '-');
    }
    text
}

/// The salt that turns one uid into the other, if there is one.
pub fn salt_between(uid: &str, salted: &str) -> Option<u64> {
    u64::try_from(number(uid) ^ number(salted)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "0a1b2c3d-0000-4000-8000-00000000000f";

    #[test]
    fn salted_uids_stay_what_they_are() {
        assert_eq!(salted(UID, 0), UID);
        assert_eq!(
            salted(UID, 0x1000_0000_0000_00f1),
            "0a1b2c3d-0000-4000-9000-0000000000fe"
        );
    }

    #[test]
    fn only_the_same_member_has_a_salt() {
        assert_eq!(salt_between(UID, &salted(UID, u64::MAX)), Some(u64::MAX));
        assert_eq!(salt_between(UID, &UID.replace("0a1b", "0a1c")), None);
    }
}
