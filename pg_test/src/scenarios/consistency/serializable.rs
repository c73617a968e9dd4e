//! Guards against a history of SERIALIZABLE transactions on several groups that no serial order explains.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;

use anyhow::{Result, anyhow, ensure};

use super::support::{TROUBLE, app, strict};
use crate::harness::cluster::Plan;
use crate::harness::node::Node;
use crate::harness::sql::{self, Session};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "strict_list_append",
    "SERIALIZABLE transactions of three groups form a dependency cycle",
    list_append,
)
.weight(2)];

const LISTS: u64 = 4;

/// A transaction that has read one list, and has appended its id to another.
struct Committed {
    id: u64,
    key: u64,
    read: Vec<u64>,
}

fn read(session: &mut Session, key: u64) -> Result<Vec<u64>> {
    let text = session.text(&format!(
        "SELECT array_to_string(items, ' ') FROM lists WHERE key = {key}"
    ))?;
    Ok(text
        .split_whitespace()
        .map(str::parse)
        .collect::<Result<_, _>>()?)
}

/// `plan`: the id of each transaction, the list that it reads, and the one that it appends to.
fn run(node: &Node, plan: Vec<(u64, u64, u64)>) -> Result<Vec<Committed>> {
    let (mut session, mut history) = (app(node)?, Vec::new());
    for (id, key, target) in plan {
        loop {
            session.exec("BEGIN ISOLATION LEVEL SERIALIZABLE")?;
            let outcome = read(&mut session, key).and_then(|read| {
                session.exec(&format!(
                    "UPDATE lists SET items = items || {id} WHERE key = {target}; COMMIT"
                ))?;
                Ok(Committed { id, key, read })
            });
            match outcome {
                Ok(committed) => break history.push(committed),
                Err(error) if sql::server_error(&error).is_some_and(|error| error.sqlstate == "40001") => {
                    session.exec("ROLLBACK")?
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(history)
}

fn list_append(stage: &Stage) -> Result<()> {
    let schema = format!(
        "CREATE TABLE lists (key int PRIMARY KEY, items int[]); INSERT INTO lists SELECT g, '{{}}' FROM generate_series(0, {LISTS} - 1) g"
    );
    let cluster = strict(stage, Plan::nodes(3), &schema)?;
    let each = stage.repetitions(40, 1000) as u64;
    let history = thread::scope(|scope| {
        let mut clients = Vec::new();
        for client in 0..6 {
            let plan = (client * each..(client + 1) * each)
                .map(|id| (id, stage.random(0..LISTS), stage.random(0..LISTS)))
                .collect();
            let node = cluster.node(1 + client as usize % 3)?;
            clients.push(scope.spawn(move || run(node, plan)));
        }
        let histories = clients
            .into_iter()
            .map(|client| client.join().map_err(|_| anyhow!("a client panicked"))?);
        histories.collect::<Result<Vec<_>>>()
    })?;
    cluster.sync_all()?;
    let mut session = cluster.node(1)?.session()?;
    let lists = (0..LISTS)
        .map(|key| read(&mut session, key))
        .collect::<Result<Vec<_>>>()?;
    ensure!(
        lists.concat().len() as u64 == 6 * each,
        "the lists have {} items",
        lists.concat().len()
    );

    // By transaction: those that must precede it.
    let mut earlier: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    for pair in lists.iter().flat_map(|list| list.windows(2)) {
        earlier.entry(pair[1]).or_default().insert(pair[0]);
    }
    for Committed { id, key, read } in history.iter().flatten() {
        let list = &lists[*key as usize];
        ensure!(list.starts_with(read), "{id} has read {read:?} of {list:?}");
        earlier.entry(*id).or_default().extend(read.last());
        if let Some(next) = list.get(read.len()).filter(|next| *next != id) {
            earlier.entry(*next).or_default().insert(*id);
        }
    }
    while let Some(first) = earlier
        .iter()
        .find(|(_, before)| before.iter().all(|id| !earlier.contains_key(id)))
        .map(|(id, _)| *id)
    {
        earlier.remove(&first);
    }
    ensure!(earlier.is_empty(), "these have a dependency cycle: {earlier:?}");
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}
