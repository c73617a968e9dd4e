//! The dry run of a forced promotion of the connected member.

use super::Plan;
use crate::cluster::session::Session;
use crate::terminal::error::Result;

pub(super) fn plan(session: &Session) -> Result<Plan> {
    let connection = &session.connection;
    let mut plan = Plan {
        subject: format!("forced promotion of \"{}\"", session.name),
        ..Plan::default()
    };
    for row in connection
        .query("SELECT kind, message FROM ha.explain_promotion()", &[])?
        .iter()
    {
        let message = row.text("message").to_owned();
        match row.text("kind") {
            "step" => plan.steps.push(message),
            "obstacle" => plan.obstacles.push(message),
            "loss" => plan.effects.push(("Loss", message)),
            _ => plan.effects.push(("Warning", message)),
        }
    }
    Ok(plan)
}
