//! Synapse, the Matrix homeserver. It draws its stream ids by itself, checks them at its start, and has many tables
//! without a primary key. Only one instance may run at a time, so it moves from node 1 to node 2 and back.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use testkit::service::Service;
use testkit::{application, command};

use super::client::{Client, expect_each, field};
use super::{OWNER, PASSWORD, Site};
use crate::harness::ports;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

const API: &str = "/_matrix/client/v3";

struct Homeserver<'a> {
    site: &'a Site,
    python: PathBuf,
    port: u16,
}

impl Homeserver<'_> {
    /// The command that runs it on this node's database. It contacts no other server.
    fn command(&self, number: usize) -> Result<Command> {
        let (cluster, directory) = (&self.site.cluster, &self.site.directory);
        let unlimited = json!({ "per_second": 1000, "burst_count": 1000 });
        let configuration = json!({
            "server_name": "example.test",
            "report_stats": false,
            "trusted_key_servers": [],
            "federation_domain_whitelist": [],
            "listeners": [{
                "port": self.port,
                "bind_addresses": ["127.0.0.1"],
                "type": "http",
                "resources": [{ "names": ["client"] }],
            }],
            "database": { "name": "psycopg2", "args": {
                "host": "127.0.0.1",
                "port": self.site.port(number)?,
                "dbname": cluster.database,
                "user": OWNER,
                "password": PASSWORD,
                "cp_max": 5,
            } },
            "signing_key_path": directory.join("signing.key"),
            "media_store_path": directory.join("media"),
            "macaroon_secret_key": PASSWORD,
            "enable_registration": true,
            "enable_registration_without_verification": true,
            "bcrypt_rounds": 4,
            "background_updates": { "sleep_enabled": false },
            "rc_message": unlimited,
            "rc_registration": unlimited,
            "rc_login": { "address": unlimited, "account": unlimited },
        });
        let file = directory.join(format!("n{number}.yaml"));
        std::fs::write(&file, configuration.to_string())?;
        let mut synapse = Command::new(&self.python);
        synapse
            .current_dir(directory)
            .args(["-m", "synapse.app.homeserver", "-c"])
            .arg(file);
        Ok(synapse)
    }

    /// Runs it on a node for the time of `work`, and waits until the other node has applied what it wrote.
    fn run_on<R>(&self, number: usize, work: impl FnOnce() -> Result<R>) -> Result<R> {
        let log = self.site.directory.join(format!("n{number}.log"));
        let service = Service::start(&mut self.command(number)?, self.port, &log)?;
        let result = work();
        // Its background jobs show their errors nowhere else.
        let output = service.stop()?;
        let errors: Vec<&str> = output
            .lines()
            .filter(|line| line.starts_with("psycopg2."))
            .collect();
        ensure!(errors.is_empty(), "Synapse reports on n{number}: {errors:#?}");
        self.site.cluster.sync_all()?;
        result
    }

    fn anonymous(&self) -> Client {
        Client::new(self.port, &self.site.directory.join("cookies"))
    }

    fn register(&self, user: &str) -> Result<Client> {
        let request = json!({ "username": user, "password": PASSWORD, "auth": { "type": "m.login.dummy" } });
        self.session("register", &request)
    }

    fn log_in(&self, user: &str) -> Result<Client> {
        let identifier = json!({ "type": "m.id.user", "user": user });
        self.session(
            "login",
            &json!({ "type": "m.login.password", "identifier": identifier, "password": PASSWORD }),
        )
    }

    fn session(&self, path: &str, request: &Value) -> Result<Client> {
        let answer = call(&self.anonymous(), "POST", path, request)?;
        Ok(self.anonymous().with_token(&field(&answer, "/access_token")?))
    }
}

fn call(user: &Client, method: &str, path: &str, body: &Value) -> Result<Value> {
    user.send_json(method, &format!("{API}/{path}"), body)?.json()
}

fn read(user: &Client, path: &str) -> Result<Value> {
    user.get(&format!("{API}/{path}"))?.json()
}

/// Returns the event's id.
fn say(user: &Client, room: &str, word: &str) -> Result<String> {
    let path = format!("rooms/{room}/send/m.room.message/{word}");
    field(
        &call(user, "PUT", &path, &json!({ "msgtype": "m.text", "body": word }))?,
        "/event_id",
    )
}

fn expect_messages(user: &Client, room: &str, wanted: &[&str]) -> Result<()> {
    let history = read(user, &format!("rooms/{room}/messages?dir=f&limit=100"))?;
    expect_each(&history, "/chunk", "/content/body", wanted)
}

pub(super) fn run(stage: &Stage) -> Result<()> {
    let python = application::synapse()?;
    let site = Site::start(stage)?;
    let server = Homeserver {
        site: &site,
        python,
        port: ports::free_port()?,
    };
    command::run(server.command(1)?.arg("--generate-keys"))?;
    let n1 = site.cluster.node(1)?;

    let (alice, room, typo) = server.run_on(1, || {
        // They build indexes concurrently and add constraints.
        wait::until("Synapse has run its background updates", TIMEOUT * 8, || {
            let left = n1.number("SELECT count(*) FROM background_updates")?;
            Ok(Probe::when(left == 0, format!("{left} are left")))
        })?;
        let alice = server.register("alice")?;
        let request = json!({ "preset": "public_chat", "name": "Lobby", "room_alias_name": "lobby" });
        let room = field(&call(&alice, "POST", "createRoom", &request)?, "/room_id")?;
        say(&alice, &room, "one")?;
        let typo = say(&alice, &room, "typo")?;
        say(&alice, &room, "two")?;
        call(
            &alice,
            "PUT",
            "user/@alice:example.test/account_data/theme",
            &json!({ "name": "light" }),
        )?;
        Ok((alice, room, typo))
    })?;

    let position = server.run_on(2, || {
        // The session of node 1 goes on.
        expect_messages(&alice, &room, &["one", "typo", "two"])?;
        let position = field(&read(&alice, "sync")?, "/next_batch")?;
        let (again, bob) = (server.log_in("alice")?, server.register("bob")?);
        call(&bob, "POST", "join/%23lobby:example.test", &json!({}))?;
        let last = say(&bob, &room, "three")?;
        call(
            &again,
            "PUT",
            &format!("rooms/{room}/redact/{typo}/1"),
            &json!({}),
        )?;
        call(
            &again,
            "POST",
            &format!("rooms/{room}/receipt/m.read/{last}"),
            &json!({}),
        )?;
        call(
            &again,
            "PUT",
            &format!("rooms/{room}/state/m.room.name"),
            &json!({ "name": "Hall" }),
        )?;
        call(
            &again,
            "PUT",
            "profile/@alice:example.test/displayname",
            &json!({ "displayname": "Alice" }),
        )?;
        call(
            &again,
            "PUT",
            "user/@alice:example.test/account_data/theme",
            &json!({ "name": "dark" }),
        )?;
        call(&again, "POST", "logout", &json!({}))?;
        expect_messages(&bob, &room, &["one", "two", "three"])?;
        Ok(position)
    })?;

    server.run_on(1, || {
        let bob = server.log_in("bob")?;
        say(&bob, &room, "four")?;
        expect_messages(&alice, &room, &["one", "two", "three", "four"])?;
        // A client would miss the events whose stream ids went backwards.
        let news = read(&alice, &format!("sync?since={position}"))?;
        let timeline = format!("/rooms/join/{room}/timeline/events");
        expect_each(&news, &timeline, "/content/body", &["three", "four"])?;
        expect_each(&news, &timeline, "/content/name", &["Hall"])?;
        expect_each(&news, "/account_data/events", "/content/name", &["dark"])?;
        let name = field(&read(&bob, "profile/@alice:example.test")?, "/displayname")?;
        ensure!(name == "Alice", "the display name is {name}");
        call(&bob, "POST", &format!("rooms/{room}/leave"), &json!({})).map(drop)
    })?;
    site.ensure_whole()
}
