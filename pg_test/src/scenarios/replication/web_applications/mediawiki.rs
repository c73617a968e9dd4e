//! MediaWiki, which keeps sessions and jobs in the database, indexes text by triggers, and has tables without a key. One
//! instance runs on each node.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::Value;
use testkit::application::MEDIAWIKI;
use testkit::command;
use testkit::service::Service;

use super::client::{Client, expect_each, field};
use super::{OWNER, PASSWORD, Site};
use crate::harness::ports;
use crate::runner::scenario::Stage;

/// Follows the installer's settings. The wiki contacts no other server, and writes to no system directory.
const SETTINGS: &str = "<?php
require __DIR__ . '/LocalSettings.php';
$wgDBport = getenv('WIKI_DATABASE_PORT');
$wgServer = getenv('WIKI_SERVER');
$wgPingback = false;
$wgEnableEmail = false;
$wgCacheDirectory = __DIR__ . '/cache';
$wgDBerrorLog = __DIR__ . '/errors.log';
$wgDebugLogGroups = ['exception' => $wgDBerrorLog, 'fatal' => $wgDBerrorLog];
$wgShowExceptionDetails = true;
";

/// The wiki on one node.
pub(crate) struct Wiki {
    directory: PathBuf,
    database_port: u16,
    port: u16,
}

impl Wiki {
    pub(crate) fn on(site: &Site, number: usize) -> Result<Wiki> {
        Wiki::new(&site.directory, site.port(number)?)
    }

    pub(crate) fn new(directory: &Path, database_port: u16) -> Result<Wiki> {
        Ok(Wiki {
            directory: directory.to_owned(),
            database_port,
            port: ports::free_port()?,
        })
    }

    fn php(&self) -> Command {
        let mut php = Command::new("php");
        php.env("MW_CONFIG_FILE", self.directory.join("settings.php"))
            .env("WIKI_DATABASE_PORT", self.database_port.to_string())
            .env("WIKI_SERVER", format!("http://127.0.0.1:{}", self.port));
        php
    }

    fn maintain(&self, script: &str, arguments: &[&str]) -> Result<String> {
        command::run(
            self.php()
                .arg(Path::new(MEDIAWIKI).join("maintenance").join(script))
                .args(arguments),
        )
    }

    pub(crate) fn install(&self, database: &str) -> Result<()> {
        let options = [
            "--dbtype=postgres".to_owned(),
            "--dbserver=127.0.0.1".to_owned(),
            format!("--dbport={}", self.database_port),
            format!("--dbname={database}"),
            format!("--dbuser={OWNER}"),
            format!("--dbpass={PASSWORD}"),
            format!("--pass={PASSWORD}"),
            format!("--confpath={}", self.directory.display()),
        ];
        let mut arguments: Vec<&str> = options.iter().map(String::as_str).collect();
        arguments.extend(["--scriptpath=/", "Shop", "Admin"]);
        self.maintain("install.php", &arguments)?;
        Ok(fs::write(self.directory.join("settings.php"), SETTINGS)?)
    }

    pub(crate) fn serve(&self) -> Result<Service> {
        let address = format!("127.0.0.1:{}", self.port);
        let log = self.directory.join(format!("{}.log", self.port));
        Service::start(
            self.php().args(["-S", &address, "-t", MEDIAWIKI]),
            self.port,
            &log,
        )
    }

    pub(crate) fn user(&self, name: &str) -> User {
        User(Client::new(self.port, &self.directory.join(name)))
    }

    /// Waits for the work that follows a response, and runs the queued jobs. The server handles one request at a time.
    pub(crate) fn settle(&self) -> Result<()> {
        self.user("nobody").0.get("/composer.json")?;
        self.maintain("runJobs.php", &[]).map(drop)
    }

    /// Reads the log that the wikis of all nodes share. Updates that run after a response show their errors nowhere else.
    pub(crate) fn ensure_no_error(&self) -> Result<()> {
        let errors = fs::read_to_string(self.directory.join("errors.log")).unwrap_or_default();
        ensure!(errors.is_empty(), "MediaWiki reports: {errors:.3000}");
        Ok(())
    }
}

/// A client of the action API.
pub(crate) struct User(Client);

impl User {
    /// The answer may be an error.
    pub(crate) fn attempt(&self, action: &str, fields: &[(&str, &str)]) -> Result<Value> {
        let common = [("action", action), ("format", "json"), ("formatversion", "2")];
        self.0.post_form("/api.php", &[&common, fields].concat())?.json()
    }

    fn call(&self, action: &str, fields: &[(&str, &str)]) -> Result<Value> {
        let answer = self.attempt(action, fields)?;
        ensure!(answer.get("error").is_none(), "{action} {fields:?}: {answer}");
        Ok(answer)
    }

    pub(crate) fn token(&self, kind: &str) -> Result<String> {
        let answer = self.call("query", &[("meta", "tokens"), ("type", kind)])?;
        field(&answer, &format!("/query/tokens/{kind}token"))
    }

    pub(crate) fn log_in(&self, name: &str) -> Result<()> {
        let token = self.token("login")?;
        let fields = [
            ("username", name),
            ("password", PASSWORD),
            ("loginreturnurl", "http://127.0.0.1/"),
        ];
        let answer = self.call("clientlogin", &[&fields[..], &[("logintoken", &token)]].concat())?;
        ensure!(
            field(&answer, "/clientlogin/status")? == "PASS",
            "{name} cannot log in: {answer}"
        );
        Ok(())
    }

    /// An action of a user who is logged in.
    fn act(&self, action: &str, fields: &[(&str, &str)]) -> Result<()> {
        let token = self.token(if action == "userrights" { action } else { "csrf" })?;
        self.call(
            action,
            &[fields, &[("assert", "user"), ("token", &token)]].concat(),
        )
        .map(drop)
    }

    fn edit(&self, title: &str, text: &str) -> Result<()> {
        self.act(
            "edit",
            &[("title", title), ("text", text), ("watchlist", "watch")],
        )
    }

    fn expect_titles(&self, list: &str, fields: &[(&str, &str)], wanted: &[&str]) -> Result<()> {
        let answer = self.call("query", &[&[("list", list)], fields].concat())?;
        expect_each(&answer, &format!("/query/{list}"), "/title", wanted)
    }
}

pub(super) fn run(stage: &Stage) -> Result<()> {
    let site = Site::start(stage)?;
    let (one, two) = (Wiki::on(&site, 1)?, Wiki::on(&site, 2)?);
    let hand_over = |from: &Wiki| from.settle().and_then(|()| site.cluster.sync_all());
    one.install(&site.cluster.database)?;
    one.maintain("createAndPromote.php", &["Alice", PASSWORD])?;
    site.ensure_whole()?;
    // The schema updater, as after a new package.
    two.maintain("update.php", &["--quick"])?;
    site.cluster.sync_all()?;
    let services = [one.serve()?, two.serve()?];

    let admin = one.user("admin");
    admin.log_in("Admin")?;
    admin.edit("Kettle", "first [[Category:Old]]")?;
    admin.edit("Kettle", "second [[Category:Old]]")?;
    admin.edit("Draft", "A teapot, unlike a [[Kettle]].")?;
    admin.edit("Spam", "Buy now.")?;
    hand_over(&one)?;

    // The session of node 1 goes on.
    let (admin, alice) = (two.user("admin"), two.user("alice"));
    alice.log_in("Alice")?;
    alice.edit("Kettle", "third [[Category:New]]")?;
    admin.act(
        "move",
        &[("from", "Draft"), ("to", "Teapot"), ("noredirect", "1")],
    )?;
    admin.act("delete", &[("title", "Spam")])?;
    admin.act("protect", &[("title", "Teapot"), ("protections", "edit=sysop")])?;
    admin.act("userrights", &[("user", "Alice"), ("add", "sysop")])?;
    alice.act("options", &[("change", "gender=female")])?;
    hand_over(&two)?;

    let alice = one.user("alice");
    alice.edit("Kettle", "fourth [[Category:New]]")?;
    alice.edit("Teapot", "A porcelain teapot, unlike a [[Kettle]].")?;
    alice.act("logout", &[])?;
    hand_over(&one)?;

    for wiki in [&two, &one] {
        read_back(&wiki.user("nobody"))?;
        hand_over(wiki)?;
    }
    for service in services {
        service.stop()?;
    }
    one.ensure_no_error()?;
    site.ensure_whole()
}

fn read_back(reader: &User) -> Result<()> {
    let history = [
        ("prop", "revisions"),
        ("titles", "Kettle"),
        ("rvprop", "user"),
        ("rvlimit", "10"),
    ];
    let authors = ["Alice", "Alice", "Admin", "Admin"];
    expect_each(
        &reader.call("query", &history)?,
        "/query/pages/0/revisions",
        "/user",
        &authors,
    )?;
    reader.expect_titles("allpages", &[], &["Kettle", "Main Page", "Teapot"])?;
    reader.expect_titles("categorymembers", &[("cmtitle", "Category:Old")], &[])?;
    reader.expect_titles("categorymembers", &[("cmtitle", "Category:New")], &["Kettle"])?;
    reader.expect_titles("backlinks", &[("bltitle", "Kettle")], &["Teapot"])?;
    reader.expect_titles(
        "search",
        &[("srsearch", "porcelain"), ("srwhat", "text")],
        &["Teapot"],
    )?;
    let page = reader.0.get("/index.php?title=Kettle")?.body;
    ensure!(page.contains("fourth"), "the page shows: {page:.3000}");
    Ok(())
}
