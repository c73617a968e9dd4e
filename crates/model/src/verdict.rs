//! The verdict on a group: whether writes work, since when not, and the one thing to do. It follows from what one member
//! sees now, and what that cannot see is unknown.

use crate::text::{duration, shell_word};

/// The advice for a group whose failover is paused.
pub const RESUME: &str = "Turn automatic failover on again: pg_ha resume";

/// A member of the group, as in `ha.status`.
#[derive(Debug, Clone, Default)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// Its state.
    pub state: String,
    /// It is the primary, as far as is known.
    pub is_primary: bool,
    /// The verdict is this member's.
    pub is_local: bool,
    /// It counts for the majority.
    pub votes: bool,
    /// Commits wait for it, or for any of several.
    pub is_awaited: bool,
    /// It is stalled, and flushes no WAL either.
    pub is_flush_stalled: bool,
    /// It has damaged pages.
    pub is_damaged: bool,
    /// It refuses writes because its disk is full of WAL.
    pub is_full: bool,
    /// The seconds since it was heard of.
    pub silent_for: Option<f64>,
}

impl Member {
    fn is_absent(&self) -> bool {
        ["unreachable", "unknown"].contains(&self.state.as_str())
    }

    fn confirms(&self) -> bool {
        ["streaming", "catching up", "stalled"].contains(&self.state.as_str()) && !self.is_flush_stalled
    }

    fn works(&self) -> bool {
        ["running", "streaming", "delayed"].contains(&self.state.as_str())
    }
}

/// Something that is wrong, as a clause, and what to do about it, as a sentence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Concern {
    /// What is wrong.
    pub what: String,
    /// What to do.
    pub advice: String,
}

impl Concern {
    /// The fault of the subscription of `node` to `provider`, by its `status` in `ha.status_subscriptions`.
    pub fn of_subscription(
        node: &str,
        provider: &str,
        status: &str,
        has_quarantine: bool,
    ) -> Option<Concern> {
        let fault = match status {
            "down" | "disabled" => format!("is {status}"),
            "failed" => "has failed".to_owned(),
            _ if has_quarantine => "has changes in quarantine".to_owned(),
            _ => return None,
        };
        Some(Concern {
            what: format!("the subscription of {node} from {provider} {fault}"),
            advice: format!("Run pg_ha doctor on {node}."),
        })
    }

    /// A strict database's token is with the group `holder`, whose subscription has this `status`.
    pub fn of_token(holder: &str, status: &str) -> Option<Concern> {
        let advice = match status {
            "down" => format!(
                "Bring that group or its link back; only if it is gone for good, run pg_ha part --group --force {}",
                shell_word(holder)
            ),
            "disabled" | "failed" => "Run pg_ha doctor.".to_owned(),
            _ => return None,
        };
        let what = format!("the token is with group {holder}, from which no changes arrive");
        Some(Concern { what, advice })
    }

    /// A strict database's token is here, but the others may have removed this group while it was down.
    pub fn of_first_contact() -> Concern {
        Concern {
            what: "the group has restarted, and has not heard from the others since".to_owned(),
            advice: "Restore the link; only if they have not removed it, call ha.node_accept_writes()."
                .to_owned(),
        }
    }
}

/// What a member knows.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// The members of its own group.
    pub members: Vec<Member>,
    /// How many standbys a commit waits for at least, if it waits for any.
    pub least_standbys: usize,
    /// Automatic failover is paused.
    pub is_paused: bool,
    /// A forced promotion has left this member behind.
    pub is_left_behind: bool,
    /// Why the group takes no writes although it has a primary.
    pub closed_gate: Option<Concern>,
    /// The worst fault beyond the members, such as a stopped subscription.
    pub other: Option<Concern>,
}

/// What becomes of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writes {
    /// It commits.
    Accepted,
    /// Its commit hangs.
    Wait,
    /// It gets an error, or no server.
    Refused,
    /// This member cannot tell.
    Unknown,
}

impl Writes {
    /// Its name for programs.
    pub fn as_str(self) -> &'static str {
        match self {
            Writes::Accepted => "accepted",
            Writes::Wait => "wait",
            Writes::Refused => "refused",
            Writes::Unknown => "unknown",
        }
    }
}

/// The verdict.
#[derive(Debug, Clone, PartialEq)]
pub struct Verdict {
    /// What becomes of a write.
    pub writes: Writes,
    /// For how many seconds that has been so, if writes do not work and it is known.
    pub lasted: Option<f64>,
    /// None if all is well.
    pub concern: Option<Concern>,
}

impl Verdict {
    /// The verdict of a member that cannot tell.
    pub fn unknown(why: String, advice: &str) -> Verdict {
        trouble(Writes::Unknown, None, why, advice)
    }

    /// The sentence without the advice.
    pub fn summary(&self) -> String {
        let head = match (self.writes, self.lasted.map(duration)) {
            (Writes::Accepted, _) => "Writes are accepted".to_owned(),
            (Writes::Wait, None) => "Writes WAIT".to_owned(),
            (Writes::Wait, Some(time)) => format!("Writes WAIT, for {time} now"),
            (Writes::Refused, None) => "Writes are REFUSED".to_owned(),
            (Writes::Refused, Some(time)) => format!("Writes are REFUSED, for {time} now"),
            (Writes::Unknown, None) => "Whether writes work is UNKNOWN".to_owned(),
            (Writes::Unknown, Some(time)) => format!("Whether writes work is UNKNOWN, for {time} now"),
        };
        match &self.concern {
            None => format!("{head}."),
            Some(concern) if self.writes == Writes::Accepted => format!("{head}, but {}.", concern.what),
            Some(concern) => format!("{head}: {}.", concern.what),
        }
    }

    /// The one thing to do.
    pub fn advice(&self) -> Option<&str> {
        self.concern.as_ref().map(|concern| concern.advice.as_str())
    }
}

fn trouble(writes: Writes, lasted: Option<f64>, what: String, advice: impl Into<String>) -> Verdict {
    let advice = advice.into();
    Verdict {
        writes,
        lasted,
        concern: Some(Concern { what, advice }),
    }
}

fn either(members: &[&Member]) -> String {
    Vec::from_iter(members.iter().map(|member| member.name.as_str())).join(" or ")
}

/// The seconds since the last of these was heard of, if all are absent.
fn silence(members: &[&Member]) -> Option<f64> {
    let times = members.iter().map(|it| it.silent_for.filter(|_| it.is_absent()));
    times.collect::<Option<Vec<f64>>>()?.into_iter().reduce(f64::min)
}

/// Judges a group.
pub fn judge(facts: &Facts) -> Verdict {
    let Some(local) = facts.members.iter().find(|member| member.is_local) else {
        let what = "this server does not know its group".to_owned();
        return trouble(Writes::Unknown, None, what, "Run pg_ha doctor.");
    };
    if facts.is_left_behind {
        let what = format!("a forced promotion has left {} behind", local.name);
        return trouble(
            Writes::Unknown,
            None,
            what,
            "Run pg_ha status on the new primary.",
        );
    }
    let voters = facts.members.iter().filter(|member| member.votes);
    let absent: Vec<&Member> = voters.clone().filter(|member| member.is_absent()).collect();
    let is_fenced = local.is_primary && local.state == "fenced";
    if local.state == "isolated" || is_fenced && 2 * absent.len() >= voters.clone().count() {
        // The others can go on without this member only if they are a majority.
        let writes = if 2 * absent.len() > voters.count() {
            Writes::Unknown
        } else {
            Writes::Refused
        };
        let what = format!("{} reaches no majority", local.name);
        let advice = format!("Start {}; if it runs, run pg_ha status there.", either(&absent));
        return trouble(writes, silence(&absent), what, advice);
    }
    match facts.members.iter().find(|member| member.is_primary) {
        Some(primary) if ["running", "fenced"].contains(&primary.state.as_str()) => {
            with_primary(facts, primary)
        }
        Some(primary) if primary.state == "stalled" => {
            let what = format!("the primary {} is stalled", primary.name);
            trouble(Writes::Unknown, None, what, "See its last_error, and its host.")
        }
        primary => without_primary(facts, primary),
    }
}

fn without_primary(facts: &Facts, last: Option<&Member>) -> Verdict {
    let what = last.map_or_else(
        || "the group has no primary".to_owned(),
        |last| format!("the primary {} is {}", last.name, last.state),
    );
    let gone = facts.members.iter().filter(|it| it.votes && it.is_absent());
    let gone: Vec<&Member> = gone.collect();
    let advice = if facts.is_paused {
        RESUME.to_owned()
    } else if gone.is_empty() {
        "Wait for the change of primary.".to_owned()
    } else {
        format!("Wait for the failover; if none comes, start {}.", either(&gone))
    };
    trouble(Writes::Refused, silence(&gone), what, advice)
}

fn with_primary(facts: &Facts, primary: &Member) -> Verdict {
    let awaited = facts.members.iter().filter(|member| member.is_awaited);
    let (working, failed): (Vec<&Member>, Vec<&Member>) = awaited.partition(|member| member.confirms());
    let lacks_standbys = !failed.is_empty() && working.len() < facts.least_standbys.max(1);
    let repair = || format!("Start or repair {}.", either(&failed));
    if let Some(gate) = facts.closed_gate.clone() {
        return trouble(Writes::Refused, None, gate.what, gate.advice);
    }
    if primary.state == "fenced" {
        let what = format!("the primary {} is fenced", primary.name);
        return if lacks_standbys {
            trouble(Writes::Refused, silence(&failed), what, repair())
        } else {
            trouble(Writes::Refused, None, what, "Wait for the change of primary.")
        };
    }
    if primary.is_full {
        let what = format!("the disk of {} is full of WAL", primary.name);
        return trouble(
            Writes::Refused,
            None,
            what,
            "Repair the archive of the backups, or free some space.",
        );
    }
    if lacks_standbys {
        let what = "too few standbys confirm commits".to_owned();
        return trouble(Writes::Wait, silence(&failed), what, repair());
    }
    let paused = facts.is_paused.then(|| Concern {
        what: "automatic failover is paused".to_owned(),
        advice: RESUME.to_owned(),
    });
    let faulty = facts.members.iter().filter(|member| !member.works());
    Verdict {
        writes: Writes::Accepted,
        lasted: None,
        concern: (faulty.max_by_key(|member| member.votes).map(concern_of))
            .or_else(|| facts.members.iter().find(|it| it.is_damaged).map(damage_of))
            .or_else(|| facts.other.clone())
            .or(paused),
    }
}

fn damage_of(member: &Member) -> Concern {
    let name = &member.name;
    Concern {
        what: format!("{name} has damaged pages"),
        advice: if member.is_primary {
            "Run pg_ha doctor.".to_owned()
        } else {
            format!("Run pg_ha reinit {name}.")
        },
    }
}

fn concern_of(member: &Member) -> Concern {
    let name = &member.name;
    let advice = match member.state.as_str() {
        _ if member.is_absent() => format!("Start {name}, or remove it with pg_ha part."),
        "stalled" | "failing" | "detached" => "Run pg_ha doctor.".to_owned(),
        _ => "Wait for it.".to_owned(),
    };
    Concern {
        what: format!("{name} is {}", member.state),
        advice,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A group whose first member is the primary, as member `local` sees it. The absent ones were lost one by one.
    fn group(local: usize, states: &[&str]) -> Facts {
        let member = |(index, state): (usize, &&str)| Member {
            name: format!("n{}", index + 1),
            state: (*state).to_owned(),
            is_primary: index == 0,
            is_local: index + 1 == local,
            votes: true,
            is_awaited: index > 0,
            silent_for: Some(50.0 - 10.0 * index as f64),
            ..Member::default()
        };
        Facts {
            members: states.iter().enumerate().map(member).collect(),
            ..Facts::default()
        }
    }

    fn line(facts: &Facts) -> String {
        let verdict = judge(facts);
        format!("{} {}", verdict.summary(), verdict.advice().unwrap_or("-"))
    }

    #[test]
    fn each_outage_has_its_verdict() {
        for (local, states, wanted) in [
            (
                2,
                &["running", "streaming", "streaming"][..],
                "Writes are accepted. -",
            ),
            (
                1,
                &["running", "streaming", "unreachable"],
                "Writes are accepted, but n3 is unreachable. Start n3, or remove it with pg_ha part.",
            ),
            (
                1,
                &["running", "detached", "unreachable"],
                "Writes WAIT: too few standbys confirm commits. Start or repair n2 or n3.",
            ),
            (
                2,
                &["unreachable", "detached", "detached"],
                "Writes are REFUSED, for 50 s now: the primary n1 is unreachable. Wait for the failover; if none comes, \
                 start n1.",
            ),
            (
                1,
                &["fenced", "unreachable", "unreachable"],
                "Whether writes work is UNKNOWN, for 30 s now: n1 reaches no majority. Start n2 or n3; if it runs, run \
                 pg_ha status there.",
            ),
            (
                2,
                &["unreachable", "isolated"],
                "Writes are REFUSED, for 50 s now: n2 reaches no majority. Start n1; if it runs, run pg_ha status there.",
            ),
        ] {
            assert_eq!(line(&group(local, states)), wanted);
        }
    }

    #[test]
    fn a_standby_confirms_commits_until_its_flush_stalls() {
        let mut facts = group(1, &["running", "stalled", "stalled"]);
        assert_eq!(judge(&facts).writes, Writes::Accepted);
        facts.members[1].is_flush_stalled = true;
        assert_eq!(judge(&facts).writes, Writes::Accepted);
        facts.least_standbys = 2;
        assert_eq!(judge(&facts).writes, Writes::Wait);
    }

    #[test]
    fn damage_is_a_concern_and_a_full_disk_an_outage() {
        let mut facts = group(2, &["running", "streaming", "streaming"]);
        facts.members[2].is_damaged = true;
        assert_eq!(
            line(&facts),
            "Writes are accepted, but n3 has damaged pages. Run pg_ha reinit n3."
        );
        facts.members[0].is_full = true;
        assert_eq!(
            judge(&facts).summary(),
            "Writes are REFUSED: the disk of n1 is full of WAL."
        );
    }

    #[test]
    fn only_a_holder_that_cannot_be_reached_may_be_gone() {
        let advice = |status| Concern::of_token("eu", status).map(|concern| concern.advice);
        assert!(advice("down").is_some_and(|text| text.ends_with("pg_ha part --group --force eu")));
        assert_eq!(advice("failed").as_deref(), Some("Run pg_ha doctor."));
        assert_eq!(advice("replicating"), None);
    }

    #[test]
    fn a_pause_is_the_thing_to_undo() {
        let mut facts = group(2, &["unreachable", "detached", "detached"]);
        facts.is_paused = true;
        assert_eq!(judge(&facts).advice(), Some(RESUME));
    }
}
