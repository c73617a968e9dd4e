//! The failover demo: a primary with two standbys under load, through `pg_ha router`. The primary is killed, a
//! standby is promoted, the old primary rejoins, and a switchover gives it its role back.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use devkit::console::{self, Drawing, Step, bold, dim, green, yellow};
use devkit::process::ServerUser;
use devkit::server::Prefix;
use testkit::instance::Instance;
use testkit::instance::group::Group;
use testkit::writer::{self, Writer};

use super::application::Application;
use super::cluster::DATABASE;
use super::live;
use super::operator::{self, Operator};

const FIRST_PORT: u16 = 5601;
/// How long a new state is displayed before the next phase begins.
const DISPLAY_TIME: Duration = Duration::from_secs(3);
/// After so long something is broken.
const LIMIT: Duration = Duration::from_secs(90);

/// The group, and the operator that stops it.
pub(super) fn start(prefix: &Prefix, user: &ServerUser, directory: &Path) -> Result<(Group, Operator)> {
    let mut operator = Operator::new(prefix, user, directory, FIRST_PORT);
    let first = operator.init("g1")?;
    first.sql(DATABASE, writer::TABLE)?;
    let second = operator.add("standby", "g2", &first, &[])?;
    let third = operator.add("standby", "g3", &first, &[])?;
    let group = Group {
        members: vec![first, second, third],
        database: DATABASE.to_owned(),
    };
    group.wait_until_complete(LIMIT)?;
    let listening = "SELECT count(*) = 3 FROM ha.doctor() WHERE ok AND check_name LIKE 'ha.%\\_port'";
    for member in &group.members {
        member.wait_for(DATABASE, "its router", listening, LIMIT)?;
    }
    Ok((group, operator))
}

/// The phases of the demo, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Writing,
    Killed,
    TakenOver,
    Restarted,
    Back,
    Switching,
    Switched,
}

/// The address of a member's status page.
pub(super) fn page(member: &Instance) -> String {
    format!("http://localhost:{}/ui", member.port + operator::HTTP_OFFSET)
}

#[expect(
    clippy::too_many_lines,
    reason = "a script, in the order in which it is shown"
)]
pub(super) fn play(group: &Group, prefix: &Prefix, user: &ServerUser) -> Result<()> {
    let entry = group.members.last().context("a group has members")?;
    let application = Application::start(group)?;
    let (port, password) = (application.port, application.password.clone());
    say!(
        "\n{}",
        bold("pgbench runs, and a client writes a row every 5 ms; then the primary is killed")
    );
    say!(
        "{}",
        dim(&format!(
            "they know one address, that of the router on their own host: 127.0.0.1:{port}"
        ))
    );
    say!("Watch it at {}", bold(&page(entry)));
    let (psql, user) = (prefix.program("psql"), user.clone());
    let client = Writer::start_patient(
        move || {
            let mut command = user.command(&psql);
            command.env("PGPASSWORD", &password);
            command
        },
        format!("host=127.0.0.1 port={port} dbname={DATABASE} application_name=writer"),
    );
    let old = group.primary().context("the group has no primary")?;
    let name = |member: usize| {
        group
            .members
            .get(member)
            .map_or("?", |member| member.name.as_str())
    };
    let started = Instant::now();
    let mut drawing = Drawing::default();
    let announce = |drawing: &mut Drawing, text: &str| {
        let at = format!("{:5.1} s", started.elapsed().as_secs_f64());
        drawing.say_above(&format!("  {}  {text}", dim(&at)));
    };
    let mut phase = Phase::Writing;
    let mut since = Instant::now();
    let mut new = old;
    let mut gap = Duration::ZERO;
    let mut restarted = started;
    let mut back = Duration::ZERO;
    let mut pause = Duration::ZERO;
    loop {
        let shown = if matches!(phase, Phase::Killed | Phase::Switching) {
            group.primary()
        } else {
            Some(new)
        };
        let (lines, follows) = group_table(group, shown, &client)?;
        drawing.redraw(&lines);
        let next = match phase {
            Phase::Writing if since.elapsed() >= DISPLAY_TIME => {
                client.take_longest_gap();
                group.kill(old)?;
                let text = format!("kill -9 of all processes of {}, the primary", name(old));
                announce(&mut drawing, &yellow(&text));
                Some(Phase::Killed)
            }
            Phase::Killed => match shown.filter(|_| client.silent_for() < Duration::from_millis(100)) {
                Some(primary) => {
                    new = primary;
                    gap = client.longest_gap();
                    let text = format!(
                        "{} was promoted and accepts writes; the write gap was {:.2} s",
                        name(new),
                        gap.as_secs_f64()
                    );
                    announce(&mut drawing, &green(&text));
                    Some(Phase::TakenOver)
                }
                None => None,
            },
            Phase::TakenOver if since.elapsed() >= DISPLAY_TIME => {
                restarted = Instant::now();
                group
                    .members
                    .get(old)
                    .context("the old primary is a member")?
                    .start_again()?;
                announce(
                    &mut drawing,
                    &format!("{} is started again, as systemd would do", name(old)),
                );
                Some(Phase::Restarted)
            }
            Phase::Restarted if follows.get(old) == Some(&true) => {
                back = restarted.elapsed();
                let text = format!("{} is back, as a standby of {}", name(old), name(new));
                announce(&mut drawing, &green(&text));
                Some(Phase::Back)
            }
            Phase::Back if since.elapsed() >= DISPLAY_TIME / 2 => {
                client.take_longest_gap();
                client.take_errors();
                announce(
                    &mut drawing,
                    &yellow(&format!("switchover back to {}", name(old))),
                );
                let target = group.members.get(old).context("the old primary is a member")?;
                target.sql(DATABASE, &format!("SELECT ha.switchover('{}')", target.name))?;
                Some(Phase::Switching)
            }
            Phase::Switching if shown == Some(old) && client.silent_for() < Duration::from_millis(100) => {
                (new, pause) = (old, client.longest_gap());
                let text = format!(
                    "{} is the primary again; the router held the client meanwhile",
                    name(old)
                );
                announce(&mut drawing, &green(&text));
                Some(Phase::Switched)
            }
            Phase::Switched if since.elapsed() >= DISPLAY_TIME / 2 && group.is_complete() => break,
            _ => None,
        };
        if let Some(next) = next {
            phase = next;
            since = Instant::now();
        }
        if since.elapsed() > LIMIT {
            bail!(
                "the group makes no progress; last state:\n  {}",
                lines.join("\n  ")
            );
        }
        sleep(Duration::from_millis(100));
    }
    let errors = client.take_errors();
    if errors > 0 {
        bail!("the switchover gave the client {errors} errors");
    }
    let acknowledged = client.stop();
    let pgbench = application.finish(group.members.get(old).context("the primary is a member")?)?;
    let step = Step::begin("looking for every acknowledged row on each member");
    let missing = group.missing(&acknowledged)?;
    if missing.iter().any(|count| *count > 0) {
        bail!("acknowledged rows are missing (g1, g2, g3): {missing:?}");
    }
    step.done(&format!("all {} are there", acknowledged.len()));
    say!(
        "\n{}",
        green(&bold(&format!(
            "The primary was killed: no writes for {:.2} s, and nothing that was acknowledged is lost.",
            gap.as_secs_f64()
        )))
    );
    say!(
        "It followed the new one {:.1} s after it was started again.",
        back.as_secs_f64()
    );
    say!(
        "{}",
        green(&bold(&format!(
            "The switchover: the client waited {:.2} s, with {errors} errors and no reconnect.",
            pause.as_secs_f64()
        )))
    );
    say!("{}", green(&bold(&pgbench)));
    Ok(())
}

/// The group as one living member sees it, and whether each member is a standby that commits may wait for.
fn group_table(group: &Group, observer: Option<usize>, client: &Writer) -> Result<(Vec<String>, Vec<bool>)> {
    let question = "SELECT node_name, role, state, coalesce(timeline::text, ''), \
                           CASE role WHEN 'standby' THEN lag_bytes END, \
                           coalesce(sync_state, '') \
                    FROM ha.status ORDER BY node_name";
    let alive = observer
        .and_then(|observer| group.members.get(observer))
        .into_iter()
        .chain(&group.members)
        .find_map(|member| {
            member.postmaster()?;
            Some((&member.name, member.sql(DATABASE, question).ok()?))
        });
    let (observer, answer) = alive.context("no member answers")?;
    let rows: Vec<Vec<String>> = answer
        .lines()
        .map(|line| {
            let mut row: Vec<String> = line.split('|').map(str::to_owned).collect();
            if let Some(behind) = row.get_mut(4)
                && let Ok(count) = behind.parse()
            {
                *behind = live::bytes(count);
            }
            row
        })
        .collect();
    let follows = rows
        .iter()
        .map(|row| matches!(row.as_slice(), [_, _, state, .., sync] if state == "streaming" && sync == "quorum"))
        .collect();
    let header = ["node", "role", "state", "timeline", "behind", "sync state"];
    let mut lines = console::table(&header, &rows, &[3, 4]);
    if let Some(first) = lines.first_mut() {
        *first = dim(first);
    }
    let silence = client.silent_for();
    let writes = if silence > Duration::from_millis(100) {
        yellow(&format!("no writes for {:.1} s", silence.as_secs_f64()))
    } else {
        format!("{} rows written", client.acknowledged())
    };
    lines.push(format!("{writes}{}", dim(&format!(", as {observer} sees it"))));
    Ok((lines, follows))
}
