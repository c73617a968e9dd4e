//! A member's simulated Raft log file. A power failure may lose or tear unflushed writes.

use pg_ha_consensus::{Persist, Record};
use pg_ha_model::record::{self, ReadEnd};

use crate::random::Random;

#[derive(Debug, Default, Clone)]
pub(super) struct Disk {
    file: Vec<u8>,
    durable: usize,
    /// A new file that has not taken the old one's place yet.
    next: Option<Vec<u8>>,
}

fn bytes(records: &[Record]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for one in records {
        // A record beyond the limit of 256 MiB is not made here.
        let _ = record::encode(&one.encode(), &mut bytes);
    }
    bytes
}

impl Disk {
    pub(super) fn of(records: &[Record]) -> Disk {
        let file = bytes(records);
        Disk {
            durable: file.len(),
            file,
            next: None,
        }
    }

    pub(super) fn write(&mut self, persist: &Persist) {
        let bytes = bytes(&persist.records);
        if persist.rewrite {
            self.next = Some(bytes);
        } else {
            // A controller that has ended may have left a new file, which nobody renames.
            self.next = None;
            self.file.extend(bytes);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.file.is_empty()
    }

    pub(super) fn flush(&mut self) {
        if let Some(next) = self.next.take() {
            self.file = next;
        }
        self.durable = self.file.len();
    }

    /// Simulates a crash. A power failure keeps only a random part of the unflushed bytes. Returns whether a record
    /// was torn.
    pub(super) fn crash(&mut self, power: bool, random: &mut Random) -> bool {
        self.next = None;
        if power {
            let kept = self.durable + random.below(self.file.len() - self.durable + 1);
            self.file.truncate(kept);
        }
        let (_, end) = record::decode_all(&self.file);
        let torn = match end {
            ReadEnd::TornTail { offset } | ReadEnd::Corrupt { offset } => {
                self.file.truncate(offset);
                true
            }
            ReadEnd::Clean => false,
        };
        self.durable = self.file.len();
        torn
    }

    pub(super) fn read(&self) -> Result<Vec<Record>, String> {
        let (payloads, end) = record::decode_all(&self.file);
        if end != ReadEnd::Clean {
            return Err(format!("{end:?}"));
        }
        payloads
            .into_iter()
            .map(|payload| Record::decode(payload).map_err(|error| error.to_string()))
            .collect()
    }
}
