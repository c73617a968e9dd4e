//! The inheritance of a new group: the configuration that the lost one has stored in its repository.
//!
//! The new host may not be able to take all of it. That must not keep the data from their users, so the rest is applied.

use std::path::Path;

use pg_ha_backup_policy::group_restore::{Founding, MemberOption, Step};
use pg_ha_config::access::rules;
use pg_ha_config::document::Key;
use pg_ha_config::plan::{Item, Wanted};
use serde_json::json;

use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::cluster::{access_rules, configuration};
use crate::host::hba::{self, Network, Rule, file};
use crate::host::server::Server;
use crate::host::{directory, machine, settings};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

/// If the repository does not say how long its backups were to be kept, none may expire.
const UNKNOWN_RETENTION: &str = "3650 days";
/// In the state directory: the document, if a part of it was not applied. The new group replaces that of the repository.
const KEPT_FILE: &str = "lost_group.toml";

pub(super) struct Inheritance<'a> {
    founding: &'a Founding,
    /// None if the repository has no document that can be read.
    wanted: Option<Wanted>,
    /// What was not applied, each with the reason.
    omissions: Vec<String>,
    needs_restart: bool,
}

fn backup_item(name: &str, value: &str) -> Item {
    Item {
        key: Key::Backup(name.to_owned()),
        value: Some(value.to_owned()),
        line: None,
    }
}

fn of_items(items: Vec<Item>) -> Wanted {
    Wanted {
        items,
        ..Wanted::default()
    }
}

fn take_step(connection: &Connection, step: &Step) -> Result<()> {
    connection.execute("SELECT ha.restore_step($1::jsonb)", &[&json!(step).to_string()])
}

impl<'a> Inheritance<'a> {
    pub(super) fn of(founding: &'a Founding) -> Inheritance<'a> {
        let text = founding.document.as_deref();
        let parsed = text
            .ok_or_else(|| Error::new("the repository does not have it"))
            .and_then(configuration::file::parse);
        if let Err(error) = &parsed {
            output::warn(&format!(
                "could not read the lost group's configuration: {}\n    The group's settings get their defaults, and backups \
                 are kept for {UNKNOWN_RETENTION}. Parameters and access rules are those of the base backup.",
                error.message
            ));
        }
        Inheritance {
            founding,
            wanted: parsed.ok(),
            omissions: Vec::new(),
            needs_restart: false,
        }
    }

    fn items(&self) -> impl Iterator<Item = &Item> {
        self.wanted.iter().flat_map(|wanted| &wanted.items)
    }

    /// Removes from the restored files what the group has given up since the base backup, before the server admits anyone.
    pub(super) fn prepare(&mut self, server: &Server) -> Result<()> {
        let Some(wanted) = &mut self.wanted else {
            return Ok(());
        };
        let is_reset = |name: &&String| wanted.line_of(&Key::Parameter((*name).clone())).is_none();
        let reset = self.founding.former_parameters.iter().filter(is_reset);
        settings::remove_from_auto_conf(&server.data_directory, reset.map(String::as_str))?;
        let Some(list) = &mut wanted.rules else {
            return Ok(());
        };
        let path = server.setting("hba_file");
        let path = path.ok_or_else(|| Error::new("could not find pg_hba.conf"))?;
        // After an interrupted run, a member's controller keeps the file.
        let is_new = !server.state_directory().exists();
        directory::edit_file(Path::new(&path), |text| {
            let known = file::all_rules(text);
            for (_, rule) in list.iter_mut() {
                *rule = rule.revealed(&known).unwrap_or_else(|_| {
                    let why = "the base backup does not have its secret, so it rejects";
                    self.omissions.push(format!("access rule \"{rule}\": {why}"));
                    // Without it, a later rule could admit its clients.
                    Rule {
                        method: "reject".to_owned(),
                        options: String::new(),
                        ..rule.clone()
                    }
                });
            }
            if !is_new {
                return text.to_owned();
            }
            file::with_rules(text, &Vec::from_iter(list.iter().map(|(_, rule)| rule.clone())))
        })
    }

    fn try_apply(&mut self, connection: &Connection, wanted: &Wanted) -> Result<()> {
        let plan = configuration::plan(connection, wanted)?;
        configuration::carry_out(connection, &plan)?;
        self.needs_restart |= plan.changes.iter().any(|change| change.needs_restart);
        Ok(())
    }

    /// Applies the values together, or else those that the group takes. One may depend on another.
    fn apply_values(&mut self, connection: &Connection, mut items: Vec<Item>) {
        if self.try_apply(connection, &of_items(items.clone())).is_ok() {
            return;
        }
        loop {
            let count = items.len();
            let mut refusals = Vec::new();
            items.retain(|item| {
                let error = self.try_apply(connection, &of_items(vec![item.clone()])).err();
                refusals.extend(
                    error
                        .iter()
                        .map(|error| format!("{}: {}", item.key, error.message)),
                );
                error.is_some()
            });
            if items.len() == count {
                return self.omissions.extend(refusals);
            }
        }
    }

    /// Applies the rules, with this host's network if they do not know it.
    fn apply_rules(&mut self, session: &Session) -> Result<()> {
        let Some(list) = self.wanted.as_ref().and_then(|wanted| wanted.rules.clone()) else {
            return Ok(());
        };
        let mut list = Vec::from_iter(list.into_iter().map(|(_, rule)| rule));
        let host = session.node(&session.name)?.host();
        let is_known = |address| rules::knows(&list, Network::only(address));
        if !machine::resolve(host)?.into_iter().all(is_known) {
            let mut networks = hba::first_networks(host, &[])?;
            networks.retain(|network| network.is_loopback() == machine::is_loopback(host));
            access_rules::cluster(session)?.admit_unknown(&mut list, &networks);
        }
        let wanted = Wanted {
            rules: Some(list.into_iter().map(|rule| (None, rule)).collect()),
            ..Wanted::default()
        };
        if let Err(error) = self.try_apply(&session.connection, &wanted) {
            self.omissions
                .push(format!("the access rules: {}", error.message));
        }
        Ok(())
    }

    /// Applies all but the backups. Returns whether the server needs a restart.
    pub(super) fn apply(&mut self, session: &Session) -> Result<bool> {
        output::step("- apply the lost group's configuration");
        let mut own = Vec::new();
        let mut awaited: Vec<MemberOption> = Vec::new();
        for item in self.items() {
            match &item.key {
                Key::Backup(_) => {}
                Key::Member { member, option } if *member != session.name => {
                    let value = item
                        .value
                        .iter()
                        .filter(|value| Some(value.as_str()) != item.key.default_value());
                    awaited.extend(value.map(|value| (member.clone(), option.clone(), value.clone())));
                }
                _ => own.push(item.clone()),
            }
        }
        if !awaited.is_empty() {
            take_step(&session.connection, &Step::Await(awaited))?;
        }
        self.apply_rules(session)?;
        self.apply_values(&session.connection, own);
        Ok(self.needs_restart)
    }

    /// Goes on with the backups at the location from which they came, which this host may know by another path.
    pub(super) fn take_repository_over(&mut self, server: &Server, connection: &Connection) -> Result<()> {
        let founding = self.founding;
        let repository = &founding.repository;
        output::step(&format!("- go on with the backups in {}", repository.location));
        if let Some(text) = founding.document.as_ref().filter(|_| !self.omissions.is_empty()) {
            let path = server.state_directory().join(KEPT_FILE);
            directory::write_file(&path, text)?;
            output::warn(&format!(
                "could not apply all of the lost group's configuration, which is kept in \"{}\":\n    {}",
                path.display(),
                self.omissions.join("\n    ")
            ));
        }
        if let Some(owner) = &founding.owner {
            take_step(connection, &Step::Inherit(owner.clone()))?;
        }
        let mut items = vec![
            backup_item("driver", repository.driver.name()),
            backup_item("location", &repository.location),
        ];
        items.extend(
            repository
                .key_file
                .iter()
                .map(|path| backup_item("key_file", path)),
        );
        let stored = self.items().filter(|item| matches!(item.key, Key::Backup(_)));
        for item in stored
            .cloned()
            .chain([backup_item("retention", UNKNOWN_RETENTION)])
        {
            if items.iter().all(|given| given.key != item.key) {
                items.push(item);
            }
        }
        self.try_apply(connection, &of_items(items))
    }
}
