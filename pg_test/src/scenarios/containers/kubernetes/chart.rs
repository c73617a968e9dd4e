//! The chart without a cluster: lints, bad values, and users' text that a template must not interpret.

use std::fs;

use anyhow::{Result, bail, ensure};
use serde_json::json;
use testkit::command::run;
use testkit::kubernetes::program;

use super::cluster::repository;
use super::release::CHART;
use crate::runner::scenario::Stage;

/// Values, and a word of the message that rejects them.
const BAD_VALUES: &[(&str, &str)] = &[
    ("members=0", "members"),
    ("replicas=3", "replicas"),
    ("storage.size=\"large\"", "size"),
    ("settings.work_mem=\"1MB\\nfsync=off\"", "work_mem"),
    ("resources.limit={}", "limit"),
    ("auth.superuser=\"pg_admin\"", "superuser"),
    (
        "backup={\"enabled\":true,\"existingSecret\":\"s3\"}",
        "backup.driver",
    ),
    ("settings.port=5433", "port"),
    ("initScripts={\"../a.sql\":\"\"}", "a.sql"),
    (
        "backup={\"enabled\":true,\"driver\":\"pgbackrest\"}",
        "backup.existingSecret",
    ),
];

pub(super) fn templates(stage: &Stage) -> Result<()> {
    let home = stage.install.base.join(stage.name);
    fs::create_dir(&home)?;
    let chart = repository().join(CHART);
    let helm = |words: &[&str]| run(program("helm", &home).args(words).arg(&chart));

    let text = "a: \"b\" #{{ fail 1 }} $(HOME) \\";
    let values = json!({
        "auth": {"database": text, "superuser": text},
        "settings": {"log_line_prefix": text, "vacuum_freeze_min_age": 1_000_000, "jit": false},
        "initScripts": {"1.sql": format!(" {text}\n---\n")},
        "podAnnotations": {"note": text},
        "region": text,
        "witness": {"enabled": true},
        "backup": {"enabled": true},
        "monitoring": {"podMonitor": true, "alerts": true},
        "tls": {"existingSecret": "certificate"},
    });
    fs::write(home.join("all.json"), values.to_string())?;
    helm(&["lint", "--strict"])?;
    helm(&["lint", "--strict", "--values=all.json"])?;
    let manifests = helm(&["template", "--values=all.json", "db"])?;
    let escaped = text.replace('$', "$$");
    for wanted in [
        format!("value: {}\n", json!(escaped)),
        json!({"note": text}).to_string(),
        values["initScripts"].to_string(),
        "jit=false\\n".to_owned(),
        "vacuum_freeze_min_age=1000000\\n".to_owned(),
        "{{ $labels.scope }}".to_owned(),
    ] {
        ensure!(manifests.contains(&wanted), "{wanted} is not in:\n{manifests}");
    }

    for (values, word) in BAD_VALUES {
        match helm(&["template", "--set-json", values, "db"]) {
            Ok(_) => bail!("{values} was accepted"),
            Err(error) => {
                let error = error.to_string();
                let message = error.split_once("Error:").map_or("", |(_, message)| message);
                ensure!(message.contains(word), "{error}");
            }
        }
    }
    ensure!(
        helm(&["template", "1db"]).is_err(),
        "a name that no Service can have was accepted"
    );

    // Helm packages no file from outside a chart.
    ensure!(
        fs::read(chart.join("files/alerts.yml"))? == fs::read(repository().join("monitoring/alerts.yml"))?,
        "the chart's files/alerts.yml is not a copy of monitoring/alerts.yml"
    );
    let version = env!("CARGO_PKG_VERSION");
    ensure!(
        helm(&["show", "chart"])?.contains(&format!("appVersion: {version}\n"))
            && helm(&["show", "values"])?.contains(&format!("tag: {version}-pg")),
        "the chart and its default image are not those of {version}"
    );
    Ok(())
}
