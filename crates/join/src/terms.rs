//! The terms of a join: the consistency level and the fate of unlogged tables, which the owner must choose before a
//! database has a second writable group.

use serde::{Deserialize, Serialize};

use crate::checks::{Finding, finding, some_of};
use crate::request::Description;

pub const EVENTUAL: &str = "eventual";
/// The consistency levels of a database, the safest first.
pub const LEVELS: [&str; 3] = ["synchronous", "strict", EVENTUAL];
pub const LOGGED: &str = "logged";
/// What a first join can do with the unlogged tables.
pub const UNLOGGED_CHOICES: [&str; 2] = [LOGGED, "local"];

/// What the owner has chosen for a database so far. Field names are a wire format.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Choices {
    /// The owner has named a level, if only `eventual`.
    pub has_level: bool,
    /// The other group has joined for a major upgrade, and only one of the two takes writes.
    pub defers_level: bool,
    pub has_local_large_objects: bool,
    /// A join has turned the replication of large objects on, and it ends with multi-master.
    pub join_sends_large_objects: bool,
}

/// What a join's source has, as [`Facts::QUERY`] returns it. Names are quoted and qualified.
#[derive(Debug, Clone, Deserialize)]
pub struct Facts {
    pub level: String,
    pub is_automatic: bool,
    pub keyless: Vec<String>,
    /// Tables, and sequences that belong to none.
    pub unlogged: Vec<String>,
}

impl Facts {
    pub const QUERY: &str = include_str!("facts.sql");
}

/// What the caller of a join has asked for.
#[derive(Debug, Default, Clone)]
pub struct Wish {
    pub consistency: Option<String>,
    pub unlogged: Option<String>,
}

/// A change that a join makes on its source, in a transaction of its own. Variant names are a wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Term {
    MakeLogged(Vec<String>),
    KeepUnlogged(Vec<String>),
    SendLargeObjects,
    Level(String),
    DeferLevel,
}

/// Refuses a value that is not among those of an argument.
fn require_among(argument: &str, value: Option<&str>, valid: &[&str]) -> Result<(), Finding> {
    match value {
        Some(value) if !valid.contains(&value) => Err(finding(
            "22023",
            format!("unrecognized value \"{value}\" for {argument}"),
            "Nothing was changed.".to_owned(),
            &format!("Valid values are {}.", valid.join(", ")),
        )),
        _ => Ok(()),
    }
}

/// Whether the cluster has a level that a further group or database inherits. Groups that subscribe to each other without
/// one are `eventual`.
pub fn has_level(source: &Description, facts: &Facts) -> bool {
    let choices = source.choices;
    if source.providers.is_empty() {
        choices.has_level || facts.level != EVENTUAL
    } else {
        !choices.defers_level
    }
}

/// The terms of a join, in the order of their execution, or what the owner must choose first. `is_upgrade`: the new server
/// has a newer major version than the source.
pub fn decide(
    source: &Description,
    facts: &Facts,
    wish: &Wish,
    is_upgrade: bool,
) -> Result<Vec<Term>, Finding> {
    require_among("consistency", wish.consistency.as_deref(), &LEVELS)?;
    require_among("unlogged", wish.unlogged.as_deref(), &UNLOGGED_CHOICES)?;
    let is_first = source.providers.is_empty();
    let inherits = has_level(source, facts);
    if let Some(given) = &wish.consistency
        && inherits
        && *given != facts.level
    {
        return Err(other_level(given, &facts.level));
    }
    if inherits && !is_first {
        return Ok(Vec::new());
    }
    // In mode manual, no table is replicated unless the owner adds it to a set.
    let mut unlogged = facts.unlogged.clone();
    unlogged.retain(|name| is_first && facts.is_automatic && !source.local_unlogged.contains(name));
    let is_undecided = !unlogged.is_empty() && wish.unlogged.is_none();
    let mut terms = Vec::from_iter(match wish.unlogged.as_deref() {
        Some(_) if unlogged.is_empty() => None,
        Some(LOGGED) => Some(Term::MakeLogged(unlogged.clone())),
        Some(_) => Some(Term::KeepUnlogged(unlogged.clone())),
        None => None,
    });
    // An upgrade needs them too, since its clients write them first in one group and then in the other.
    terms.extend(is_first.then_some(Term::SendLargeObjects));
    if is_upgrade && wish.consistency.is_none() && (!inherits || is_undecided) {
        terms.push(Term::DeferLevel);
        return require_able(facts, terms);
    }
    let Some(level) = wish.consistency.as_ref().or(inherits.then_some(&facts.level)) else {
        let mut refusal = no_level(facts);
        if is_undecided {
            refusal.hint = format!(
                "{} For the unlogged {}: {UNLOGGED_HINT}",
                refusal.hint,
                some_of(&unlogged)
            );
        }
        return Err(refusal);
    };
    if is_undecided {
        return Err(no_choice_for(&unlogged));
    }
    terms.push(Term::Level(level.clone()));
    require_able(facts, terms)
}

/// Refuses terms that the source cannot meet.
fn require_able(facts: &Facts, terms: Vec<Term>) -> Result<Vec<Term>, Finding> {
    let changes_level = terms
        .iter()
        .any(|term| matches!(term, Term::Level(level) if *level != facts.level));
    if changes_level && !facts.is_automatic {
        return Err(finding(
            "55000",
            "a cluster in schema mode manual can only have the consistency level eventual".to_owned(),
            "The other levels need the same tables in all groups.".to_owned(),
            "Run ha.set_schema_mode('automatic') on the cluster first, or choose eventual.",
        ));
    }
    Ok(terms)
}

/// The refusal of a first join without a level, with the price of each.
fn no_level(facts: &Facts) -> Finding {
    let mut detail = "\
        synchronous: as one server. Each commit waits a round trip. A group that is cut off neither writes nor reads; \
        if it wrote last, it goes on instead, and the others wait for it or for you.\n\
        strict: groups take turns at writing, so no write is lost. Reads can be stale. A group that is cut off does not write.\n\
        eventual: every group writes alone, also when it is cut off. Of two concurrent writes to a row, one is lost. \
        Unique keys, advisory locks and NOTIFY end at the group."
        .to_owned();
    if !facts.keyless.is_empty() {
        detail.push_str(&format!(
            " These tables need a key in order to converge: {}.",
            some_of(&facts.keyless)
        ));
    }
    finding(
        "55000",
        "a second writable group needs a consistency level".to_owned(),
        detail,
        "Pass one with --consistency, in SQL with consistency => 'synchronous', or in a container with PG_HA_CONSISTENCY. \
         Or call ha.set_consistency() on the cluster first.",
    )
}

const UNLOGGED_HINT: &str = "Pass --unlogged logged to make them logged and replicate them, or --unlogged local to let \
     each group have its own rows. In SQL that is unlogged => 'logged', and in a container PG_HA_UNLOGGED.";

fn no_choice_for(unlogged: &[String]) -> Finding {
    finding(
        "55000",
        "a second writable group needs a choice for the unlogged tables".to_owned(),
        format!(
            "The changes of {} would stay in their group. A leader that is elected in such a table exists once per group.",
            some_of(unlogged)
        ),
        UNLOGGED_HINT,
    )
}

fn other_level(given: &str, level: &str) -> Finding {
    finding(
        "55000",
        format!("cannot join with the consistency level {given}, because the cluster has {level}"),
        "All groups of a database have the same level.".to_owned(),
        "Leave the level out, or change the cluster's first with ha.set_consistency().",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Provider;

    fn source(choices: Choices, other_groups: usize) -> Description {
        Description {
            choices,
            providers: vec![Provider::default(); other_groups],
            ..Description::default()
        }
    }

    fn facts(level: &str, unlogged: &[&str]) -> Facts {
        Facts {
            level: level.to_owned(),
            is_automatic: true,
            keyless: vec!["public.log".to_owned()],
            unlogged: unlogged.iter().map(ToString::to_string).collect(),
        }
    }

    fn wish(consistency: Option<&str>, unlogged: Option<&str>) -> Wish {
        Wish {
            consistency: consistency.map(str::to_owned),
            unlogged: unlogged.map(str::to_owned),
        }
    }

    #[test]
    fn only_a_first_join_needs_a_level() {
        let (plain, nothing) = (facts(EVENTUAL, &[]), Wish::default());
        let refusal = decide(&source(Choices::default(), 0), &plain, &nothing, false).unwrap_err();
        assert!(refusal.detail.starts_with("synchronous") && refusal.detail.contains("public.log"));
        assert_eq!(
            decide(&source(Choices::default(), 1), &plain, &nothing, false),
            Ok(Vec::new())
        );
        let named = decide(
            &source(Choices::default(), 0),
            &facts("strict", &[]),
            &nothing,
            false,
        );
        assert_eq!(
            named,
            Ok(vec![Term::SendLargeObjects, Term::Level("strict".to_owned())])
        );
        let later = source(Choices::default(), 1);
        assert!(decide(&later, &facts("strict", &[]), &wish(Some(EVENTUAL), None), false).is_err());
    }

    #[test]
    fn an_upgrade_is_asked_nothing_but_the_next_join_is() {
        let queue = facts(EVENTUAL, &["public.leader"]);
        let first = source(Choices::default(), 0);
        assert_eq!(
            decide(&first, &queue, &Wish::default(), true),
            Ok(vec![Term::SendLargeObjects, Term::DeferLevel])
        );
        assert!(decide(&first, &queue, &wish(Some("strict"), None), true).is_err());
        let deferring = Choices {
            defers_level: true,
            ..Choices::default()
        };
        assert!(decide(&source(deferring, 1), &queue, &Wish::default(), false).is_err());
    }
}
