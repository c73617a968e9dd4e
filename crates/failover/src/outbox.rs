//! The outbox: collects the actions of one step, and leaves out those that would repeat a recent one.

use pg_ha_model::Millis;
use pg_ha_model::group::Command;

use crate::event::{Action, Order};
use crate::view::MemberView;

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    actions: Vec<Action>,
    /// The number of the last action whose completion the server's status reports.
    ticket: u64,
    last_order: Option<(Order, Millis)>,
    /// Several tasks may each repeat a proposal in every step.
    recent_proposals: Vec<(Command, Millis)>,
    last_logged: String,
}

impl Outbox {
    pub(crate) fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    pub(crate) fn take(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    pub(crate) fn next_ticket(&mut self) -> u64 {
        self.ticket += 1;
        self.ticket
    }

    /// Whether the server's status is older than the completion of an action.
    pub(crate) fn is_pending(&self, view: &MemberView) -> bool {
        view.server.done < self.ticket
    }

    /// Gives an order, unless it was just given.
    pub(crate) fn order(&mut self, view: &MemberView, order: Order) {
        let last = self.last_order.as_ref();
        if last.is_some_and(|(last, at)| *last == order && is_recent(view, *at)) || self.is_pending(view) {
            return;
        }
        self.last_order = Some((order.clone(), view.now));
        let ticket = self.next_ticket();
        self.push(Action::Order { ticket, order });
    }

    /// Proposes, unless the same was just proposed.
    pub(crate) fn propose(&mut self, view: &MemberView, command: Command) {
        self.recent_proposals.retain(|(_, at)| is_recent(view, *at));
        if self.recent_proposals.iter().all(|(recent, _)| *recent != command) {
            self.recent_proposals.push((command.clone(), view.now));
            self.push(Action::Propose(command));
        }
    }

    /// Logs a message, unless it is the same as the last one.
    pub(crate) fn log_once(&mut self, text: String) {
        if self.last_logged != text {
            self.last_logged = text.clone();
            self.actions.push(Action::Log(text));
        }
    }

    /// Lets the last message be logged again.
    pub(crate) fn forget_logged(&mut self) {
        self.last_logged.clear();
    }
}

fn is_recent(view: &MemberView, at: Millis) -> bool {
    view.now.since(at) < Millis(view.heartbeat().0 * 2)
}
