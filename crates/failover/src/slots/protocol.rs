//! What members tell each other about logical slots. The names of the fields are those of the control packet, and of the
//! file `primary-slots`.

use pg_ha_model::Lsn;
use serde::{Deserialize, Serialize};

use super::{LogicalSlot, SlotPosition};

/// A logical slot of a primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedSlot {
    pub(crate) name: String,
    plugin: String,
    database: u32,
    pub(crate) restart: u64,
    confirmed: u64,
    pub(crate) catalog_xmin: u32,
    two_phase: bool,
    two_phase_at: u64,
    pub(crate) failover: bool,
    /// The first snapshot that decoding from the slot reads, if there is one.
    pub(crate) snapshot: Option<u64>,
    /// The first rewrite of a catalog whose mapping files the slot needs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) mapping: Option<u64>,
}

impl OfferedSlot {
    pub(crate) fn of(slot: &LogicalSlot, snapshot: Option<Lsn>, mapping: Option<Lsn>) -> OfferedSlot {
        OfferedSlot {
            name: slot.name.clone(),
            plugin: slot.plugin.clone(),
            database: slot.database,
            restart: slot.position.restart.0,
            confirmed: slot.position.confirmed.0,
            catalog_xmin: slot.position.catalog_xmin,
            two_phase: slot.two_phase,
            two_phase_at: slot.two_phase_at,
            failover: slot.failover,
            snapshot: snapshot.map(|lsn| lsn.0),
            mapping: mapping.map(|lsn| lsn.0),
        }
    }

    pub(crate) fn to_local(&self) -> LogicalSlot {
        LogicalSlot {
            name: self.name.clone(),
            plugin: self.plugin.clone(),
            database: self.database,
            position: SlotPosition {
                restart: Lsn(self.restart),
                confirmed: Lsn(self.confirmed),
                catalog_xmin: self.catalog_xmin,
            },
            two_phase: self.two_phase,
            two_phase_at: self.two_phase_at,
            failover: self.failover,
            synced: false,
            valid: true,
        }
    }
}

/// A logical slot of the primary, without its position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownSlot {
    /// Its name.
    pub name: String,
    /// Its output plugin.
    pub plugin: String,
    /// The OID of its database.
    pub database: u32,
    /// It is invalidated there.
    pub is_lost: bool,
}

impl KnownSlot {
    /// What is known of a slot of this server.
    pub fn of(slot: &LogicalSlot) -> KnownSlot {
        KnownSlot {
            name: slot.name.clone(),
            plugin: slot.plugin.clone(),
            database: slot.database,
            is_lost: !slot.valid,
        }
    }
}

/// A primary's slots, of which standbys keep copies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotOffer {
    /// The catalog xmin retained for the receiver, according to its report; 0: none.
    pub(crate) guarded: u32,
    pub(crate) slots: Vec<OfferedSlot>,
    /// Its invalidated slots, which stay so on the next primary.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) lost: Vec<KnownSlot>,
}

impl SlotOffer {
    /// All slots, as a standby stores them.
    pub(crate) fn known_slots(&self) -> Vec<KnownSlot> {
        let valid = self.slots.iter().map(|slot| KnownSlot::of(&slot.to_local()));
        valid.chain(self.lost.iter().cloned()).collect()
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.slots.iter().map(|slot| slot.name.as_str())
    }
}

/// Why a standby could not continue logical slots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotShortfall {
    /// What it lacks.
    pub reason: String,
    /// What to do.
    pub hint: String,
    /// It will not end in a moment by itself.
    pub is_lasting: bool,
}

/// A member's report on its own logical slots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotCopies {
    /// Their oldest catalog xmin; 0: there are no slots.
    pub(crate) needs: u32,
    /// The slots that it could continue.
    pub(crate) names: Vec<String>,
    /// The restart LSN and the catalog xmin of each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) starts: Vec<(u64, u32)>,
    /// It would help if the primary's slots needed less WAL.
    pub(crate) lacks_wal: bool,
    /// Why a copy is missing or incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) shortfall: Option<SlotShortfall>,
    /// The snapshot that the member needs, and how many bytes of it were received.
    pub(crate) wants: Option<(u64, u64)>,
}

/// What a packet says about slots.
#[derive(Debug, Clone, Default)]
pub struct SlotReports {
    /// From a confirmed primary.
    pub offer: Option<SlotOffer>,
    /// From every member that has read its slots.
    pub copies: Option<SlotCopies>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reports_keep_their_form() {
        let offer = r#"{"guarded":7,"slots":[{"name":"a","plugin":"p","database":5,"restart":1,"confirmed":2,"catalog_xmin":7,"two_phase":false,"two_phase_at":0,"failover":true,"snapshot":1,"mapping":2}],"lost":[{"name":"b","plugin":"p","database":5,"is_lost":true}]}"#;
        let read: SlotOffer = serde_json::from_str(offer).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), offer);
        let copies = r#"{"needs":7,"names":["a"],"starts":[[1,7]],"lacks_wal":true,"shortfall":{"reason":"r","hint":"h","is_lasting":true},"wants":[1,0]}"#;
        let read: SlotCopies = serde_json::from_str(copies).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), copies);
    }
}
