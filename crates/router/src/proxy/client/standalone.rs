//! What a client of a standalone router does beyond a member's: its backend may refuse a request, and its silence is news.

use std::time::Duration;

use pg_ha_routing::time::micros;

use super::Client;
use super::checkout::Stage;
use super::outcome::Sequel;
use crate::proxy::event_loop::EventLoop;

/// After this time without an answer, the router asks the server whether it is there.
const SUSPECT_AFTER: Duration = Duration::from_secs(2);

impl Client {
    /// Holds the requests that its backend has refused for the next one. Returns whether it could.
    pub(super) fn take_back_refused(&mut self) -> bool {
        let Some((checkout, unanswered)) = self.checkout.as_mut().zip(self.unanswered.as_mut()) else {
            return false;
        };
        let link = &mut checkout.backend.link;
        if !(link.has_refused && matches!(checkout.stage, Stage::Running)) {
            return false;
        }
        self.sequel = self.session.take_back(link, unanswered).map(Sequel::Resend);
        self.sequel.is_some()
    }

    pub(in crate::proxy) fn report_silence(&self, context: &EventLoop) {
        if let Some((standalone, checkout)) = context.shared.standalone.get().zip(self.checkout.as_ref())
            && context.now >= self.active_at + micros(SUSPECT_AFTER)
            && !(self.session.is_quiet() || self.connection.is_stalled())
        {
            standalone.suspect(checkout.subpool.node);
        }
    }
}
