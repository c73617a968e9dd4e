//! A combination: what fails, where, during what, and in which kind of group. Each of these is a list.

/// Declares a list as an enum, with each entry's word in a scenario's name. An empty word is left out.
macro_rules! list {
    ($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $entry:ident = $word:literal,)+ }) => {
        $(#[$about])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum $name {
            $($(#[$doc])* $entry,)+
        }

        impl $name {
            const ALL: &[Self] = &[$(Self::$entry,)+];

            pub(super) fn word(self) -> &'static str {
                match self {
                    $(Self::$entry => $word,)+
                }
            }
        }
    };
}

list! {
    /// What fails. A process is stopped with SIGSTOP.
    Fault {
        Walreceiver = "walreceiver",
        Startup = "startup",
        /// The primary's walsender for this standby.
        Walsender = "walsender",
        Checkpointer = "checkpointer",
        Archiver = "archiver",
        Postmaster = "postmaster",
        Controller = "controller",
        Router = "router",
        PgRewind = "pg_rewind",
        PgBasebackup = "pg_basebackup",
        /// Writes to the data directory hang.
        FrozenDisk = "frozen_disk",
        /// They hang for most of each second.
        SlowDisk = "slow_disk",
        /// Packets vanish between this member and the primary.
        Link = "link",
        /// Packets from the primary to this member vanish. On the primary: those from all members.
        Inbound = "inbound",
        /// The same in the other direction.
        Outbound = "outbound",
        /// Packets vanish between this member and all others, but not its clients.
        Isolated = "isolated",
        /// Between this member and all others, only connections that are open work.
        NewConnections = "no_connects",
        /// Neither members nor clients reach the server's port. Its own connections go out.
        Firewall = "firewall",
    }
}

list! {
    /// Where it fails.
    Place {
        /// During a promotion: the member that is being promoted.
        Primary = "primary",
        /// The first standby: commits wait for it under `sync`, and it is the target of a switchover.
        Standby = "standby",
        /// The other standby, which a reinit or a rewind rebuilds. During a promotion: the former primary.
        Other = "other",
        BothStandbys = "both",
        Witness = "witness",
        /// The member of the second site that streams from the primary.
        Relay = "relay",
        /// The member that streams from the relay.
        Cascaded = "cascaded",
        /// Both of them. A fault of its link is between them and all others.
        SecondSite = "remote",
    }
}

list! {
    /// What the group is doing.
    During {
        Nothing = "",
        /// It is requested as the fault begins, so the group cannot know of that yet.
        Switchover = "switchover",
        /// It is requested when the fault has lasted for a while.
        LateSwitchover = "late_switchover",
        /// Of the primary, requested as the fault begins.
        Restart = "restart",
        /// The fault begins while pg_basebackup runs.
        Reinit = "reinit",
        /// The fault begins while pg_rewind runs on a primary that has crashed and was replaced.
        Rewind = "rewind",
        Backup = "backup",
        /// The primary has crashed and is starting again. The fault begins just before its successor is promoted.
        Promotion = "promotion",
    }
}

list! {
    Policy {
        Quorum = "",
        Sync = "sync",
        /// `quorum` with `sync_strict`.
        Strict = "strict",
    }
}

list! {
    Layout {
        /// Three members with data.
        Trio = "",
        /// Two, and a witness.
        Pair = "pair",
        /// Three, and two learners at a second site, under `failover_scope = region`.
        Sites = "sites",
    }
}

impl Layout {
    /// The places of its three voters.
    pub(super) fn members(self) -> [Place; 3] {
        match self {
            Layout::Trio | Layout::Sites => [Place::Primary, Place::Standby, Place::Other],
            Layout::Pair => [Place::Primary, Place::Standby, Place::Witness],
        }
    }

    /// The places of its learners.
    pub(super) fn learners(self) -> &'static [Place] {
        match self {
            Layout::Trio | Layout::Pair => &[],
            Layout::Sites => &[Place::Relay, Place::Cascaded],
        }
    }
}

impl During {
    pub(super) fn rebuilds(self) -> bool {
        matches!(self, During::Reinit | During::Rewind)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Combination {
    pub(super) fault: Fault,
    pub(super) place: Place,
    pub(super) during: During,
    pub(super) policy: Policy,
    pub(super) layout: Layout,
}

impl Combination {
    /// The valid part of the product of all lists.
    pub(super) fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for &fault in Fault::ALL {
            for &place in Place::ALL {
                for &during in During::ALL {
                    for &policy in Policy::ALL {
                        all.extend(Layout::ALL.iter().map(|&layout| Self {
                            fault,
                            place,
                            during,
                            policy,
                            layout,
                        }));
                    }
                }
            }
        }
        all.retain(|combination| combination.is_valid());
        all
    }

    pub(super) fn named(name: &str) -> Option<Self> {
        Self::all()
            .into_iter()
            .find(|combination| combination.name() == name)
    }

    /// The name of its scenario.
    pub(super) fn name(self) -> String {
        let mut words = vec![
            "partial",
            self.fault.word(),
            self.place.word(),
            self.during.word(),
            self.policy.word(),
            self.layout.word(),
        ];
        words.retain(|word| !word.is_empty());
        words.join("_")
    }

    /// The single members that have the fault.
    pub(super) fn faulty(self) -> Vec<Place> {
        match self.place {
            Place::BothStandbys => vec![Place::Standby, Place::Other],
            Place::SecondSite => vec![Place::Relay, Place::Cascaded],
            place => vec![place],
        }
    }

    pub(super) fn has_disk_fault(self) -> bool {
        matches!(self.fault, Fault::FrozenDisk | Fault::SlowDisk)
    }

    /// Whether the thing that is to fail exists at that place and time.
    fn is_valid(self) -> bool {
        // The first site's own faults are those of the other layouts.
        let voters = self.layout.members();
        let members: &[Place] = match self.layout.learners() {
            [] => &voters,
            learners => learners,
        };
        let needs_other = self.during.rebuilds() || self.during == During::Promotion;
        (self.layout == Layout::Trio || !needs_other)
            && self
                .faulty()
                .into_iter()
                .all(|place| members.contains(&place) && self.exists_at(place))
    }

    fn exists_at(self, place: Place) -> bool {
        let is_promotion = self.during == During::Promotion;
        let has_server = place != Place::Other || !(self.during.rebuilds() || is_promotion);
        let is_standby = !matches!(place, Place::Primary | Place::Witness) && has_server;
        let is_alone = self.place != Place::BothStandbys;
        match self.fault {
            fault if self.place == Place::SecondSite => fault == Fault::Link,
            Fault::Walsender if place == Place::Cascaded => false,
            // All members have detached before a promotion.
            Fault::Walreceiver | Fault::Walsender => is_standby && !is_promotion,
            Fault::Startup => is_standby || (place == Place::Primary && is_promotion),
            Fault::Checkpointer | Fault::Router => has_server && place != Place::Witness,
            Fault::Archiver => place == Place::Primary && !is_promotion,
            Fault::Postmaster | Fault::Controller => has_server,
            Fault::PgRewind => place == Place::Other && self.during == During::Rewind,
            Fault::PgBasebackup => place == Place::Other && self.during == During::Reinit,
            Fault::FrozenDisk | Fault::SlowDisk => true,
            Fault::Link => place != Place::Primary && is_alone,
            Fault::Inbound | Fault::Outbound | Fault::Isolated | Fault::NewConnections | Fault::Firewall => {
                is_alone
            }
        }
    }
}
