//! Exceptions for clients without TLS. They pass by the `hostssl` lines, so what those refuse must be refused again.

use super::rules::{Selection, add, admits_clients};
use super::{Network, Rule, file};

/// Whether a line refuses clients with TLS, or asks more of them than the rule of their exception does.
fn is_stricter(line: &Rule, exception: &Rule) -> bool {
    // A password that the server stores is the same proof by each of these methods.
    let asks_password = ["scram-sha-256", "md5", "password", "trust"].contains(&line.method.as_str());
    let is_alike = (&line.method, &line.options) == (&exception.method, &exception.options);
    line.kind == "hostssl"
        && line.may_share_clients(exception)
        && (line.needs_certificate() || !is_alike && (!asks_password || exception.method == "trust"))
}

/// The rule that rejects the clients of such a line without TLS, within the exception's network.
fn guard(line: &Rule, exception: &Rule) -> Rule {
    let is_wider = exception.network().is_some_and(|network| line.spans(network));
    Rule {
        kind: "hostnossl".to_owned(),
        address: if is_wider { exception } else { line }.address.clone(),
        method: "reject".to_owned(),
        options: String::new(),
        ..line.clone()
    }
}

/// The lines before the `model` of an exception that are stricter, and have no exception or guard of their own before it.
fn bypassed<'a>(lines: &'a [Rule], model: &Rule, exception: &Rule) -> Vec<&'a Rule> {
    let before_exception = Vec::from_iter(lines.iter().take_while(|line| *line != exception));
    let is_settled = |line: &Rule| {
        before_exception.contains(&&guard(line, exception)) || before_exception.contains(&&without_tls(line))
    };
    let before_model = lines.iter().take_while(|line| *line != model);
    before_model
        .filter(|line| is_stricter(line, exception) && !is_settled(line))
        .collect()
}

fn without_tls(rule: &Rule) -> Rule {
    Rule {
        kind: "hostnossl".to_owned(),
        ..rule.clone()
    }
}

/// Lets the clients whom a network's selected rules admit with TLS do without it. `file` is a member's `pg_hba.conf`, whose
/// owner's lines count too. The error is a rule that cannot.
pub fn waive_tls(
    rules: &mut Vec<Rule>,
    file: &str,
    network: Network,
    selection: &Selection,
) -> Result<(), String> {
    let is_selected = |rule: &&Rule| {
        admits_clients(rule)
            && rule.network() == Some(network)
            && selection
                .databases
                .as_ref()
                .is_none_or(|it| *it == rule.databases)
            && selection.roles.as_ref().is_none_or(|it| *it == rule.roles)
    };
    for model in Vec::from_iter(rules.iter().filter(is_selected).cloned()) {
        if model.needs_certificate() {
            return Err(model.masked().to_string());
        }
        let exception = without_tls(&model);
        add(rules, exception.clone());
        // A rule of the type host admits them without TLS by itself.
        let entrance = if model.admits_either_way() {
            &model
        } else {
            &exception
        };
        let place = rules.iter().take_while(|rule| *rule != entrance).count();
        let lines = file::all_rules(&file::with_rules(file, rules));
        for line in bypassed(&lines, &model, entrance).into_iter().rev() {
            let guard = guard(line, entrance);
            if !rules
                .iter()
                .take_while(|rule| *rule != entrance)
                .any(|rule| *rule == guard)
            {
                rules.insert(place, guard);
            }
        }
    }
    Ok(())
}

/// One of a file's lines that holds only with TLS, and an exception by which its clients get in without.
pub fn find_bypass(lines: &[Rule]) -> Option<(&Rule, Rule)> {
    let mut models = lines
        .iter()
        .filter(|line| line.kind == "hostssl" && admits_clients(line));
    models.find_map(|model| {
        let exception = Some(without_tls(model)).filter(|exception| lines.contains(exception))?;
        let line = *bypassed(lines, model, &exception).first()?;
        Some((line, exception))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::file::all_rules;

    const ADMISSION: &str = "hostssl shop all 10.1.0.0/16 scram-sha-256";
    const EXCEPTION: &str = "hostnossl shop all 10.1.0.0/16 scram-sha-256";

    /// The rules that follow these after the waiver.
    fn added(present: &str, file: &str) -> Vec<Rule> {
        let mut rules = all_rules(present);
        let count = rules.len();
        let selection = Selection {
            roles: Some("all".to_owned()),
            ..Selection::default()
        };
        for _ in 0..2 {
            waive_tls(
                &mut rules,
                file,
                Network::parse("10.1.0.0/16").unwrap(),
                &selection,
            )
            .unwrap();
        }
        assert_eq!(find_bypass(&all_rules(&file::with_rules(file, &rules))), None);
        rules.split_off(count)
    }

    #[test]
    fn who_is_refused_with_tls_is_refused_without() {
        for (line, guard) in [
            (
                "hostssl all bob 10.1.0.0/16 reject",
                "hostnossl all bob 10.1.0.0/16 reject",
            ),
            (
                "hostssl all bob all reject",
                "hostnossl all bob 10.1.0.0/16 reject",
            ),
            (
                "hostssl shop all 10.1.0.7/32 reject",
                "hostnossl shop all 10.1.0.7/32 reject",
            ),
            ("hostssl all +gone db1 reject", "hostnossl all +gone db1 reject"),
            (
                "hostssl all admin 10.0.0.0/8 cert",
                "hostnossl all admin 10.1.0.0/16 reject",
            ),
            (
                "hostssl all +staff all ldap ldapserver=a",
                "hostnossl all +staff 10.1.0.0/16 reject",
            ),
            ("hostssl all bob all md5", ""),
            ("host all bob all reject", ""),
            ("hostssl all bob 10.2.0.0/16 reject", ""),
            ("hostssl wiki bob all reject", ""),
        ] {
            let wanted = all_rules(&format!("{guard}\n{EXCEPTION}"));
            assert_eq!(added(&format!("{line}\n{ADMISSION}"), ""), wanted, "{line}");
            assert_eq!(
                added(ADMISSION, &format!("{line}\n{ADMISSION} # pg_ha")),
                wanted,
                "{line}"
            );
        }
        assert_eq!(
            added(&format!("{ADMISSION}\nhostssl all all all reject"), ""),
            all_rules(EXCEPTION)
        );
    }

    #[test]
    fn an_exception_without_its_guard_is_found_and_repaired() {
        let present = format!("hostssl all bob all reject\n{ADMISSION}\n{EXCEPTION}");
        let lines = all_rules(&present);
        assert_eq!(find_bypass(&lines), Some((&lines[0], lines[2].clone())));
        assert_eq!(added(&present, ""), all_rules(EXCEPTION));
    }
}
