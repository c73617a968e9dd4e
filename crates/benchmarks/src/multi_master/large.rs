//! One large transaction on one of three nodes: the time from its commit until the others show it, and the delay that
//! it causes small transactions.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use super::{COLUMNS, insert};
use crate::figures::{Row, section};
use crate::kind::Kind;
use crate::mesh::{LIMIT, Mesh};
use crate::report::{Page, Section};
use crate::session::Session;
use crate::site::Rounds;
use crate::{DATABASE, Site};

const SETTINGS: &str = "ha.early_apply_threshold = '1MB'\n";
const POLL: Duration = Duration::from_millis(5);
/// Between two small transactions.
const PAUSE: Duration = Duration::from_millis(20);

pub(crate) fn run(site: &Site<'_>) -> Result<Section> {
    let site = &site.with_rounds(Rounds::up_to(9));
    let rows = site.size(500_000);
    let schema = format!("CREATE TABLE large {COLUMNS}; CREATE TABLE small (id bigint PRIMARY KEY)");
    let native = Mesh::start(site, Kind::Native, "large", 3, "", &schema)?;
    let ours = Mesh::start(site, Kind::PgHa, "large", 3, SETTINGS, &schema)?;
    let [lag, whole, delay] =
        site.alternate([&native, &ours], |mesh, round| measure(mesh, round * rows, rows))?;
    for mesh in [&native, &ours] {
        mesh.check_all("SELECT count(*), sum(id), (SELECT count(*) FROM small) FROM large")?;
    }
    let row = |work, samples| Row::new(work, "s", "native", samples);
    let rows = [
        row("Commit to visible", lag),
        row("Begin to visible", whole),
        row("Longest commit to visible of the small transactions", delay),
    ];
    let method = "500,000 inserts in one transaction, until both other nodes show them, with `ha.early_apply_threshold` at \
                  1 MB. Meanwhile another session commits a row, waits until a subscriber shows it, and pauses for 20 ms.";
    Ok(section(
        Page::MultiMaster,
        "streaming",
        "A large transaction",
        method,
        &rows,
    ))
}

fn measure(mesh: &Mesh, first: usize, rows: usize) -> Result<[f64; 3]> {
    let open = |node: usize| Session::open(&mesh.nodes[node], DATABASE);
    let (mut writer, mut readers) = (open(0)?, [open(1)?, open(2)?]);
    let (small_writer, small_reader) = (open(0)?, open(1)?);
    let stop = AtomicBool::new(false);
    let figures = std::thread::scope(|scope| {
        let small = scope.spawn(|| longest_delay(small_writer, small_reader, first, &stop));
        let mut large = || {
            let began = Instant::now();
            writer.query(&format!("{}; SELECT 1", insert("large", first, rows)))?;
            let committed = Instant::now();
            let visible = format!(
                "SELECT EXISTS (SELECT FROM large WHERE id = {})",
                first + rows - 1
            );
            for reader in &mut readers {
                reader.wait_for(&visible, POLL, LIMIT)?;
            }
            anyhow::Ok([committed, began].map(|since| since.elapsed().as_secs_f64()))
        };
        let times = large();
        stop.store(true, Relaxed);
        let delay = small
            .join()
            .map_err(|_| anyhow!("the small transactions panicked"))?;
        let [lag, whole] = times?;
        anyhow::Ok([lag, whole, delay?])
    })?;
    mesh.settle()?;
    Ok(figures)
}

/// Commits one row at a time until `stop` is set, and returns the longest time until one was visible.
fn longest_delay(mut writer: Session, mut reader: Session, mut id: usize, stop: &AtomicBool) -> Result<f64> {
    let mut longest = Duration::ZERO;
    while !stop.load(Relaxed) {
        id += 1;
        writer.query(&format!("INSERT INTO small VALUES ({id}) RETURNING id"))?;
        let committed = Instant::now();
        reader.wait_for(
            &format!("SELECT EXISTS (SELECT FROM small WHERE id = {id})"),
            POLL,
            LIMIT,
        )?;
        longest = longest.max(committed.elapsed());
        std::thread::sleep(PAUSE);
    }
    Ok(longest.as_secs_f64())
}
