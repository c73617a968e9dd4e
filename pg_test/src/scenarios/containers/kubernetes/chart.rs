//! The chart without a cluster: lints, bad values, and users' text that a template must not interpret.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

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
    ("regionFrom=null", "regionFrom"),
    ("storage.size=\"large\"", "size"),
    ("settings.work_mem=\"1MB\\nfsync=off\"", "work_mem"),
    ("resources.limit={}", "limit"),
    ("auth.superuser=\"pg_admin\"", "superuser"),
    (
        "backup={\"enabled\":true,\"existingSecret\":\"s3\"}",
        "backup.driver",
    ),
    ("settings.port=5433", "port"),
    (r#"restore.time="2026-03-01 14:05:00+01""#, "restore.enabled"),
    ("restore.enabled=true,backup.enabled=true", "backup.name"),
    (r#"restore.enabled=true,join="eu""#, "only one of"),
    (r#"standbyOf="east-0.east-members""#, "auth.existingSecret"),
    (r#"standbyOf="host=east-0 password=a""#, "standbyOf"),
    (
        r#"standbyOf="db-0.db-members.east",auth.existingSecret="a""#,
        "different names",
    ),
    (
        r#"standbyOf="east-0",auth.existingSecret="a",owner.name="shop""#,
        "owner.existingSecret",
    ),
    (
        r#"standbyOf="east-0",auth.existingSecret="a",backup.enabled=true"#,
        "one repository",
    ),
    (
        r#"standbyOf="east-0",auth.existingSecret="a",detach=true"#,
        "found a group",
    ),
    (
        r#"region="east",failoverScope="region",syncRegion="other""#,
        "exclude each other",
    ),
    (r#"syncRegion="other""#, "need region"),
    (r#"failoverScope="zone""#, "failoverScope"),
    (r#"region="east",regionFrom="zone""#, "only one of"),
    (r#"backup.name="../other""#, "name"),
    (r#"owner.name="postgres""#, "superuser"),
    (r#"auth.hba=["local all all reject"]"#, "hba"),
    (
        r#"extraEnv=[{"name":"PG_HA_ROLE","value":"witness"}]"#,
        "PG_HA_ROLE",
    ),
    (r#"serviceAccount.annotations={"a":"b"}"#, "serviceAccount.create"),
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

/// Values for `--set-json`, and texts that the manifests then have.
const EFFECTS: &[(&str, &[&str])] = &[
    (
        "members=3",
        &[
            "maxUnavailable: 1",
            "db-members.$(POD_NAMESPACE).svc",
            "type: RollingUpdate",
        ],
    ),
    ("members=2", &["maxUnavailable: 0"]),
    (
        r#"config="parameters.jit = false""#,
        &[
            "name: PG_HA_CONFIG",
            "secretName: db-config",
            "group.toml: \"cGFyYW1ldGVycy5qaXQgPSBmYWxzZQ==\"",
        ],
    ),
    ("members=1,witness.enabled=true", &["maxUnavailable: 0"]),
    (
        "members=2,witness.enabled=true",
        &[
            "maxUnavailable: 1",
            "value: \"db-1.db-members.shop.svc.cluster.local,db-0.db-members.shop.svc.cluster.local\"",
        ],
    ),
    (
        r#"updateStrategy="OnDelete""#,
        &["type: OnDelete", "rollout: \"\""],
    ),
    (
        r#"settings={"ha.tls_names":"db.example.com"}"#,
        &["ha.tls_names=db-rw,", "cluster.local,db.example.com\\n"],
    ),
    (
        "detach=true",
        &["\n  detach: \"true\"", r#"{"pg-ha/detach":"true"}"#],
    ),
    (
        r#"restore={"enabled":true,"time":"2026-03-01 14:05:00+01"},backup.enabled=true,backup.name="new""#,
        &[
            "value: \"/backup/new\"",
            "value: \"2026-03-01 14:05:00+01\"",
            "{name: backup, mountPath: /restore, readOnly: true}",
        ],
    ),
    (
        r#"restore={"enabled":true,"existingSecret":"s3","name":"old"}"#,
        &[
            "value: \"/etc/pg-ha/restore/pgbackrest.conf:old\"",
            r#"{"name":"restore","secret":{"defaultMode":288,"secretName":"s3"}}"#,
        ],
    ),
    // The URI begins with postgresql://a%20b%3Acd:
    (
        r#"owner.name="a b:cd""#,
        &[
            "name: db-owner",
            "uri: \"cG9zdGdyZXNxbDovL2ElMjBiJTNBY2Q6",
            "name: PG_HA_OWNER_PASSWORD_FILE",
        ],
    ),
    (
        r#"initdbArgs=["--locale=C","it's"]"#,
        &[r#"value: "'--locale=C' 'it'\\''s'""#],
    ),
    (
        r#"auth.hba=["host a a all md5","host b b all md5"]"#,
        &[r#"value: "host a a all md5\nhost b b all md5""#],
    ),
    (
        r#"serviceAccount={"create":true,"annotations":{"role":"backup"}}"#,
        &[
            "kind: ServiceAccount",
            r#"annotations: {"role":"backup"}"#,
            "serviceAccountName: \"db\"",
        ],
    ),
    (
        r#"extraEnv=[{"name":"TZ","value":"UTC"}],extraEnvFrom=[{"secretRef":{"name":"s3"}}]"#,
        &[
            r#"- {"name":"TZ","value":"UTC"}"#,
            r#"envFrom: [{"secretRef":{"name":"s3"}}]"#,
        ],
    ),
    (
        r#"extraVolumes=[{"name":"more","emptyDir":{}}],extraVolumeMounts=[{"name":"more","mountPath":"/more"}]"#,
        &[
            r#"- {"emptyDir":{},"name":"more"}"#,
            r#"- {"mountPath":"/more","name":"more"}"#,
        ],
    ),
    (
        r#"affinity={"nodeAffinity":{"a":1}}"#,
        &[r#"{"nodeAffinity":{"a":1},"podAntiAffinity":{"requiredDuring"#],
    ),
    (
        r#"antiAffinity="preferred""#,
        &[r#"{"podAntiAffinity":{"preferredDuring"#],
    ),
    (
        r#"standbyOf="east-0.east-members.east,east-1",auth.existingSecret="east",failoverScope="region""#,
        &[
            "name: PG_HA_STANDBY_OF\n              value: \"east-0.east-members.east,east-1\"",
            "name: PG_HA_REGION\n              value: \"db\"",
            "name: PG_HA_FAILOVER_SCOPE\n              value: \"region\"",
        ],
    ),
    (
        r#"regionFrom="zone",syncRegion="other""#,
        &[
            "metadata.labels['topology.kubernetes.io/zone']",
            "name: PG_HA_SYNC_REGION\n              value: \"other\"",
        ],
    ),
];

pub(super) fn values(stage: &Stage) -> Result<()> {
    let home = stage.install.base.join(stage.name);
    fs::create_dir(&home)?;
    let render = |values: &str| {
        let words = ["template", "db", "--namespace=shop", "--set-json", values];
        run(program("helm", &home).args(words).arg(repository().join(CHART)))
    };
    for (values, texts) in EFFECTS {
        let manifests = render(values)?;
        for text in *texts {
            ensure!(
                manifests.contains(text),
                "with {values}, {text} is not in:\n{manifests}"
            );
        }
    }
    // The hook asks about the majority only if the members would restart.
    let rollout = |values| -> Result<Option<String>> {
        Ok(render(values)?
            .lines()
            .find(|line| line.starts_with("  rollout:"))
            .map(str::to_owned))
    };
    let usual = rollout("members=3")?;
    ensure!(usual == rollout("members=5,service.port=6000")? && usual != rollout("settings.jit=false")?);
    Ok(())
}

pub(super) fn as_dependency(stage: &Stage) -> Result<()> {
    let home = stage.install.base.join(stage.name);
    fs::create_dir_all(home.join("shop/charts"))?;
    run(Command::new("cp")
        .arg("-r")
        .arg(repository().join(CHART))
        .arg(home.join("shop/charts")))?;
    let dependencies = ["orders", "userDb", "unused"].map(|alias| {
        json!({"name": "pg-ha", "version": "*", "alias": alias, "condition": format!("{alias}.enabled")})
    });
    let chart = json!({"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies});
    fs::write(home.join("shop/Chart.yaml"), chart.to_string())?;
    let values = "--set=orders.enabled=true,userDb.enabled=true,unused.enabled=false";
    let manifests = run(program("helm", &home).args(["template", "web", "shop", values]))?;
    let values_of = |key: &str| -> BTreeSet<&str> {
        let values = manifests
            .lines()
            .filter_map(|line| line.trim_start().strip_prefix(key));
        values.map(|value| value.trim_matches('"')).collect()
    };
    // The second is in the selectors.
    let (services, instances) = (
        values_of("serviceName: "),
        values_of("app.kubernetes.io/instance: "),
    );
    ensure!(
        services == ["web-orders-members", "web-userdb-members"].into(),
        "{services:?}"
    );
    ensure!(instances == ["web-orders", "web-userdb"].into(), "{instances:?}");
    Ok(())
}
