//! A release with the user's own password, certificate, first script and configuration of pgBackRest.

use anyhow::{Result, ensure};
use testkit::command::run;

use super::cluster::with_cluster;
use super::release::{Release, await_value, eventually};
use crate::harness::sql::SECRET;
use crate::harness::wait::Probe;
use crate::runner::scenario::Stage;

/// The repository is in the primary's pod, which is enough while no other member takes over.
const CREATE_SECRETS: &str = r#"
printf %s "$PASSWORD" | kubectl create secret generic login --from-file=password=/dev/stdin
printf '[global]\nrepo1-path=/tmp/repository\n' | kubectl create secret generic backup --from-file=pgbackrest.conf=/dev/stdin
openssl req -x509 -newkey rsa:2048 -nodes -days 90 -subj /CN=authority -keyout ca.key -out ca.crt
openssl req -x509 -newkey rsa:2048 -nodes -days 90 -subj /CN=db -CA ca.crt -CAkey ca.key -keyout tls.key -out tls.crt \
  -addext 'subjectAltName=DNS:db-rw,DNS:*.db-members.shop.svc.cluster.local'
kubectl create secret generic certificate --from-file=ca.crt --from-file=tls.crt --from-file=tls.key
"#;

const VERIFIED_LOGIN: &str = r#"
PGPASSWORD=$(cat "$POSTGRES_PASSWORD_FILE") psql -Atc 'TABLE greeting' \
  'host=db-rw sslmode=verify-full sslrootcert=/etc/pg-ha/tls/ca.crt'
"#;

/// As in docs/guides/kubernetes.md. The test's volumes cannot grow, but the StatefulSet must take the size.
const NEW_PASSWORD_AND_SIZE: &str = r#"
kubectl patch secret db-owner --patch '{"stringData": {"password": "new @/word"}}'
kubectl delete statefulset db --cascade=orphan
helm upgrade db packaging/helm/pg-ha --reuse-values --wait --set storage.size=50Gi
"#;

const OWNER_LOGIN: &str = r#"
uri=$(kubectl get secret db-owner -o go-template='{{.data.uri | base64decode}}')
[[ $uri == *:new%20%40%2Fword@* ]]
kubectl exec db-1 -- psql -Atc 'SELECT current_user' "$uri"
"#;

pub(super) fn own(stage: &Stage) -> Result<()> {
    with_cluster(stage, |cluster| {
        run(cluster
            .command("bash")
            .args(["-ec", CREATE_SECRETS])
            .env("PASSWORD", SECRET))?;
        let text = "$(PG_HA_NAME) {{ . }} #'$$ end";
        let values = serde_json::json!({
            "members": 2,
            "auth": {"existingSecret": "login"},
            "owner": {"name": "shop"},
            "tls": {"existingSecret": "certificate"},
            "backup": {"enabled": true, "driver": "pgbackrest", "existingSecret": "backup"},
            "initScripts": {"1.sql": "CREATE TABLE greeting (word text PRIMARY KEY); INSERT INTO greeting VALUES ('hello')"},
            "settings": {"shop.note": text},
        });
        let release = Release::install(cluster, "db", &values)?;
        let before = release.await_members(2)?;
        let service = release.service("rw")?;
        await_value(&service, "SELECT current_setting('shop.note')", text)?;
        await_value(
            &service,
            "SELECT bool_and(ssl) FROM pg_stat_replication JOIN pg_stat_ssl USING (pid)",
            "true",
        )?;
        let greeting = cluster.kubectl(&["exec", "db-1", "--", "bash", "-c", VERIFIED_LOGIN])?;
        ensure!(greeting == "hello", "{greeting}");
        await_value(
            &service,
            "SELECT bool_or(state = 'completed') FROM ha.backups",
            "true",
        )?;

        run(cluster.command("bash").args(["-ec", NEW_PASSWORD_AND_SIZE]))?;
        eventually("the owner logs in with the new password", || {
            let role = run(cluster.command("bash").args(["-ec", OWNER_LOGIN]))?;
            Ok(Probe::when(role.trim() == "shop", role))
        })?;
        let after = release.await_members(2)?;
        ensure!(
            after == before,
            "a member was restarted: {before:?} became {after:?}"
        );
        ensure!(
            !cluster.container_logs(usize::MAX).contains(SECRET),
            "a log has the password"
        );
        Ok(())
    })
}
