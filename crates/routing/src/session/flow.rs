//! The flow of a client's messages: where they stand between two Syncs.

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Flow {
    /// No message of the extended protocol has followed the last Sync.
    #[default]
    Synced,
    /// Only Parse, Describe and Close have.
    Preparing,
    /// Bind or Execute has.
    Running,
    /// After an error, messages are dropped until Sync.
    Skipping,
    /// The server takes the rows of a COPY, and ignores Sync.
    Copying { is_unsynced: bool },
    /// The router answers the request itself. ReadyForQuery is due when the present message has passed.
    Ending,
}

impl Flow {
    pub(super) fn is_copying(self) -> bool {
        matches!(self, Flow::Copying { .. })
    }

    /// Whether the server waits for a Sync.
    pub(super) fn is_unsynced(self) -> bool {
        !matches!(self, Flow::Synced | Flow::Copying { is_unsynced: false })
    }

    /// Follows a message that is neither skipped nor part of a COPY.
    pub(super) fn note_message(&mut self, tag: u8) {
        let is_unsynced = !matches!(tag, b'Q' | b'F' | b'S');
        *self = match (*self, tag) {
            (Flow::Copying { .. }, _) => Flow::Copying { is_unsynced },
            _ if !is_unsynced => Flow::Synced,
            (Flow::Running, _) | (_, b'B' | b'E') => Flow::Running,
            _ => Flow::Preparing,
        };
    }

    pub(super) fn end_copy(&mut self) {
        if let Flow::Copying { is_unsynced } = *self {
            *self = if is_unsynced { Flow::Running } else { Flow::Synced };
        }
    }
}
