//! Failure story: a consumer of a logical slot is away while WAL is recycled, and a member is rebuilt meanwhile. That
//! member becomes the primary without the slot or its WAL, and nothing had warned of it.
//!
//! This is the fault oracle's part for slots; see docs/internals/verification.md. A scenario's name says what a member
//! goes through, and how it then becomes the primary.

mod consumers;
mod history;
mod provider;

use anyhow::{Context, Result};

use self::history::{Change, Event, History};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    central("away_rewound_failover"),
    central("away_recloned_failover"),
    variant("away_rewound_recloned_switchover"),
    variant("away_rewound_sudden"),
    variant("away_recloned_sudden"),
    variant("away_added_failover"),
    variant("away_added_stop"),
    variant("away_restored_switchover"),
    variant("away_restarted_crashed_failover"),
    variant("away_rewritten_rewound_failover"),
    variant("away_cramped_sudden").needs(&[Need::Root]),
    variant("away_limited_sudden"),
    variant("away_limited_switchover"),
    variant("away_limited_stop"),
    variant("away_limited_relieved_failover"),
    Scenario::new("away_drawn", STORY, run_drawn).full_only(),
];

const STORY: &str = "a change of primary loses the slot of a consumer that is away, without a warning";

/// A history for the default tier.
const fn central(name: &'static str) -> Scenario {
    Scenario::new(name, STORY, run_named)
}

const fn variant(name: &'static str) -> Scenario {
    central(name).full_only()
}

fn run_named(stage: &Stage) -> Result<()> {
    History::named(stage.name)
        .context("no history has this name")?
        .run(stage)
}

/// The seed picks three events and a change.
fn run_drawn(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 6) {
        let mut events = Event::ALL.to_vec();
        events.retain(|event| *event != Event::Cramped);
        stage.shuffle(&mut events);
        events.truncate(3);
        let change = *stage.pick(&Change::ALL).context("there are no changes")?;
        let history = History { events, change };
        history.run(stage).with_context(|| history.name())?;
    }
    Ok(())
}
