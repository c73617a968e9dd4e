//! `ha.report()`.

use pg_ha_model::report::{Finding, Report};
use serde_json::{Value, json};

use crate::shmem::mailbox::request::{self, LOCAL_TIMEOUT, Request};
use crate::{guc, shmem};

/// The controller's report. That the controller does not answer is a report too.
pub(crate) fn read() -> Value {
    request::call_controller(&Request::Report, LOCAL_TIMEOUT).unwrap_or_else(|_| {
        let name = shmem::area().and_then(|area| area.group.read(|group| group.local_name).to_option());
        let name = name
            .or_else(guc::node_name)
            .unwrap_or_else(|| "this server".to_owned());
        json!(Report::unknown(Finding::of_silent_controller(&name)))
    })
}
