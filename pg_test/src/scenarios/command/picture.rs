//! Takes the manual's picture of the status page.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use testkit::command::trimmed_output;

use super::operator::Operator;
use crate::harness::browser::Browser;
use crate::harness::subcommands::perform;
use crate::harness::wait;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "command_page_picture",
    "the manual shows a page that no longer exists",
    picture,
)
.needs(&[Need::HttpTools])
.named_only()];

/// The charts need this long to fill their width.
const LOAD: Duration = Duration::from_secs(45);

fn picture(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    perform(
        user.setup("init", "fra1", None)?
            .args(["--dbname", "shop", "--region", "frankfurt"]),
    )?;
    let owner = user.owner("fra1", "shop")?;
    user.sql(
        &owner,
        "CREATE TABLE orders (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), item text)",
    )?;
    for (verb, name, region) in [
        ("standby", "fra2", "frankfurt"),
        ("standby", "fra3", "frankfurt"),
        ("join", "nyc1", "new-york"),
    ] {
        perform(user.setup(verb, name, Some("fra1"))?.args(["--region", region]))?;
    }
    let script = user.home.join("order.sql");
    std::fs::write(&script, "INSERT INTO orders (item) VALUES ('kettle')")?;
    let mut browser = Browser::start(&user.home)?;
    let screen = json!({"width": 1200, "height": 900, "deviceScaleFactor": 1, "mobile": false});
    browser.call("Emulation.setDeviceMetricsOverride", screen)?;
    browser.open(&format!("http://127.0.0.1:{}/ui", user.port("fra1")? + 1002))?;
    let mut loads = Vec::new();
    for (dsn, rate) in [(owner, "-R50"), (user.superuser("nyc1", "shop")?, "-R15")] {
        let mut pgbench = user.program("pgbench");
        pgbench.args(["-n", "-c12", rate, "-T", &(LOAD.as_secs() + 10).to_string(), "-f"]);
        pgbench.arg(&script).arg(dsn);
        loads.push(std::thread::spawn(move || trimmed_output(&mut pgbench)));
    }
    wait::let_run(LOAD)?;
    browser.wait_for("verdict.className + verdict.innerText", "good")?;
    let bottom = browser.evaluate("document.querySelector('.charts').getBoundingClientRect().bottom + 18")?;
    let clip = json!({"x": 0, "y": 0, "width": 1200, "height": bottom.parse::<f64>()?.round(), "scale": 1});
    let taken = browser.call(
        "Page.captureScreenshot",
        json!({"clip": clip, "captureBeyondViewport": true}),
    )?;
    let png = data_encoding::BASE64.decode(taken["data"].as_str().context("no picture")?.as_bytes())?;
    std::fs::write(
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/status-page.png"),
        png,
    )?;
    loads
        .into_iter()
        .try_for_each(|load| load.join().ok().context("pgbench's thread panicked")?.map(drop))
}
