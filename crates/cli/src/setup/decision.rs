//! The decision of a container or a host: found a group, follow one, start, wait or refuse. It does no I/O.
//!
//! There is never a second cluster, because only the first peer founds, and only when each of the others has answered
//! that it is empty. Silence is no answer. Among copied volumes, the one with the most WAL takes the first peer's part.

use super::address::Address;
use crate::terminal::error::Error;

/// What a member's volume holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Empty,
    /// A server that pg_ha has not set up.
    Plain,
    /// The set-up of the group's first member has begun.
    Founding,
    /// The set-up of a standby or witness has begun.
    Following,
    Member,
    /// A member's volume that is to be detached from its group. It has moved if it had another address there.
    Copy {
        has_moved: bool,
    },
}

/// What a member says about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerState {
    pub(crate) address: Address,
    /// The first of its peers.
    pub(crate) founder: Address,
    pub(crate) stage: Stage,
    /// The system identifier of its data. A witness has none.
    pub(crate) cluster: Option<String>,
    /// For an empty member: a data directory elsewhere on its volume.
    pub(crate) remains: Option<String>,
    /// For a copy with usable data: the timeline and the position of its last WAL record.
    pub(crate) wal_end: Option<(u32, u64)>,
    /// It belongs to a group that copies have founded.
    pub(crate) is_detached: bool,
    /// It accepts commits.
    pub(crate) is_primary: bool,
    pub(crate) is_ready: bool,
    pub(crate) is_stopping: bool,
}

/// A peer, with its report or the reason why there is none.
pub(crate) type Answer = (Address, Result<PeerState, String>);

#[derive(Debug)]
pub(crate) enum Decision {
    Start,
    CreateGroup,
    /// Become a standby or witness in the group of this member.
    Follow(Address),
    /// With the reason.
    Wait(String),
    Refuse(Error),
}

/// What the member does next. `answers` has one entry for each other peer.
pub(crate) fn decide(own: &PeerState, answers: &[Answer]) -> Decision {
    let with_data = reports(answers).find(|peer| matches!(peer.stage, Stage::Member | Stage::Founding));
    match (own.stage, with_data) {
        (Stage::Member, _) => foreign_volume(own, answers).map_or(Decision::Start, Decision::Refuse),
        (Stage::Copy { has_moved }, _) => detach(own, answers, has_moved),
        (Stage::Plain | Stage::Founding, Some(peer)) => Decision::Refuse(
            Error::new("the volume holds a server that is no member of the peers' group")
                .detail(format!("Peer {} has a group already.", peer.address))
                .hint("Mount the right volume, or an empty one."),
        ),
        (Stage::Founding, None) => Decision::CreateGroup,
        (Stage::Plain, None) if own.address != own.founder => Decision::Refuse(
            Error::new("the volume holds a server that is no member of a group")
                .detail(format!("Only the first peer, {}, can adopt one.", own.founder))
                .hint("Give the volume to that member, and this one an empty volume."),
        ),
        (Stage::Empty | Stage::Following, Some(_)) | (Stage::Following, None) => follow(own, answers),
        (Stage::Empty | Stage::Plain, None) => found(own, answers),
    }
}

/// Like [`decide`], for peers that join the group of another site and never found one. `contact` is asked for a member
/// of that site. Only the first peer copies from there, so that the data crosses the link once.
pub(crate) fn decide_for_site(
    own: &PeerState,
    answers: &[Answer],
    contact: impl FnOnce() -> Option<Address>,
) -> Decision {
    match own.stage {
        Stage::Member | Stage::Copy { .. } => decide(own, answers),
        Stage::Plain | Stage::Founding => Decision::Refuse(
            Error::new("the volume holds a server that is no member of the other site's group")
                .hint("Mount an empty volume, or take PG_HA_STANDBY_OF out."),
        ),
        Stage::Empty | Stage::Following => match follow(own, answers) {
            Decision::Wait(why) if own.address == own.founder => {
                contact().map_or(Decision::Wait(why), Decision::Follow)
            }
            Decision::Wait(_) => Decision::Wait(format!(
                "{} is to copy the data from the other site first: {}",
                own.founder,
                describe(answers)
            )),
            decision => decision,
        },
    }
}

/// The peers that lead to a working primary: that one, or if it is at another site, the standbys that stream.
pub(crate) fn guides(answers: &[Answer]) -> impl Iterator<Item = &PeerState> {
    let has_primary = reports(answers).any(|peer| peer.is_primary);
    reports(answers)
        .filter(move |peer| peer.is_primary || !has_primary && peer.is_ready && peer.cluster.is_some())
}

pub(crate) fn reports(answers: &[Answer]) -> impl Iterator<Item = &PeerState> {
    answers.iter().filter_map(|(_, answer)| answer.as_ref().ok())
}

/// An error if more peers hold one other cluster than hold this member's. A tie is left to the group, which rejects a
/// server with another system identifier.
pub(crate) fn foreign_volume(own: &PeerState, answers: &[Answer]) -> Option<Error> {
    let cluster = own.cluster.as_ref()?;
    let clusters = || reports(answers).filter_map(|peer| peer.cluster.as_ref());
    let holders = |wanted: &String| clusters().filter(|held| *held == wanted).count();
    let other = clusters().find(|other| holders(other) > holders(cluster) + 1)?;
    Some(
        Error::new("the volume belongs to another cluster")
            .detail(format!(
                "Its system identifier is {cluster}, and that of the peers is {other}."
            ))
            .hint("Mount the right volume, or an empty one."),
    )
}

fn follow(own: &PeerState, answers: &[Answer]) -> Decision {
    if let Some(error) = foreign_volume(own, answers) {
        return Decision::Refuse(error);
    }
    // A primary on the wrong volume must not hand its data on.
    let is_undisputed = |primary: &&PeerState| {
        let clusters = reports(answers).filter_map(|peer| peer.cluster.as_ref());
        let (same, other): (Vec<_>, Vec<_>) =
            clusters.partition(|held| Some(*held) == primary.cluster.as_ref());
        same.len() > other.len()
    };
    match guides(answers).find(is_undisputed) {
        Some(guide) => Decision::Follow(guide.address.clone()),
        None if guides(answers).next().is_some() => {
            Decision::Wait("the peers hold different clusters".to_owned())
        }
        None => Decision::Wait(format!("the group has no primary yet: {}", describe(answers))),
    }
}

fn found(own: &PeerState, answers: &[Answer]) -> Decision {
    if own.address != own.founder {
        return Decision::Wait(format!(
            "{} is to found the group: {}",
            own.founder,
            describe(answers)
        ));
    }
    let is_empty = |(_, answer): &Answer| answer.as_ref().is_ok_and(|peer| peer.stage == Stage::Empty);
    if !answers.iter().all(is_empty) {
        return Decision::Wait(format!(
            "a group is founded only when all peers answer that they are empty: {}",
            describe(answers)
        ));
    }
    other_list(own, answers).unwrap_or(Decision::CreateGroup)
}

fn other_list(own: &PeerState, answers: &[Answer]) -> Option<Decision> {
    let peer = reports(answers).find(|peer| peer.founder != own.founder)?;
    Some(Decision::Wait(format!(
        "the lists of peers differ: that of {} begins with {}",
        peer.address, peer.founder
    )))
}

/// An error if some member's volume has data in another place, beside which an empty database must not be founded.
pub(crate) fn remains(own: &PeerState, answers: &[Answer]) -> Option<Error> {
    let mut all = std::iter::once(own).chain(reports(answers));
    let (member, path) = all.find_map(|member| Some((&member.address, member.remains.as_ref()?)))?;
    Some(
        Error::new("cannot found an empty cluster, because a volume holds another")
            .detail(format!("Member {member} has the data directory \"{path}\"."))
            .hint("To adopt it, give that volume to the first peer, and set PGDATA to the directory or move its files there. If you do not need it, remove it."),
    )
}

/// A copy founds the new group, or gives up its data for that of the founder. It does neither beside the original.
fn detach(own: &PeerState, answers: &[Answer], has_moved: bool) -> Decision {
    let is_foreign =
        |peer: &&PeerState| own.cluster.is_some() && peer.cluster.is_some() && peer.cluster != own.cluster;
    if let Some(peer) = reports(answers).find(is_foreign) {
        return Decision::Refuse(
            Error::new("the volumes are copies of different clusters")
                .detail(format!("That of {} has another system identifier.", peer.address))
                .hint("Mount the volumes of one group, or empty ones."),
        );
    }
    if reports(answers).any(|peer| peer.is_detached) {
        return follow(own, answers);
    }
    match reports(answers).find(|peer| peer.stage == Stage::Member) {
        Some(_) if !has_moved => return Decision::Start,
        Some(peer) => {
            return Decision::Refuse(
                Error::new("cannot detach the volume, because its peers are not copies")
                    .detail(format!("Peer {} runs as a member of its group.", peer.address))
                    .hint("List only the copies in PG_HA_PEERS. To join those peers, start with an empty volume."),
            );
        }
        None => {}
    }
    let is_waiting = |(_, answer): &Answer| {
        answer
            .as_ref()
            .is_ok_and(|peer| matches!(peer.stage, Stage::Copy { .. } | Stage::Empty))
    };
    if !answers.iter().all(is_waiting) {
        return Decision::Wait(format!(
            "copies are detached only when all peers answer, so that the newest data is kept: {}",
            describe(answers)
        ));
    }
    let candidates = std::iter::once(own).chain(reports(answers));
    let newest = candidates
        .filter(|copy| copy.wal_end.is_some())
        .max_by_key(|copy| {
            (
                copy.wal_end,
                copy.address == own.founder,
                copy.address.to_string(),
            )
        });
    other_list(own, answers).unwrap_or_else(|| match newest {
        Some(copy) if copy.address == own.address => Decision::CreateGroup,
        Some(copy) => Decision::Wait(format!(
            "{} has the newest data, and is to found the group",
            copy.address
        )),
        None => Decision::Wait("no volume has usable data".to_owned()),
    })
}

fn describe(answers: &[Answer]) -> String {
    let describe = |(peer, answer): &Answer| {
        let state = match answer.as_ref().map(|report| report.stage) {
            Ok(Stage::Empty) => "is empty",
            Ok(Stage::Plain) => "has a server that is no member",
            Ok(Stage::Founding) => "is founding the group",
            Ok(Stage::Following) => "is being set up",
            Ok(Stage::Member) => "is a member",
            Ok(Stage::Copy { .. }) => "has a copy",
            Err(why) => why,
        };
        format!("{peer} {state}")
    };
    answers.iter().map(describe).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const STAGES: [Stage; 6] = [
        Stage::Copy { has_moved: true },
        Stage::Empty,
        Stage::Plain,
        Stage::Founding,
        Stage::Following,
        Stage::Member,
    ];

    fn address(host: &str) -> Address {
        Address::parse(host, 5432).unwrap()
    }

    pub(crate) fn report(host: &str, stage: Stage) -> PeerState {
        PeerState {
            address: address(host),
            founder: address("a"),
            stage,
            cluster: (stage == Stage::Member).then(|| "1".to_owned()),
            remains: None,
            wal_end: None,
            is_detached: false,
            is_primary: false,
            is_ready: false,
            is_stopping: false,
        }
    }

    fn member(host: &str, cluster: &str, is_primary: bool) -> PeerState {
        PeerState {
            cluster: Some(cluster.to_owned()),
            is_primary,
            ..report(host, Stage::Member)
        }
    }

    fn answer(report: PeerState) -> Answer {
        (report.address.clone(), Ok(report))
    }

    fn silent(host: &str) -> Answer {
        (address(host), Err("does not resolve".to_owned()))
    }

    #[test]
    fn an_empty_member_founds_only_as_the_first_of_peers_that_are_all_empty() {
        let possible = |host: &str| {
            let reports = STAGES.map(|stage| answer(report(host, stage)));
            [&reports[..], &[silent(host), answer(member(host, "1", true))]].concat()
        };
        let mut founded = Vec::new();
        for (own, others) in [("a", ["b", "c"]), ("b", ["a", "c"]), ("d", ["a", "b"])] {
            for first in possible(others[0]) {
                for second in possible(others[1]) {
                    let answers = [first.clone(), second];
                    if let Decision::CreateGroup = decide(&report(own, Stage::Empty), &answers) {
                        founded.push(format!("{own}: {}", describe(&answers)));
                    }
                }
            }
        }
        assert_eq!(founded, ["a: b:5432 is empty; c:5432 is empty"]);
    }

    #[test]
    fn two_members_that_each_come_first_in_their_own_list_both_wait() {
        let (a, mut b) = (report("a", Stage::Empty), report("b", Stage::Empty));
        b.founder = address("b");
        for (own, other) in [(&a, &b), (&b, &a)] {
            let decision = decide(own, &[answer(other.clone())]);
            assert!(matches!(decision, Decision::Wait(why) if why.contains("differ")));
        }
    }

    #[test]
    fn the_first_peer_follows_after_it_has_lost_its_volume() {
        let own = report("a", Stage::Empty);
        let decision = decide(&own, &[silent("b"), answer(member("c", "1", true))]);
        assert!(matches!(decision, Decision::Follow(primary) if primary.host == "c"));
        let decision = decide(&own, &[silent("b"), answer(member("c", "1", false))]);
        assert!(matches!(decision, Decision::Wait(why) if why.contains("b:5432 does not resolve")));
    }

    #[test]
    fn only_the_first_peer_of_a_site_copies_across_the_link_and_none_founds() {
        let decision = |own, answers: &[Answer]| {
            decide_for_site(&report(own, Stage::Empty), answers, || Some(address("far")))
        };
        let empty = |host| answer(report(host, Stage::Empty));
        assert!(matches!(decision("a", &[empty("b")]), Decision::Follow(from) if from.host == "far"));
        assert!(matches!(decision("b", &[empty("a")]), Decision::Wait(_)));
        let standby = [answer(PeerState {
            is_ready: true,
            ..member("c", "1", false)
        })];
        for own in ["a", "b"] {
            assert!(matches!(decision(own, &standby), Decision::Follow(from) if from.host == "c"));
            let after_a_switch = decide(&report(own, Stage::Empty), &standby);
            assert!(matches!(after_a_switch, Decision::Follow(from) if from.host == "c"));
        }
    }

    #[test]
    fn a_disputed_primary_is_not_followed() {
        let answers = [answer(member("b", "2", true)), answer(member("c", "1", false))];
        assert!(matches!(
            decide(&report("a", Stage::Empty), &answers),
            Decision::Wait(_)
        ));
    }

    #[test]
    fn a_member_starts_unless_its_volume_is_outvoted() {
        let own = member("a", "1", false);
        let starts = |answers: &[Answer]| matches!(decide(&own, answers), Decision::Start);
        assert!(starts(&[silent("b"), silent("c")]));
        assert!(starts(&[answer(member("b", "2", true)), silent("c")]));
        assert!(starts(&[
            answer(member("b", "2", true)),
            answer(member("c", "1", false))
        ]));
        assert!(!starts(&[
            answer(member("b", "2", true)),
            answer(member("c", "2", false))
        ]));
    }

    #[test]
    fn a_plain_server_is_adopted_by_the_founder_of_empty_peers_alone() {
        let decision = |own, peer| decide(&report(own, Stage::Plain), &[peer]);
        assert!(matches!(
            decision("a", answer(report("b", Stage::Empty))),
            Decision::CreateGroup
        ));
        assert!(matches!(decision("a", silent("b")), Decision::Wait(_)));
        assert!(matches!(
            decision("a", answer(member("b", "1", false))),
            Decision::Refuse(_)
        ));
        assert!(matches!(
            decision("b", answer(report("a", Stage::Empty))),
            Decision::Refuse(_)
        ));
    }

    #[test]
    fn an_interrupted_set_up_continues_as_it_began() {
        assert!(matches!(
            decide(&report("a", Stage::Founding), &[silent("b")]),
            Decision::CreateGroup
        ));
        let empty = [answer(report("b", Stage::Empty))];
        assert!(matches!(
            decide(&report("a", Stage::Following), &empty),
            Decision::Wait(_)
        ));
    }

    #[test]
    fn data_on_any_volume_keeps_empty_members_from_starting_over() {
        let (own, mut peer) = (report("a", Stage::Empty), report("b", Stage::Empty));
        assert!(remains(&own, &[answer(peer.clone())]).is_none());
        peer.remains = Some("/volume/pgdata".to_owned());
        assert!(remains(&own, &[answer(peer.clone())]).is_some() && remains(&peer, &[]).is_some());
    }

    fn copy(host: &str, wal_end: Option<(u32, u64)>) -> PeerState {
        PeerState {
            stage: Stage::Copy { has_moved: true },
            wal_end,
            ..member(host, "1", false)
        }
    }

    #[test]
    fn the_copy_with_the_newest_data_founds_when_all_have_answered() {
        for (ends, founder) in [
            ([Some((1, 9)), Some((2, 5)), Some((2, 4))], "b"),
            ([Some((1, 9)); 3], "a"),
            ([None, Some((1, 9)), Some((1, 9))], "c"),
            ([None; 3], ""),
        ] {
            let copies = [copy("a", ends[0]), copy("b", ends[1]), copy("c", ends[2])];
            for own in &copies {
                let others = copies.iter().filter(|copy| *copy != own).cloned();
                let mut answers: Vec<Answer> = others.map(answer).collect();
                assert_eq!(
                    matches!(decide(own, &answers), Decision::CreateGroup),
                    own.address.host == founder
                );
                answers.push(silent("d"));
                assert!(matches!(decide(own, &answers), Decision::Wait(_)));
            }
        }
    }

    #[test]
    fn a_copy_gives_up_its_data_only_for_a_detached_copy_of_them() {
        let decision = |has_moved, cluster, is_detached| {
            let own = PeerState {
                stage: Stage::Copy { has_moved },
                ..copy("a", Some((1, 9)))
            };
            let primary = PeerState {
                is_detached,
                ..member("b", cluster, true)
            };
            decide(&own, &[answer(primary)])
        };
        assert!(matches!(decision(true, "1", true), Decision::Follow(_)));
        assert!(matches!(decision(true, "2", true), Decision::Refuse(_)));
        assert!(matches!(decision(true, "1", false), Decision::Refuse(_)));
        assert!(matches!(decision(false, "1", false), Decision::Start));
    }
}
