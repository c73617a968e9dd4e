//! How a standalone router chooses its group, its primary and their addresses.
#![allow(clippy::unwrap_used, reason = "a test")]

use pg_ha_router_api::standalone::GroupView;
use pg_ha_router_api::topology::{Member, Moved, Role, Topology};
use pg_ha_routing::balance::{self, Demand};
use pg_ha_routing::discovery::{Discovery, Endpoint, Fault, Seeds};
use pg_ha_routing::wire::SqlError;

const SECOND: u64 = 1_000_000;

fn seeds(parameters: &[(&str, &str)]) -> Result<Seeds, String> {
    Seeds::from_parameters(parameters.iter().copied())
}

fn given(hosts: &str) -> Discovery {
    Discovery::new(seeds(&[("host", hosts)]).unwrap())
}

fn at(host: &str) -> Endpoint {
    seeds(&[("host", host)]).unwrap().endpoints.remove(0)
}

/// The view of member `local` of a group of three, whose own addresses are the group's name and their ids.
fn view(group: &str, local: u32, epoch: (u32, u64), primary: Option<u32>) -> GroupView {
    let member = |id| Member {
        id,
        host: format!("{group}{id}"),
        port: 5432,
        role: if primary == Some(id) {
            Role::Primary
        } else {
            Role::Standby
        },
        reachable: true,
        ..Member::default()
    };
    GroupView {
        system_identifier: group.bytes().map(u64::from).sum(),
        topology: Topology {
            group: group.to_owned(),
            epoch,
            local,
            primary,
            members: (1..=3).map(member).collect(),
            ..Topology::default()
        },
        ..GroupView::default()
    }
}

fn answer(discovery: &mut Discovery, host: &str, view: GroupView, now: u64) {
    discovery.note_view(Some(&at(host)), view, now).unwrap();
    discovery.update(now);
}

fn fail(discovery: &mut Discovery, host: &str, fault: Fault, now: u64) {
    discovery.note_fault(&at(host), fault, SqlError::new("55000", host), now);
    discovery.update(now);
}

fn primary(discovery: &Discovery) -> Option<&str> {
    discovery.primary(b"shop").map(|member| member.host.as_str())
}

#[test]
fn the_generation_wins_then_the_epoch_and_it_never_goes_back() {
    let mut discovery = given("a1");
    answer(&mut discovery, "a1", view("a", 1, (1, 7), Some(1)), 0);
    answer(&mut discovery, "a2", view("a", 2, (1, 8), Some(2)), 0);
    assert_eq!(primary(&discovery), Some("a2"));
    answer(&mut discovery, "a3", view("a", 3, (2, 1), Some(3)), 0);
    answer(&mut discovery, "a2", view("a", 2, (1, 9), Some(2)), 0);
    assert_eq!(primary(&discovery), Some("a3"));
    fail(&mut discovery, "a3", Fault::Down, 0);
    assert_eq!(primary(&discovery), None);
}

#[test]
fn a_standby_that_misses_the_primary_has_the_router_ask_that() {
    let mut discovery = given("a1");
    answer(&mut discovery, "a1", view("a", 1, (1, 1), Some(1)), 0);
    assert!(discovery.is_spared(&at("a1"), b"shop", 0) && !discovery.is_spared(&at("a2"), b"shop", 0));
    answer(&mut discovery, "a2", view("a", 2, (1, 1), None), 0);
    assert!(primary(&discovery) == Some("a1") && !discovery.is_spared(&at("a1"), b"shop", 0));
    answer(&mut discovery, "a2", view("a", 2, (1, 1), None), 2 * SECOND);
    assert_eq!(primary(&discovery), None);
}

#[test]
fn a_standby_that_is_left_alone_gets_reads_for_a_while() {
    let mut discovery = given("a1");
    answer(&mut discovery, "a1", view("a", 1, (1, 1), Some(1)), 0);
    fail(&mut discovery, "a1", Fault::Down, 0);
    for (state, seconds, wanted) in [
        ("catching up", 2, None),
        ("isolated", 2, Some(3)),
        ("isolated", 11, None),
    ] {
        let mut alone = view("a", 3, (1, 1), None);
        for member in &mut alone.topology.members {
            (member.state, member.weight) = (state.to_owned(), 100);
        }
        answer(&mut discovery, "a3", alone, seconds * SECOND);
        let chosen = balance::choose(discovery.topology(), Demand::default(), 0, |_| true);
        assert_eq!(chosen.map(|member| member.id), wanted);
    }
}

#[test]
fn a_given_address_comes_first_while_it_works() {
    let mut discovery = given("outer");
    answer(&mut discovery, "outer", view("a", 1, (1, 1), Some(1)), 0);
    assert_eq!(discovery.endpoints(), ["outer", "a2", "a3"].map(at));
    answer(&mut discovery, "a2", view("a", 2, (1, 1), Some(1)), 0);
    fail(&mut discovery, "outer", Fault::Down, 0);
    assert_eq!(primary(&discovery), Some("a1"));

    let mut local = view("a", 2, (1, 1), Some(1));
    local.topology.members[0].host = "127.0.0.1".to_owned();
    local.topology.members.pop();
    answer(&mut discovery, "a2", local, 0);
    assert_eq!(discovery.endpoints(), ["outer", "a2"].map(at));
}

#[test]
fn addresses_of_two_groups_need_a_majority() {
    let mut discovery = given("b1,a1,a2");
    answer(&mut discovery, "b1", view("b", 1, (1, 9), Some(1)), 0);
    answer(&mut discovery, "a1", view("a", 1, (1, 1), Some(1)), 0);
    assert_eq!(discovery.next_check(b"shop", 0, 0), Ok(None));
    discovery.update(SECOND);
    let detail = discovery.next_check(b"shop", 0, SECOND).unwrap_err().detail;
    assert!(detail.contains("b1:5432 belongs to group \"b\"") && detail.contains("a1:5432"));
    answer(&mut discovery, "a2", view("a", 2, (1, 1), Some(1)), SECOND);
    assert_eq!(primary(&discovery), Some("a1"));
    assert!(
        discovery
            .note_view(None, view("b", 1, (1, 9), Some(1)), SECOND)
            .is_err()
    );
}

#[test]
fn a_slow_server_may_still_contradict_the_first() {
    for (seconds, wanted) in [(9, None), (10, Some("b1"))] {
        let mut discovery = given("b1,a1");
        discovery.note_open(&at("a1"), 0);
        for second in 0..=seconds {
            answer(
                &mut discovery,
                "b1",
                view("b", 1, (1, 1), Some(1)),
                second * SECOND,
            );
        }
        assert_eq!(primary(&discovery), wanted);
    }
}

#[test]
fn a_login_goes_to_one_address_at_a_time() {
    let mut discovery = given("x,y");
    let next = |discovery: &Discovery, since| discovery.next_check(b"shop", since, 9);
    assert_eq!(next(&discovery, 1), Ok(Some(at("x"))));
    fail(&mut discovery, "x", Fault::Refused, 1);
    assert_eq!(next(&discovery, 2), Ok(Some(at("y"))));
    fail(&mut discovery, "y", Fault::Down, 2);
    fail(&mut discovery, "x", Fault::Unfit, 2);
    assert_eq!(next(&discovery, 2), Ok(None));
    fail(&mut discovery, "y", Fault::Unfit, 3);
    assert_eq!(next(&discovery, 2).unwrap_err().message, "x");
    assert_eq!(next(&discovery, 4), Ok(Some(at("y"))));
}

#[test]
fn moved_clients_follow_the_other_group_after_the_first_has_gone() {
    let (mut discovery, mut moved) = (given("a1"), view("a", 1, (1, 1), Some(1)));
    moved.topology.moved = Some(Box::new(Moved {
        database: b"shop".to_vec(),
        more: Vec::new(),
        has_all: false,
        to: view("b", 0, (0, 0), None).topology,
    }));
    answer(&mut discovery, "a1", moved, 0);
    assert_eq!(discovery.next_check(b"shop", 0, 0), Ok(Some(at("b1"))));
    answer(&mut discovery, "b1", view("b", 1, (1, 1), Some(1)), 0);
    assert_eq!(discovery.primary(b"other").unwrap().host, "a1");
    fail(&mut discovery, "a1", Fault::Down, 0);
    answer(&mut discovery, "b2", view("b", 2, (1, 2), Some(2)), 0);
    assert_eq!(primary(&discovery), Some("b2"));
}

#[test]
fn a_later_database_is_looked_for_in_the_new_group_once_the_old_one_has_parted_and_stopped() {
    let (mut discovery, mut moved) = (given("a1"), view("a", 1, (1, 1), Some(1)));
    moved.topology.moved = Some(Box::new(Moved {
        database: b"shop".to_vec(),
        to: view("b", 0, (0, 0), None).topology,
        ..Moved::default()
    }));
    let new = |is_only_group| GroupView {
        is_only_group,
        ..view("b", 1, (1, 1), Some(1))
    };
    answer(&mut discovery, "a1", moved, 0);
    answer(&mut discovery, "b1", new(true), 0);
    assert_eq!(discovery.next_check(b"later", 0, 0), Ok(Some(at("a1"))));
    for old in ["a1", "a2", "a3"] {
        fail(&mut discovery, old, Fault::Down, 0);
    }
    assert_eq!(discovery.next_check(b"later", 0, 0), Ok(Some(at("b1"))));
    answer(&mut discovery, "b1", new(false), 0);
    assert!(discovery.primary(b"later").is_none(), "the old group may be back");
}

#[test]
fn a_group_of_one_is_reached_at_the_address_that_the_first_group_names() {
    let (mut discovery, mut moved) = (given("a1"), view("a", 1, (1, 1), Some(1)));
    let mut single = view("b", 1, (1, 1), Some(1));
    single.topology.members.truncate(1);
    moved.topology.moved = Some(Box::new(Moved {
        database: b"shop".to_vec(),
        more: Vec::new(),
        has_all: false,
        to: single.topology.clone(),
    }));
    single.topology.members[0].host.clear();
    answer(&mut discovery, "a1", moved, 0);
    answer(&mut discovery, "b1", single, 0);
    assert_eq!(primary(&discovery), Some("b1"));
    fail(&mut discovery, "b1", Fault::Down, 0);
    assert!(discovery.endpoints().contains(&at("b1")));
}

#[test]
fn a_refused_login_says_nothing_about_the_primary() {
    let mut discovery = given("a1");
    answer(&mut discovery, "a1", view("a", 1, (1, 1), Some(1)), 0);
    fail(&mut discovery, "a1", Fault::Refused, 60 * SECOND);
    assert_eq!(primary(&discovery), Some("a1"));
    discovery.forget_outdated(60 * SECOND);
    discovery.update(60 * SECOND);
    assert_eq!(primary(&discovery), None);
}

#[test]
fn an_unverified_server_on_another_host_needs_channel_binding() {
    for (host, option, binding) in [
        ("a", ("sslmode", "require"), Some("require")),
        ("a", ("channel_binding", "prefer"), Some("require")),
        ("localhost", ("hostaddr", "10.0.0.1"), Some("require")),
        ("localhost", ("channel_binding", "require"), Some("require")),
        ("a", ("channel_binding", "disable"), Some("disable")),
        ("a", ("sslmode", "disable"), None),
        ("a", ("sslmode", "verify-full"), None),
        ("localhost", ("sslmode", "prefer"), None),
    ] {
        let seeds = seeds(&[("host", host), option]).unwrap();
        let endpoint = seeds.endpoints[0].clone();
        let options = Discovery::new(seeds).member_at(&endpoint).options;
        assert_eq!(
            options.get("channel_binding").map(String::as_str),
            binding,
            "{host} {option:?}"
        );
    }
}

#[test]
fn credentials_and_unknown_options_are_refused() {
    for keyword in [
        "password",
        "passfile",
        "sslcert",
        "sslkey",
        "service",
        "channel_binding",
    ] {
        let error = seeds(&[("host", "a"), (keyword, "secret")]).unwrap_err();
        assert!(error.contains(keyword) && !error.contains("secret"), "{error}");
    }
    for (hosts, ports) in [("a,b,c", "1,2"), ("a", "x"), ("a", "0"), ("a,", "1"), ("", "")] {
        assert!(
            seeds(&[("host", hosts), ("port", ports)]).is_err(),
            "{hosts} {ports}"
        );
    }
    let endpoints = seeds(&[("host", "a,::1"), ("port", ",7"), ("user", "shop")])
        .unwrap()
        .endpoints;
    assert_eq!(format!("{} {}", endpoints[0], endpoints[1]), "a:5432 [::1]:7");
}

/// The same for the group "a" on one major version, which is also its system identifier.
fn upgraded(version: u64, local: u32, primary: Option<u32>) -> GroupView {
    GroupView {
        system_identifier: version,
        lineage: Some(15),
        ..view("a", local, (1, 20 - version), primary)
    }
}

fn version(discovery: &Discovery) -> u64 {
    discovery.topology().system_identifier
}

fn fault_of(discovery: &mut Discovery, host: &str, view: GroupView, now: u64) -> Fault {
    let (fault, _) = discovery.note_view(Some(&at(host)), view, now).unwrap_err();
    fail(discovery, host, fault, now);
    fault
}

#[test]
fn it_follows_an_upgrade_in_place_and_the_way_back() {
    let mut discovery = given("a1");
    answer(&mut discovery, "a1", upgraded(15, 1, Some(1)), 0);
    answer(&mut discovery, "a2", upgraded(15, 2, None), SECOND);
    answer(&mut discovery, "a1", upgraded(17, 1, Some(1)), SECOND);
    assert_eq!((version(&discovery), primary(&discovery)), (17, Some("a1")));
    assert_eq!(
        fault_of(&mut discovery, "a2", upgraded(15, 2, None), SECOND),
        Fault::Down
    );

    answer(&mut discovery, "a1", upgraded(17, 1, None), 2 * SECOND);
    answer(&mut discovery, "a2", upgraded(15, 2, Some(2)), 2 * SECOND);
    assert_eq!((version(&discovery), primary(&discovery)), (15, Some("a2")));
}

#[test]
fn it_stays_with_a_version_that_has_a_primary() {
    let mut discovery = given("a1");
    answer(&mut discovery, "a1", upgraded(17, 1, Some(1)), 0);
    let restored = upgraded(15, 2, Some(2));
    assert_eq!(fault_of(&mut discovery, "a2", restored, 60 * SECOND), Fault::Down);
    assert_eq!((version(&discovery), primary(&discovery)), (17, Some("a1")));
}

#[test]
fn it_follows_no_other_group_of_the_same_name() {
    for lineage in [Some(16), None] {
        let mut discovery = given("a1");
        answer(&mut discovery, "a1", upgraded(15, 1, None), 0);
        let stranger = GroupView {
            lineage,
            ..upgraded(17, 1, Some(1))
        };
        assert_eq!(fault_of(&mut discovery, "a1", stranger, SECOND), Fault::Unfit);
        assert_eq!((version(&discovery), primary(&discovery)), (15, None));
    }
}

#[test]
fn a_router_that_starts_during_an_upgrade_takes_the_version_in_service() {
    let mut discovery = given("a1,a2,a3");
    answer(&mut discovery, "a1", upgraded(17, 1, Some(1)), 0);
    answer(&mut discovery, "a2", upgraded(15, 2, None), 0);
    answer(&mut discovery, "a3", upgraded(15, 3, None), 0);
    assert_eq!((version(&discovery), primary(&discovery)), (17, Some("a1")));
}
