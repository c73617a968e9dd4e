//! Seeded histories of hosts that start in every order, are cut off, are killed at each step, lose their volumes, are
//! reinstalled, and have files that differ.

use fastrand::Rng;

use super::*;

const HOSTS: usize = 5;
const SEEDS: u64 = 1500;
const EVENTS: usize = 250;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Volume {
    Empty,
    /// A server that the owner has used.
    Owners,
    /// A founder's server, which has no node yet.
    Prepared,
    /// A standby's copy of this group's data, before its first start.
    Copy(usize),
    Member(usize),
}

/// Where a running command is.
#[derive(Clone, Copy, PartialEq)]
enum Step {
    Looking,
    Founding,
    Following(usize),
}

struct Machine {
    /// How often it was reinstalled.
    installation: u32,
    volume: Volume,
    is_mounted: bool,
    is_cut_off: bool,
    host: Host,
    token: Option<String>,
    /// The hosts that its file lists.
    file: Vec<usize>,
    step: Option<Step>,
    /// The installations that counted as empty when it decided to found.
    counted: Vec<(usize, u32)>,
}

struct World {
    machines: Vec<Machine>,
    /// For each group, the installations from which it was founded.
    groups: Vec<Vec<(usize, u32)>>,
    /// Each member that a group has registered.
    registered: Vec<(usize, usize)>,
    rng: Rng,
    loses_replies: bool,
}

fn entry(number: usize) -> Entry {
    Entry {
        name: format!("n{number}"),
        address: Address {
            host: number.to_string(),
            port: 5432,
        },
        is_witness: false,
    }
}

fn installed(installation: u32, file: Vec<usize>) -> Machine {
    Machine {
        installation,
        volume: Volume::Empty,
        is_mounted: true,
        is_cut_off: false,
        host: Host {
            data: Data::Nothing,
            unfinished: None,
            promise: None,
            caller: None,
            has_listened: false,
        },
        token: None,
        file,
        step: None,
        counted: Vec::new(),
    }
}

impl Machine {
    fn look(&self) -> Host {
        let data = match self.volume {
            Volume::Empty => Data::Nothing,
            _ if !self.is_mounted => Data::Missing(Vec::new()),
            Volume::Member(_) => Data::Member,
            _ => Data::Server,
        };
        Host {
            data,
            ..self.host.clone()
        }
    }

    fn running_group(&self) -> Option<usize> {
        match self.volume {
            Volume::Member(group) if self.is_mounted => Some(group),
            _ => None,
        }
    }

    fn group(&self) -> Option<usize> {
        match self.volume {
            Volume::Member(group) | Volume::Copy(group) => Some(group),
            _ => None,
        }
    }
}

impl World {
    fn new(seed: u64) -> World {
        World {
            machines: Vec::from_iter((0..HOSTS).map(|_| installed(0, Vec::from_iter(0..HOSTS)))),
            groups: Vec::new(),
            registered: Vec::new(),
            rng: Rng::with_seed(seed),
            loses_replies: true,
        }
    }

    fn roster(&self, own: usize) -> Roster {
        Roster {
            members: self.machines[own].file.iter().copied().map(entry).collect(),
            own: entry(own),
        }
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        !self.machines[from].is_cut_off && !self.machines[to].is_cut_off
    }

    /// A running member that has this host in its group, and reaches it.
    fn caller_of(&self, own: usize) -> Option<usize> {
        (0..HOSTS).find(|other| {
            let group = self.machines[*other].running_group();
            self.reaches(*other, own) && group.is_some_and(|group| self.registered.contains(&(group, own)))
        })
    }

    fn answer(&mut self, own: usize, other: usize) -> Result<PeerState, String> {
        let roster = self.roster(own);
        if !self.reaches(own, other) {
            return Err("is silent".to_owned());
        }
        if let Some(group) = self.machines[other].running_group() {
            return Ok(PeerState {
                cluster: Some(group.to_string()),
                is_primary: true,
                ..roster.state_of(&entry(other), Stage::Member)
            });
        }
        if !asks(&self.machines[own].look(), &roster) || self.machines[other].step != Some(Step::Looking) {
            return Err("is silent".to_owned());
        }
        let token = self.rng.u64(..).to_string();
        let founder = Founder {
            name: roster.own.name.clone(),
            token: self.machines[own].token.get_or_insert(token).clone(),
        };
        let host = self.machines[other].look();
        if reply(&host, &self.roster(other), &founder, &roster.list()) != Reply::Empty {
            return Err("is not empty".to_owned());
        }
        self.machines[other].host.promise = Some(founder);
        if self.loses_replies && self.rng.u8(..10) == 0 {
            return Err("is silent".to_owned());
        }
        Ok(roster.state_of(&entry(other), Stage::Empty))
    }

    fn look(&mut self, own: usize) {
        let file = self.machines[own].file.clone();
        let others = file.iter().copied().filter(|other| *other != own);
        let answers = Vec::from_iter(others.map(|other| (entry(other).address, self.answer(own, other))));
        let step = match decide(&self.machines[own].look(), &self.roster(own), &answers) {
            Decision::Start | Decision::Refuse(_) => None,
            Decision::Wait(_) => {
                let caller = self.caller_of(own).map(|caller| entry(caller).address);
                let host = &mut self.machines[own].host;
                host.caller = host.caller.take().or(caller);
                host.has_listened = true;
                Some(Step::Looking)
            }
            Decision::CreateGroup => {
                for host in &file {
                    let machine = &self.machines[*host];
                    assert!(machine.group().is_none() && machine.volume != Volume::Owners);
                    assert!(machine.host.has_listened && machine.host.caller.is_none());
                }
                let counted = file.iter().map(|host| (*host, self.machines[*host].installation));
                self.machines[own].counted = counted.collect();
                Some(Step::Founding)
            }
            Decision::Follow(primary) => {
                let group = self.machines[primary.host.parse::<usize>().unwrap()].running_group();
                Some(Step::Following(group.unwrap()))
            }
        };
        self.machines[own].step = step;
    }

    /// One step of a set-up, after which the command may be killed.
    fn set_up(&mut self, own: usize, set_up: SetUp, group: usize) {
        let machine = &mut self.machines[own];
        assert_ne!(machine.volume, Volume::Owners, "an owner's data is taken");
        assert!(machine.is_mounted || machine.volume == Volume::Empty);
        if machine.host.unfinished != Some(set_up) {
            machine.host.unfinished = Some(set_up);
            return;
        }
        machine.volume = match (machine.volume, set_up) {
            (Volume::Empty, SetUp::Founding) => Volume::Prepared,
            (Volume::Empty, SetUp::Following) => Volume::Copy(group),
            (Volume::Prepared, SetUp::Founding) => {
                self.groups.push(machine.counted.clone());
                Volume::Member(group)
            }
            (Volume::Copy(copied), SetUp::Following) if copied == group => Volume::Member(group),
            // The set-up refuses a copy of another cluster.
            (Volume::Copy(_), SetUp::Following) => return machine.step = None,
            (Volume::Member(_), _) => {
                self.registered.push((group, own));
                machine.host.unfinished = None;
                machine.host.promise = None;
                machine.token = None;
                return machine.step = None;
            }
            other => panic!("a set-up meets {other:?}"),
        };
    }

    fn advance(&mut self, own: usize) {
        let machine = &mut self.machines[own];
        match machine.step {
            None => {
                machine.host.caller = None;
                machine.host.has_listened = false;
                machine.step = Some(Step::Looking);
            }
            Some(Step::Looking) => self.look(own),
            Some(Step::Founding) => {
                let group = machine.group().unwrap_or(self.groups.len());
                self.set_up(own, SetUp::Founding, group);
            }
            Some(Step::Following(group)) => self.set_up(own, SetUp::Following, group),
        }
    }

    fn disturb(&mut self, own: usize, files_differ: bool, reinstalls: bool) {
        let event = self.rng.u8(..6);
        let file = Vec::from_iter((0..HOSTS).filter(|host| *host == own || self.rng.u8(..3) == 0));
        let machine = &mut self.machines[own];
        match event {
            0 => return machine.is_cut_off = !machine.is_cut_off && self.rng.bool(),
            1 if machine.volume != Volume::Empty => machine.is_mounted = !machine.is_mounted,
            2 if reinstalls => *machine = installed(machine.installation + 1, machine.file.clone()),
            // A file usually goes to all hosts that it lists.
            3 | 4 if files_differ => {
                for host in file.iter().filter(|_| self.rng.u8(..8) > 0) {
                    self.machines[*host].file.clone_from(&file);
                    self.machines[*host].step = None;
                }
            }
            _ => {}
        }
        self.machines[own].step = None;
    }

    fn run(&mut self, files_differ: bool, reinstalls: bool, check: impl Fn(&World)) {
        for _ in 0..EVENTS {
            let own = self.rng.usize(..HOSTS);
            if self.rng.u8(..8) == 0 {
                self.disturb(own, files_differ, reinstalls);
            } else {
                self.advance(own);
            }
            check(self);
        }
    }

    fn groups_with_data(&self) -> usize {
        let has_data = |group: &usize| self.machines.iter().any(|it| it.group() == Some(*group));
        (0..self.groups.len()).filter(has_data).count()
    }
}

#[test]
fn files_that_share_a_host_never_make_two_groups() {
    let mut with_several = 0;
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        if seed % 3 == 0 {
            world.machines[seed as usize % HOSTS].volume = Volume::Owners;
        }
        world.run(true, seed % 2 == 0, |world| {
            let counted = world.groups.concat();
            let distinct = std::collections::BTreeSet::from_iter(&counted);
            assert_eq!(distinct.len(), counted.len(), "seed {seed}: {:?}", world.groups);
        });
        with_several += u64::from(world.groups.len() > 1);
    }
    assert!(with_several > SEEDS / 100, "{with_several}");
}

#[test]
fn one_file_has_at_most_one_group_however_often_hosts_are_reinstalled() {
    let mut founded = 0;
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        world.run(false, true, |world| {
            assert!(world.groups_with_data() <= 1, "seed {seed}")
        });
        founded += u64::from(!world.groups.is_empty());
    }
    assert!(founded > SEEDS / 10, "{founded}");
}

#[test]
fn hosts_that_were_killed_and_cut_off_end_in_one_group() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        world.run(false, false, |_| {});
        world.loses_replies = false;
        for machine in &mut world.machines {
            machine.is_cut_off = false;
            machine.is_mounted = true;
        }
        (0..20 * HOSTS).for_each(|turn| world.advance(turn % HOSTS));
        let volumes = Vec::from_iter(world.machines.iter().map(|machine| machine.volume));
        assert_eq!(volumes, [Volume::Member(0); HOSTS], "seed {seed}");
    }
}

#[test]
fn a_running_group_keeps_its_reinstalled_member_from_founding_with_another_file() {
    let mut world = World::new(0);
    world.loses_replies = false;
    (0..20 * HOSTS).for_each(|turn| world.advance(turn % HOSTS));
    for host in [0, 1] {
        world.machines[host] = installed(1, vec![0, 1]);
    }
    (0..20 * HOSTS).for_each(|turn| world.advance(turn % HOSTS));
    assert_eq!(world.groups.len(), 1);
}
