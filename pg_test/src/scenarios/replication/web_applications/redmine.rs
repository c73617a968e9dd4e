//! Redmine, the Rails project tracker, with about 300 migrations and join tables without a key. One instance runs on
//! each node.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use testkit::service::Service;
use testkit::{application, command};

use super::client::{Client, expect_each, field};
use super::{OWNER, PASSWORD, Site};
use crate::harness::ports;
use crate::runner::scenario::Stage;

/// Copies Debian's files, which keep their instances in system directories, and adds an instance for each server.
fn configure(directory: &Path, ports: &[u16], database: &str) -> Result<PathBuf> {
    let root = directory.join("redmine");
    command::run(Command::new("cp").arg("-R").arg(application::REDMINE).arg(&root))?;
    for link in ["instances", "Gemfile.lock", "config/database.yml"] {
        fs::remove_file(root.join(link))?;
    }
    fs::write(root.join("Gemfile.local"), "gem 'pg'\ngem 'webrick'\n")?;
    for (number, port) in (1..).zip(ports) {
        let instance = root.join("instances").join(format!("n{number}"));
        for name in ["config", "files", "log", "public", "tmp"] {
            fs::create_dir_all(instance.join(name))?;
        }
        let database = json!({ "production": {
            "adapter": "postgresql",
            "host": "127.0.0.1",
            "port": port,
            "database": database,
            "username": OWNER,
            "password": PASSWORD,
        } });
        fs::write(instance.join("config/database.yml"), database.to_string())?;
        fs::write(instance.join("config/secret_key.txt"), PASSWORD.repeat(2))?;
    }
    command::run(ruby(&root, "n1", "bundle").args(["install", "--local", "--quiet"]))?;
    Ok(root)
}

fn ruby(root: &Path, instance: &str, program: &str) -> Command {
    let mut ruby = Command::new("/usr/bin/ruby");
    ruby.current_dir(root)
        .arg(Path::new("bin").join(program))
        .envs([("RAILS_ENV", "production"), ("REDMINE_INSTANCE", instance)])
        .envs([("REDMINE_LANG", "en"), ("SCHEMA", "/dev/null")]);
    ruby
}

/// Runs the migrations on node 1. Returns the application's directory.
pub(crate) fn install(site: &Site) -> Result<PathBuf> {
    install_on(
        &site.directory,
        &[site.port(1)?, site.port(2)?],
        &site.cluster.database,
    )
}

/// The same on the first of the servers with these ports.
pub(crate) fn install_on(directory: &Path, ports: &[u16], database: &str) -> Result<PathBuf> {
    let root = configure(directory, ports, database)?;
    for task in ["db:migrate", "redmine:load_default_data"] {
        command::run(ruby(&root, "n1", "rake").arg(task))?;
    }
    Ok(root)
}

pub(crate) fn serve(root: &Path, instance: &str) -> Result<(Service, u16)> {
    let port = ports::free_port()?;
    let mut rails = ruby(root, instance, "rails");
    rails.args(["server", "--using=webrick", "--binding=127.0.0.1"]);
    rails.args([format!("--port={port}"), format!("--pid={instance}.pid")]);
    Ok((
        Service::start(&mut rails, port, &root.join(format!("{instance}.log")))?,
        port,
    ))
}

/// Opens a page and submits its form. Redmine redirects after a success, and shows the form again otherwise.
fn submit(browser: &Client, page: &str, action: &str, fields: &[(&str, &str)]) -> Result<()> {
    let html = browser.get(page)?.body;
    let token = html.split("name=\"csrf-token\" content=\"").nth(1);
    let token = token.and_then(|rest| rest.split('"').next());
    let token = token.with_context(|| format!("{page} has no form: {html:.500}"))?;
    let response = browser.post_form(action, &[fields, &[("authenticity_token", token)]].concat())?;
    ensure!(
        response.status == 302,
        "{action} was not accepted: {:.3000}",
        response.body
    );
    Ok(())
}

fn log_in(browser: &Client, user: &str, password: &str) -> Result<()> {
    submit(
        browser,
        "/login",
        "/login",
        &[("username", user), ("password", password)],
    )
}

/// Logs the administrator in, changes the initial password to [`PASSWORD`], and turns the REST API on.
pub(crate) fn enable_api(browser: &Client) -> Result<()> {
    log_in(browser, "admin", "admin")?;
    let change = [
        ("password", "admin"),
        ("new_password", PASSWORD),
        ("new_password_confirmation", PASSWORD),
    ];
    submit(browser, "/my/password", "/my/password", &change)?;
    submit(
        browser,
        "/settings",
        "/settings/edit",
        &[("settings[rest_api_enabled]", "1")],
    )
}

/// Returns the new object's id.
pub(crate) fn create(api: &Client, path: &str, kind: &str, attributes: Value) -> Result<u64> {
    let created = api
        .send_json("POST", path, &Value::from_iter([(kind, attributes)]))?
        .json()?;
    Ok(field(&created, &format!("/{kind}/id"))?.parse()?)
}

fn update(api: &Client, path: &str, kind: &str, attributes: Value) -> Result<()> {
    api.send_json("PUT", path, &Value::from_iter([(kind, attributes)]))
        .map(drop)
}

pub(super) fn run(stage: &Stage) -> Result<()> {
    let site = Site::start(stage)?;
    let root = install(&site)?;
    site.ensure_whole()?;
    // It must find nothing to do.
    let repeated = command::run(ruby(&root, "n2", "rake").arg("db:migrate"))?;
    ensure!(
        !repeated.contains("migrating"),
        "node 2 migrates again: {repeated}"
    );
    let ((first, port1), (second, port2)) = (serve(&root, "n1")?, serve(&root, "n2")?);
    let client = |port, user: &str| Client::new(port, &site.directory.join(user));

    enable_api(&client(port2, "admin"))?;
    site.cluster.sync_all()?;

    let api = |port| client(port, "api").with_password("admin", PASSWORD);
    let (one, two) = (api(port1), api(port2));
    let issue = work(&site, &one, &two)?;
    // The session of node 2 is valid on node 1, and so is a user that was created on node 1 on node 2.
    let page = client(port1, "admin").get(&format!("/issues/{issue}"))?.body;
    ensure!(
        page.contains("Sign out") && page.contains("third note"),
        "node 1 shows: {page:.3000}"
    );
    let browser = client(port2, "alice");
    log_in(&browser, "alice", PASSWORD)?;
    submit(&browser, "/my/page", "/logout", &[])?;
    first.stop()?;
    second.stop()?;
    site.ensure_whole()
}

/// Works on one project through both nodes in turn. Returns the id of its first issue.
fn work(site: &Site, one: &Client, two: &Client) -> Result<u64> {
    let id_of = |list: &str| {
        field(
            &one.get(&format!("/{list}.json"))?.json()?,
            &format!("/{list}/0/id"),
        )
    };
    let (role, tracker) = (id_of("roles")?, id_of("trackers")?);
    let new_issue = |api, subject: &str| {
        create(
            api,
            "/issues.json",
            "issue",
            json!({ "project_id": "shop", "subject": subject }),
        )
    };
    create(
        one,
        "/projects.json",
        "project",
        json!({ "name": "Shop", "identifier": "shop" }),
    )?;
    let user = json!({ "login": "alice", "password": PASSWORD, "firstname": "A", "lastname": "L", "mail": "a@example.test" });
    let alice = create(one, "/users.json", "user", user)?;
    let group = create(
        one,
        "/groups.json",
        "group",
        json!({ "name": "Staff", "user_ids": [alice] }),
    )?;
    let issue = new_issue(one, "first")?;
    let (path, wiki) = (format!("/issues/{issue}.json"), "/projects/shop/wiki/Start.json");
    let mistake = new_issue(one, "mistake")?;
    new_issue(one, "second")?;
    update(one, &path, "issue", json!({ "notes": "first note" }))?;
    update(one, wiki, "wiki_page", json!({ "text": "draft" }))?;
    site.cluster.sync_all()?;

    new_issue(two, "third")?;
    let member = json!({ "user_id": alice, "role_ids": [role] });
    create(two, "/projects/shop/memberships.json", "membership", member)?;
    update(
        two,
        &path,
        "issue",
        json!({ "notes": "second note", "assigned_to_id": alice }),
    )?;
    update(two, wiki, "wiki_page", json!({ "text": "final" }))?;
    create(
        two,
        "/time_entries.json",
        "time_entry",
        json!({ "issue_id": issue, "hours": 2, "activity_id": activity(two)? }),
    )?;
    two.delete(&format!("/issues/{mistake}.json"))?;
    // These two delete from join tables.
    two.delete(&format!("/groups/{group}/users/{alice}.json"))?;
    update(
        two,
        "/projects/shop.json",
        "project",
        json!({ "tracker_ids": [tracker] }),
    )?;
    site.cluster.sync_all()?;

    update(one, &path, "issue", json!({ "notes": "third note" }))?;
    site.cluster.sync_all()?;
    for api in [one, two] {
        let read = |path: &str| api.get(path)?.json();
        expect_each(
            &read("/issues.json?sort=id")?,
            "/issues",
            "/subject",
            &["first", "second", "third"],
        )?;
        let notes = ["first note", "second note", "third note"];
        expect_each(
            &read(&format!("{path}?include=journals"))?,
            "/issue/journals",
            "/notes",
            &notes,
        )?;
        expect_each(
            &read("/projects/shop.json?include=trackers")?,
            "/project/trackers",
            "/id",
            &[&tracker],
        )?;
        expect_each(
            &read(&format!("/groups/{group}.json?include=users"))?,
            "/group/users",
            "/id",
            &[],
        )?;
        expect_each(&read("/time_entries.json")?, "/time_entries", "/hours", &["2.0"])?;
        let text = field(&read(wiki)?, "/wiki_page/text")?;
        ensure!(text == "final", "the wiki page says {text}");
    }
    Ok(issue)
}

fn activity(api: &Client) -> Result<String> {
    let all = api.get("/enumerations/time_entry_activities.json")?.json()?;
    field(&all, "/time_entry_activities/0/id")
}
