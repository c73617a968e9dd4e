//! Failure story: the guide's Compose file does not come up, or loses its data with its primary; or the image is no
//! replacement for Docker's `postgres`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use testkit::cleanup::{self, Guard, Resource};
use testkit::command::trimmed_output;

use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{self, Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "compose_guide",
        "the Compose file does not survive the loss of its primary, or of all its containers",
        guide,
    )
    .needs(&[Need::Image])
    .weight(2)
    .containers_only(),
    Scenario::new(
        "compose_image_conventions",
        "the image fails with another user, a read-only root, a password file or scripts",
        conventions,
    )
    .needs(&[Need::Image])
    .containers_only(),
    Scenario::new(
        "compose_lone_container",
        "a container that began without peers cannot get any",
        lone_container,
    )
    .needs(&[Need::Image])
    .weight(2)
    .containers_only(),
];

const GUIDE: &str = include_str!("../../../../docs/guides/containers.md");
const COMPOSE_FILE: &str = include_str!("../../../../packaging/container/compose.yaml");
/// The guide's `docker`.
const DOCKER: &str =
    "#!/bin/sh\n[ \"$1\" != compose ] || { shift; exec podman-compose \"$@\"; }\nexec podman \"$@\"\n";

/// podman in namespaces of its own, with the image and nothing else.
struct Engine {
    directory: PathBuf,
    unshare: Child,
    first_process: u32,
    image: String,
    _guard: Guard,
}

impl Engine {
    fn start(stage: &Stage) -> Result<Engine> {
        let directory = stage.install.base.join(stage.name);
        fs::create_dir_all(directory.join("packaging/container"))?;
        fs::write(directory.join("packaging/container/compose.yaml"), COMPOSE_FILE)?;
        fs::write(directory.join("docker"), DOCKER)?;
        fs::set_permissions(directory.join("docker"), fs::Permissions::from_mode(0o755))?;
        let mut unshare = Command::new("unshare");
        unshare.args([
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--mount-proc",
            "--kill-child",
        ]);
        unshare
            .args(["bash", "-ec", include_str!("engine.sh"), "engine"])
            .arg(&directory);
        let unshare = unshare.stdin(Stdio::null()).spawn()?;
        let mut engine = Engine {
            _guard: cleanup::guard(Resource::Process(unshare.id())),
            directory,
            unshare,
            first_process: 0,
            image: String::new(),
        };
        wait::until("the namespaces are ready", TIMEOUT, || {
            Ok(Probe::when(engine.directory.join("ready").exists(), "not yet"))
        })?;
        let children = testkit::process::children(engine.unshare.id());
        engine.first_process = *children.first().context("the namespaces have ended")?;
        let loaded = trimmed_output(
            engine
                .shell("podman load --quiet")
                .stdin(fs::File::open(scenario::image()?)?),
        )?;
        engine.image = loaded
            .rsplit(' ')
            .next()
            .context("no image was loaded")?
            .to_owned();
        Ok(engine)
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args([
            "--net",
            "--mount",
            "--pid",
            "--target",
            &self.first_process.to_string(),
        ]);
        // Within the namespaces, where podman's storage is mounted.
        command.args([
            "timeout",
            "600",
            "bash",
            "-ec",
            &format!("cd \"$HOME\"\n{script}"),
        ]);
        let path = std::env::var("PATH").unwrap_or_default();
        command
            .env_clear()
            .env("PATH", format!("{}:{path}", self.directory.display()));
        command.env("HOME", &self.directory).env("IMAGE", &self.image);
        command.env("CONTAINERS_CONF", self.directory.join("containers.conf"));
        command.env("CONTAINERS_STORAGE_CONF", self.directory.join("storage.conf"));
        command
    }

    /// The script's output. An error has the end of each container's log.
    fn run(&self, script: &str) -> Result<String> {
        trimmed_output(&mut self.shell(script)).with_context(|| {
            let logs = "for name in $(podman ps -aq); do podman logs --names --tail 20 $name 2>&1; done";
            trimmed_output(&mut self.shell(logs)).unwrap_or_default()
        })
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // The containers' control groups would outlast the namespaces.
        if self.first_process != 0 {
            _ = self.shell("podman rm --all --force --time 0").output();
        }
        testkit::process::kill_tree(self.unshare.id());
        _ = self.unshare.wait();
    }
}

fn guide(stage: &Stage) -> Result<()> {
    let engine = Engine::start(stage)?;
    let section = GUIDE
        .split("\n## ")
        .find(|section| section.starts_with("Three members with Compose"));
    let blocks = section
        .context("the guide has no such section")?
        .split("```sh\n")
        .skip(1);
    let blocks: String = blocks.filter_map(|block| block.split("```").next()).collect();
    let then = "curl --silent --fail http://127.0.0.1:6434/ui >/dev/null
        echo \"standby: $(psql -XAt -h 127.0.0.1 -p 6433 -c 'SELECT pg_is_in_recovery()')\"
        echo \"second primary: $(psql -XAt -c 'SELECT bool_or(node_name <> $$pg1$$) FROM ha.history')\"
        standby=$(psql -XAt -c 'SELECT max(node_name) FROM ha.status WHERE role = $$standby$$')
        docker stop pg_ha_${standby#pg}
        docker start pg_ha_${standby#pg}
        until docker exec pg_ha_${standby#pg} pg_ha run --check; do sleep 1; done
        echo \"candidates: $(psql -XAt -c 'SELECT count(*) FROM ha.explain_failover() WHERE eligible')\"
        docker compose down
        docker compose up -d
        for n in 1 2 3; do until docker exec pg_ha_$n pg_ha run --check; do sleep 1; done; done
        echo \"rows: $(psql -XAt -c 'SELECT count(*) FROM orders')\"
        docker compose down -v
        echo \"volumes: $(docker volume ls --quiet | wc -l)\"";
    let output = engine.run(&format!("{blocks}{then}"))?;
    for wanted in [
        "standby: t",
        "rows: 2",
        "second primary: t",
        "candidates: 2",
        "volumes: 0",
    ] {
        ensure!(
            output.lines().any(|line| line == wanted),
            "{wanted:?} is not in: {output}"
        );
    }
    Ok(())
}

fn lone_container(stage: &Stage) -> Result<()> {
    let output = Engine::start(stage)?.run(
        "start() { docker run -d --name $1 --hostname $1 --network members -v $1:/var/lib/postgresql \
            -e POSTGRES_PASSWORD=x -e PG_HA_PEERS=$2 \"$IMAGE\"; }
        ready() { until docker exec $1 pg_ha run --check; do sleep 1; done; }
        docker network create members
        start pg1
        ready pg1
        docker exec pg1 psql -c 'CREATE TABLE orders AS SELECT 7 AS id'
        docker stop pg1
        docker rm pg1
        for name in pg1 pg2; do start $name pg1,pg2; done
        ready pg2
        docker exec pg2 psql -XAt -c 'SELECT id, pg_is_in_recovery() FROM orders'",
    )?;
    ensure!(output.ends_with("7|t"), "{output}");
    Ok(())
}

fn conventions(stage: &Stage) -> Result<()> {
    let engine = Engine::start(stage)?;
    let output = engine.run(
        "mkdir -m 755 given
        echo 'from a file' >given/password
        echo 'CREATE TABLE orders AS SELECT 1 AS id' | gzip >given/1.sql.gz
        echo 'INSERT INTO orders VALUES (2)' | xz >given/2.sql.xz
        chmod 644 given/*
        for start in 1 2; do
            docker run -d --name alone --user 4321:0 --passwd=false --read-only --read-only-tmpfs=false \
                -v data:/var/lib/postgresql -v \"$PWD/given:/docker-entrypoint-initdb.d:ro\" -p 127.0.0.1:6432:6432 \
                -e POSTGRES_USER=app -e POSTGRES_PASSWORD_FILE=/docker-entrypoint-initdb.d/password \"$IMAGE\" $program -c work_mem=${start}MB
            program=postgres
            until docker exec alone pg_ha run --check; do [ \"$(docker inspect -f '{{.State.Running}}' alone)\" = true ]; sleep 1; done
            echo \"sum $start: $(PGPASSWORD='from a file' psql -XAt -h 127.0.0.1 -p 6432 -U app -c 'SELECT sum(id), current_setting($$work_mem$$) FROM orders')\"
            docker stop alone
            echo \"status $start: $(docker inspect -f '{{.State.ExitCode}}' alone)\"
            docker logs alone 2>&1 | tail -n 1
            docker rm alone
        done
        docker run --rm \"$IMAGE\" postgres --version
        docker run --rm --user 0 \"$IMAGE\" bash -c 'echo shell of user $UID'
        docker run --rm --user 0 \"$IMAGE\" bash -c 'dpkg-reconfigure -f noninteractive locales >&2; locale -a'
        docker run --rm \"$IMAGE\" 2>&1 || true
        docker run --rm -e POSTGRES_PASSWORD=x -v old:/var/lib/postgresql/data \"$IMAGE\" 2>&1 || true",
    )?;
    for wanted in [
        "sum 1: 3|1MB",
        "status 1: 0",
        "database system is shut down",
        "sum 2: 3|2MB",
        "postgres (PostgreSQL)",
        "shell of user 0",
        "en_US.utf8",
        "password is not set",
        "cannot use a volume at \"/var/lib/postgresql/data\"",
    ] {
        ensure!(output.contains(wanted), "{wanted:?} is not in: {output}");
    }
    Ok(())
}
