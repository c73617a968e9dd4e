//! `pg_ha allow`: adds, lists and removes access rules, in every group.

use pg_ha_config::access::rules::{self, Selection};
use pg_ha_config::access::{clear_text, quoted_name};
use serde_json::{Value, json};

use crate::cluster::access;
use crate::cluster::access_rules::{self, Shared};
use crate::cluster::session::Session;
use crate::host::hba::{self, Network, Rule};
use crate::terminal::error::{Error, Result};
use crate::terminal::{outcome, output};

#[derive(Debug, clap::Args)]
pub(crate) struct AllowOptions {
    /// An IP address, or a network such as 10.2.0.0/16
    #[arg(required_unless_present_any = ["members", "list"], value_name = "NETWORK", value_parser = Network::parse)]
    networks: Vec<Network>,
    /// Admit clients only, to these databases [default: the replicated ones, and postgres]
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = parse_database)]
    database: Vec<String>,
    /// Admit clients only, as these roles; +NAME stands for the members of a role
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = parse_role)]
    role: Vec<String>,
    /// Let the clients connect without TLS too
    #[arg(long)]
    no_tls: bool,
    /// Remove the networks' rules, or only what the other options name
    #[arg(long)]
    remove: bool,
    /// Print the group's rules
    #[arg(long, conflicts_with_all = ["networks", "database", "role", "no_tls", "remove", "members"])]
    list: bool,
    /// Repair the files so that the members admit each other, also from NETWORK; needs no majority
    #[arg(long, conflicts_with_all = ["database", "role", "no_tls", "remove"])]
    members: bool,
}

/// A name as `pg_hba.conf` has it, where a leading slash would begin a regular expression.
fn parse_name(text: &str) -> std::result::Result<String, String> {
    if text.is_empty() || text.starts_with('/') || text.contains(char::is_control) {
        return Err("expected a name that does not begin with a slash".to_owned());
    }
    Ok(quoted_name(text))
}

fn parse_database(text: &str) -> std::result::Result<String, String> {
    match text.trim() {
        keyword @ ("all" | "replication") => Ok(keyword.to_owned()),
        name => parse_name(name),
    }
}

fn parse_role(text: &str) -> std::result::Result<String, String> {
    match text.trim() {
        "all" => Ok("all".to_owned()),
        name => match name.strip_prefix('+') {
            Some(group) => parse_name(group).map(|group| format!("+{group}")),
            None => parse_name(name),
        },
    }
}

impl AllowOptions {
    fn selection(&self) -> Selection {
        let list = |names: &[String]| (!names.is_empty()).then(|| names.join(","));
        Selection {
            kind: self.no_tls.then(|| "hostnossl".to_owned()),
            databases: list(&self.database),
            roles: list(&self.role),
        }
    }
}

pub(crate) fn run(session: &Session, options: &AllowOptions) -> Result<()> {
    let networks = hba::list(&options.networks);
    if options.list {
        return list(session);
    }
    let (has_changed, result) = if options.members {
        (
            access_rules::repair(session, &options.networks)?,
            "The members admit each other.".to_owned(),
        )
    } else if options.remove {
        (
            remove(session, options)?,
            format!("Removed the rules for {networks}."),
        )
    } else {
        (add(session, options)?, format!("Admitted {networks}."))
    };
    if has_changed {
        say!("{result}");
    } else {
        output::unchanged("Nothing to change.");
    }
    Ok(())
}

fn list(session: &Session) -> Result<()> {
    let mut rows = session
        .connection
        .objects("SELECT * FROM ha.access ORDER BY rule_number", &[])?;
    if rows.is_empty() {
        rows = own_lines(session);
    }
    let columns = [
        ("rule_number", "Rule"),
        ("type", "Type"),
        ("database", "Database"),
        ("role", "Role"),
        ("address", "Address"),
        ("method", "Method"),
        ("options", "Options"),
    ];
    output::print_rows(
        &rows,
        outcome::give_way(),
        &columns,
        "The group has no access rules.",
    );
    Ok(())
}

/// The marked lines of a member whose group has no rules, if the user may read them.
fn own_lines(session: &Session) -> Vec<Value> {
    let lines = access_rules::of_member(&session.connection).unwrap_or_default();
    if !lines.is_empty() {
        output::warn(&format!(
            "the group has no rules yet; these are the lines of \"{}\"",
            session.name
        ));
    }
    let row = |(number, rule): (usize, Rule)| {
        json!({"rule_number": number, "type": rule.kind, "database": rule.databases, "role": rule.roles,
               "address": rule.address, "method": rule.method, "options": rule.options})
    };
    (1..).zip(lines.iter().map(Rule::masked)).map(row).collect()
}

fn add(session: &Session, options: &AllowOptions) -> Result<bool> {
    let cluster = access_rules::cluster(session)?;
    let selection = options.selection();
    let file = options
        .no_tls
        .then(|| access::read(&session.connection, "hba_file"))
        .transpose()?;
    // Only a superuser can read it.
    let own_file = access::read(&session.connection, "hba_file").unwrap_or_default();
    let admit = |list: &mut Vec<Rule>| {
        for &network in &options.networks {
            if options.database.is_empty() && options.role.is_empty() {
                cluster.admit(list, network);
            } else {
                cluster.admit_clients(list, network, &selection);
            }
            if let Some(file) = &file {
                clear_text::waive_tls(list, file, network, &selection).map_err(|rule| {
                    Error::new("cannot admit clients without TLS, because they need a certificate")
                        .detail(format!("Their rule is: {rule}"))
                        .hint("Write a rule of your own with \"pg_ha config apply\".")
                })?;
            }
            require_effect(&own_file, list, network, &selection)?;
        }
        Ok(())
    };
    access_rules::change_everywhere(session, &admit)?.complete()
}

/// Fails if a rule that rejects comes before each of those that are to admit a network's clients.
fn require_effect(own_file: &str, list: &[Rule], network: Network, selection: &Selection) -> Result<()> {
    let whole = hba::file::all_rules(&hba::file::with_rules(own_file, list));
    let is_meant = |rule: &&Rule| {
        let is_selected =
            |field: &String, named: &Option<String>| named.as_ref().is_none_or(|named| named == field);
        rule.network() == Some(network)
            && !rule.is_link()
            && !rule.rejects()
            && is_selected(&rule.databases, &selection.databases)
            && is_selected(&rule.roles, &selection.roles)
    };
    let obstacles = list
        .iter()
        .filter(is_meant)
        .map(|rule| rules::overriding(&whole, rule));
    match obstacles.collect::<Option<Vec<_>>>().as_deref() {
        Some([earlier, ..]) => Err(Error::new(format!(
            "cannot admit {network}, because an earlier rule rejects it"
        ))
        .detail(format!("That is: {earlier}"))
        .hint("Remove that rule, or put the new one before it with \"pg_ha config apply\".")),
        _ => Ok(()),
    }
}

/// Fails if it removes nothing from a network that stays admitted, since its user would believe otherwise.
fn remove_from(list: &mut Vec<Rule>, network: Network, selection: &Selection) -> Result<()> {
    if rules::withdraw(list, &network.to_string(), selection) > 0 {
        return Ok(());
    }
    match still_admitting(list, network, selection) {
        Some(rule) => Err(
            Error::new(format!("{network} has no such rule, but another one admits it"))
                .detail(format!("That is: {}", rule.masked()))
                .hint("Remove that rule, or put one with the method reject before it; see \"pg_ha config\"."),
        ),
        None => Ok(()),
    }
}

/// A rule that admits what the selection names, from the whole network.
fn still_admitting<'a>(list: &'a [Rule], network: Network, selection: &Selection) -> Option<&'a Rule> {
    let has = |field: &str, named: &Option<String>| {
        let items = || pg_ha_config::access::items(field);
        named
            .as_deref()
            .is_none_or(|named| items().any(|item| item == "all" || named.split(',').any(|it| it == item)))
    };
    list.iter().find(|rule| {
        let has_kind = selection
            .kind
            .as_ref()
            .is_none_or(|kind| rule.kind == *kind || rule.admits_either_way());
        let is_of_clients = !rule.is_link() || selection.databases.is_none();
        let has_names = has(&rule.databases, &selection.databases) && has(&rule.roles, &selection.roles);
        !rule.rejects() && rule.spans(network) && has_kind && has_names && is_of_clients
    })
}

fn remove(session: &Session, options: &AllowOptions) -> Result<bool> {
    let selection = options.selection();
    let edit = |list: &mut Vec<Rule>| {
        options
            .networks
            .iter()
            .try_for_each(|it| remove_from(list, *it, &selection))
    };
    let results = access_rules::in_each_group(session, |group| {
        match access_rules::change_shared(&group.connection, &edit)? {
            Shared::Absent => Err(Error::new("cannot remove a rule before the members share one list")
                .hint("Finish the upgrade of pg_ha. If \"pg_ha doctor\" then reports the access rules, follow its hint.")),
            shared => Ok(shared),
        }
    })?;
    let list = access_rules::of_member(&session.connection)?;
    for &network in &options.networks {
        if let Some(rule) = still_admitting(&list, network, &selection) {
            say!("This rule still admits {network}: {}", rule.masked());
        }
    }
    Ok(results.contains(&Shared::Changed))
}
