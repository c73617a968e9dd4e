//! The checks that precede a move of clients from one group to another.

use pg_ha_model::text::count;

use crate::checks::Finding;
use crate::request::Description;
use crate::step::Step;

/// Refuses a move after which the clients would miss rows, or a third group would be left without writes.
pub fn require_ready(from: &Description, to: &Description) -> Result<(), Finding> {
    let (source, target) = (from.name(), to.name());
    let refuse = |detail: String, hint: &str| {
        Err(Finding {
            sqlstate: "55000",
            message: format!("cannot move the clients of group \"{source}\" to group \"{target}\""),
            detail,
            hint: hint.to_owned(),
        })
    };
    for (group, other) in [(from, target), (to, source)] {
        let name = group.name();
        let step = group.step.as_deref().and_then(Step::parse);
        if let Some(step) = step.filter(|step| !step.accepts_writes()) {
            let detail = format!("The state of group \"{name}\" is \"{}\".", step.state());
            return refuse(detail, "See ha.status_join there.");
        }
        if let Some(third) = group.moved_to.as_deref().filter(|moved_to| *moved_to != other) {
            let detail = format!("Group \"{name}\" has moved its clients to group \"{third}\".");
            return refuse(detail, "Move them back first.");
        }
    }
    let Some(subscription) = to.provider(source) else {
        let detail = format!("Group \"{target}\" does not subscribe to group \"{source}\".");
        return refuse(
            detail,
            "Move clients to a group that was added with ha.node_join().",
        );
    };
    if subscription.pending_copies > 0 {
        let tables = count(subscription.pending_copies, "table", "tables");
        let detail = format!("Group \"{target}\" is still copying {tables}.");
        return refuse(detail, "Wait for that; see ha.copied_tables there.");
    }
    if subscription.exceptions > 0 {
        let changes = count(subscription.exceptions, "change", "changes");
        let detail = format!("Group \"{target}\" has {changes} of group \"{source}\" in quarantine.");
        return refuse(
            detail,
            "Resolve them there with ha.exception_retry() or ha.exception_discard().",
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Provider;

    fn refusal(change: impl Fn(&mut Description, &mut Description)) -> Option<String> {
        let (mut from, mut to) = (Description::default(), Description::default());
        (from.group.group_name, to.group.group_name) = ("old".to_owned(), "new".to_owned());
        to.step = Some("done".to_owned());
        to.providers.push(Provider {
            group: "old".to_owned(),
            ..Provider::default()
        });
        change(&mut from, &mut to);
        require_ready(&from, &to).err().map(|finding| finding.detail)
    }

    #[test]
    fn clients_move_only_to_a_complete_copy() {
        assert_eq!(refusal(|_, _| {}), None);
        assert!(
            refusal(|_, to| to.step = Some("copy".to_owned()))
                .unwrap()
                .contains("joining")
        );
        assert!(
            refusal(|from, _| from.step = Some("drain".to_owned()))
                .unwrap()
                .contains("parting")
        );
        assert!(
            refusal(|_, to| to.providers.clear())
                .unwrap()
                .contains("does not subscribe")
        );
        assert!(
            refusal(|_, to| to.providers[0].pending_copies = 1)
                .unwrap()
                .contains("copying 1 table")
        );
        assert!(
            refusal(|_, to| to.providers[0].exceptions = 2)
                .unwrap()
                .contains("2 changes")
        );
    }

    #[test]
    fn clients_can_move_back_but_not_past_a_third_group() {
        assert_eq!(refusal(|_, to| to.moved_to = Some("old".to_owned())), None);
        assert!(
            refusal(|_, to| to.moved_to = Some("far".to_owned()))
                .unwrap()
                .contains("far")
        );
        assert!(
            refusal(|from, _| from.moved_to = Some("far".to_owned()))
                .unwrap()
                .contains("far")
        );
    }
}
