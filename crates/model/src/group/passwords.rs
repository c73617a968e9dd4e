//! The secrets of stored connection strings. The catalogs have [`MASK`] in their place, and the group's
//! [entries](super::Entries) have the secrets, because backups and change streams contain no entries.
//!
//! A role has one entry, with the secrets of the group's own connection string. As a rule all nodes share those. An address
//! at which the role has other secrets gets a further entry.

use std::collections::BTreeMap;

use sha2::{Digest, Sha256};

use crate::Conninfo;
use crate::conninfo::{self, HIDDEN, MASK};

/// The beginning of the key of every entry that is a secret.
pub const PREFIX: &str = "password.";

/// What a connection string is stored for. A node's string changes with what that node says of itself, and that must not
/// change a subscription's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// A node's own.
    Node,
    /// A subscription's connection string for its provider.
    Subscription,
}

/// The key of an entry, and its new value or `None` to remove it.
pub type Change = (String, Option<String>);

/// A group's entries, as the store of secrets.
#[derive(Default)]
pub struct Passwords {
    entries: BTreeMap<String, String>,
}

impl Passwords {
    /// From all entries of a group.
    pub fn of(mut entries: BTreeMap<String, String>) -> Passwords {
        entries.retain(|key, _| key.starts_with(PREFIX));
        Passwords { entries }
    }

    /// The connection string with the stored secrets. A secret that is not stored stays masked.
    pub fn reveal(&self, place: Place, dsn: &str) -> String {
        let parsed = Conninfo::parse(dsn).unwrap_or_default();
        let stored = self.find(place, &parsed).map_or("", String::as_str);
        fill(dsn, stored)
    }

    /// Whether a masked connection string of the same role as `dsn` has no secrets stored.
    pub fn lacks_role_of(&self, dsn: &str, masked: &str) -> bool {
        let role = |dsn| role_key(&Conninfo::parse(dsn).unwrap_or_default());
        role(dsn) == role(masked) && is_concealed(&self.reveal(Place::Node, masked))
    }

    /// What must change so that [`Passwords::reveal`] finds the secrets of this connection string.
    pub fn store(&self, place: Place, dsn: &str) -> Option<Change> {
        let parsed = Conninfo::parse(dsn).ok()?;
        let secrets = secrets_of(&parsed)?;
        if self.find(place, &parsed) == Some(&secrets) {
            return None;
        }
        let is_usual = self.entries.get(&role_key(&parsed)) == Some(&secrets);
        Some((address_key(place, &parsed), (!is_usual).then_some(secrets)))
    }

    /// The changes, in order, that make the secrets of the group's `own` connection string those of its role. The `others`
    /// keep theirs after each change.
    pub fn adopt(&self, own: &str, others: &[(Place, String)]) -> Vec<Change> {
        let own = Conninfo::parse(own).unwrap_or_default();
        let key = role_key(&own);
        let Some(secrets) = secrets_of(&own).filter(|secrets| self.entries.get(&key) != Some(secrets)) else {
            return Vec::new();
        };
        let mut changes = Vec::new();
        for (place, dsn) in others {
            let other = Conninfo::parse(dsn).unwrap_or_default();
            if role_key(&other) == key
                && let Some(theirs) = secrets_of(&other).filter(|theirs| *theirs != secrets)
            {
                changes.push((address_key(*place, &other), Some(theirs)));
            }
        }
        changes.push((key.clone(), Some(secrets.clone())));
        let of_role = format!("{key}.");
        let needless = self
            .entries
            .iter()
            .filter(|(other, value)| other.starts_with(&of_role) && **value == secrets);
        changes.extend(needless.map(|(other, _)| (other.clone(), None)));
        changes
    }

    fn find(&self, place: Place, dsn: &Conninfo) -> Option<&String> {
        let at_address = self.entries.get(&address_key(place, dsn));
        at_address.or_else(|| self.entries.get(&role_key(dsn)))
    }
}

/// The connection string with [`MASK`] for its secrets, and otherwise as it was written if that is possible.
pub fn conceal(dsn: &str) -> String {
    match (conninfo::mask(dsn), Conninfo::parse(dsn)) {
        (masked, Ok(parsed)) if masked == HIDDEN => parsed.to_masked(),
        (masked, _) => masked,
    }
}

/// Whether a connection string has [`MASK`] in the place of a secret.
pub fn is_concealed(dsn: &str) -> bool {
    dsn.contains(MASK) && Conninfo::parse(dsn).is_ok_and(|dsn| dsn.iter().any(|(_, value)| value == MASK))
}

/// The secrets of a connection string, as a connection string. `None` if it has none, or masks.
pub fn secrets(dsn: &str) -> Option<String> {
    secrets_of(&Conninfo::parse(dsn).ok()?)
}

/// The connection string with the values of `source` in the place of its masks. A string that has secrets or masks comes
/// back in one spelling, so that results can be compared.
pub fn fill(dsn: &str, source: &str) -> String {
    let Some(parsed) = Conninfo::parse(dsn)
        .ok()
        .filter(|parsed| is_concealed(&parsed.to_masked()))
    else {
        return dsn.to_owned();
    };
    let source = Conninfo::parse(source).unwrap_or_default();
    let mut filled = parsed.clone();
    for (keyword, _) in parsed.iter().filter(|(_, value)| *value == MASK) {
        if let Some(secret) = source.get(keyword) {
            // Both have been parsed, so they are valid.
            let _valid = filled.set(keyword, secret);
        }
    }
    filled.to_conninfo()
}

/// The connection string with the password of `other`, if that is another password of the same role.
pub fn with_password_of(dsn: &str, other: &str) -> Option<String> {
    let mut own = Conninfo::parse(dsn).ok()?;
    let other = Conninfo::parse(other).ok()?;
    let password = other.get("password")?;
    if own.get("user") != other.get("user") || own.get("password")? == password {
        return None;
    }
    own.set("password", password).ok()?;
    Some(own.to_conninfo())
}

fn secrets_of(dsn: &Conninfo) -> Option<String> {
    let masked = Conninfo::parse(&dsn.to_masked()).ok()?;
    let mut secrets = Conninfo::default();
    for (keyword, value) in dsn.iter() {
        if value != MASK && masked.get(keyword) == Some(MASK) {
            secrets.set(keyword, value).ok()?;
        }
    }
    Some(secrets.to_conninfo()).filter(|text| !text.is_empty())
}

fn role_key(dsn: &Conninfo) -> String {
    format!("{PREFIX}{}", digest(dsn.get("user").unwrap_or_default()))
}

fn address_key(place: Place, dsn: &Conninfo) -> String {
    let place = match place {
        Place::Node => "node",
        Place::Subscription => "subscription",
    };
    let address = ["service", "host", "hostaddr", "port"].map(|keyword| dsn.get(keyword).unwrap_or_default());
    format!("{}.{place}.{}", role_key(dsn), digest(&address.join("\0")))
}

/// Any text in the few characters that a key may have.
fn digest(text: &str) -> String {
    let bytes = Sha256::digest(text).first_chunk().copied().unwrap_or_default();
    format!("{:016x}", u64::from_be_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::group::Entries;

    fn apply(passwords: &mut Passwords, (key, value): Change) {
        match value {
            Some(value) => passwords.entries.insert(key, value),
            None => passwords.entries.remove(&key),
        };
    }

    fn store(passwords: &mut Passwords, place: Place, dsn: &str) {
        if let Some(change) = passwords.store(place, dsn) {
            apply(passwords, change);
        }
    }

    fn adopt(passwords: &mut Passwords, own: &str) {
        for change in passwords.adopt(own, &[]) {
            apply(passwords, change);
        }
    }

    fn dsn(host: &str, role: &str, password: &str) -> String {
        let mut dsn = Conninfo::default();
        for (keyword, value) in [("host", host), ("user", role), ("password", password)] {
            dsn.set(keyword, value).unwrap();
        }
        dsn.to_conninfo()
    }

    #[test]
    fn keys_are_a_stored_format() {
        let mut passwords = Passwords::default();
        adopt(&mut passwords, "host=a user=ha_link password=x");
        store(
            &mut passwords,
            Place::Subscription,
            "host=b port=1 user=ha_link password=y",
        );
        let entries = Vec::from_iter(
            passwords
                .entries
                .iter()
                .map(|(key, value)| format!("{key}: {value}")),
        );
        assert_eq!(
            entries,
            [
                "password.ce5a5a0a42a5a101: password=x",
                "password.ce5a5a0a42a5a101.subscription.2f34c9d273b888d6: password=y"
            ]
        );
        assert!(Entries::of(passwords.entries).is_ok());
    }

    #[test]
    fn every_secret_of_either_syntax_returns() {
        for given in [
            "host=a user=u password = 'it\\'s' sslpassword=key",
            "postgresql://u:it%27s@a/shop?sslpassword=key",
            "postgresql://a/shop?user=me@srv&password=x",
        ] {
            let mut passwords = Passwords::default();
            store(&mut passwords, Place::Node, given);
            let stored = conceal(given);
            assert!(is_concealed(&stored) && secrets(&stored).is_none(), "{stored}");
            assert_eq!(
                Conninfo::parse(&passwords.reveal(Place::Node, &stored)),
                Conninfo::parse(given)
            );
            assert!(is_concealed(&Passwords::default().reveal(Place::Node, &stored)));
        }
        let without = "host=a  passfile=f";
        assert_eq!(Passwords::default().store(Place::Node, without), None);
        assert_eq!(
            Passwords::default().reveal(Place::Node, &conceal(without)),
            without
        );
    }

    #[test]
    fn a_change_on_all_nodes_leaves_one_entry() {
        let mut passwords = Passwords::default();
        adopt(&mut passwords, &dsn("b", "u", "old"));
        store(&mut passwords, Place::Node, &dsn("a", "u", "new"));
        let others = [dsn("a", "u", "new"), dsn("c", "u", "old")].map(|dsn| (Place::Node, dsn));
        for change in passwords.adopt(&dsn("b", "u", "new"), &others) {
            apply(&mut passwords, change);
            for (place, dsn) in &others {
                assert_eq!(&passwords.reveal(*place, &conceal(dsn)), dsn);
            }
        }
        store(&mut passwords, Place::Node, &dsn("c", "u", "new"));
        assert_eq!(Vec::from_iter(passwords.entries.into_values()), ["password=new"]);
    }

    #[test]
    fn a_member_takes_only_its_own_role_s_password() {
        let own = dsn("a", "u", "old");
        assert_eq!(
            with_password_of(&own, &dsn("b", "u", "new")),
            Some(dsn("a", "u", "new"))
        );
        assert_eq!(with_password_of(&own, &dsn("b", "u", "old")), None);
        assert_eq!(with_password_of(&own, &dsn("b", "v", "new")), None);
        assert_eq!(with_password_of("host=a user=u", &dsn("b", "u", "new")), None);
    }

    proptest! {
        #[test]
        fn each_string_keeps_what_was_stored_last(
            steps in prop::collection::vec((any::<bool>(), any::<bool>(), "[abc]", "[uv]", "[x' ]{1,2}"), 1..30),
        ) {
            let mut passwords = Passwords::default();
            let mut strings: Vec<(Place, String)> = Vec::new();
            for (is_node, is_own, host, role, password) in steps {
                let place = if is_node { Place::Node } else { Place::Subscription };
                let new = dsn(&host, &role, &password);
                strings.retain(|(other, dsn)| (*other, conceal(dsn)) != (place, conceal(&new)));
                if is_own {
                    for change in passwords.adopt(&new, &strings) {
                        apply(&mut passwords, change);
                    }
                }
                store(&mut passwords, place, &new);
                strings.push((place, new));
                for (place, dsn) in &strings {
                    prop_assert_eq!(&passwords.reveal(*place, &conceal(dsn)), dsn);
                }
            }
        }
    }
}
