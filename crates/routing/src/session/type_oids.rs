//! The OIDs of users' types that a client knows. In another group they stand for other types.
//!
//! A description alone does not count: most clients read an unknown type as text. One that gives an OID a meaning has
//! looked it up in the catalog, or names it in a Parse.

use super::message::text_of;
use crate::lexer::uses;
use crate::wire::SqlError;

/// Lower OIDs are the same in all groups.
const FIRST_USER_OID: u32 = 16384;

/// What a statement has to do with the OIDs of types.
#[derive(Clone, Copy, Default)]
pub(super) struct TypeUse {
    /// It reads the catalog of types.
    looks_up: bool,
    /// It does so for a user's type, whose OID is in its text.
    looks_up_oid: bool,
    /// It declares a parameter to have a user's type.
    declares_oid: bool,
}

impl TypeUse {
    /// `definition`: a query, or the part of Parse after the name.
    pub(super) fn of(definition: &[u8]) -> TypeUse {
        let text = text_of(definition);
        let (types, _) = definition.get(text.len() + 3..).unwrap_or_default().as_chunks();
        let looks_up = uses::reads_types(text);
        TypeUse {
            looks_up,
            looks_up_oid: looks_up && has_decimal_oid(text),
            declares_oid: types.iter().any(|oid| u32::from_be_bytes(*oid) >= FIRST_USER_OID),
        }
    }
}

#[derive(Default)]
pub(super) struct TypeOids {
    /// The catalog of the client's last backend.
    catalog: u64,
    has_moved: bool,
    /// The client has OIDs of that catalog.
    are_known: bool,
    /// That catalog's server has described a parameter of a user's type, which the client may then declare.
    are_described: bool,
    is_looking_up: bool,
}

impl TypeOids {
    /// Fails if the client's OIDs are not those of its next backend.
    pub(super) fn enter(&mut self, catalog: u64) -> Result<(), SqlError> {
        if catalog != self.catalog && catalog != 0 {
            if self.are_known && self.catalog != 0 {
                return Err(outdated());
            }
            (self.has_moved, self.catalog, self.are_described) = (self.catalog != 0, catalog, false);
        }
        Ok(())
    }

    /// Notes a statement that is about to be sent. Fails if it has an OID that the client cannot have learned since its
    /// move.
    pub(super) fn note_statement(&mut self, used: TypeUse) -> Result<(), SqlError> {
        if used.declares_oid && self.has_moved && !(self.are_known || self.are_described) {
            return Err(outdated());
        }
        self.are_known |= used.declares_oid || used.looks_up_oid;
        self.is_looking_up |= used.looks_up;
        Ok(())
    }

    /// Whether the values that pass now may teach the client its first OID.
    pub(super) fn is_watching(&self) -> bool {
        self.is_looking_up && !self.are_known
    }

    /// Whether [`TypeOids::note_parameter_types`] matters.
    pub(super) fn has_moved(&self) -> bool {
        self.has_moved
    }

    /// Takes the body of a ParameterDescription that the client gets.
    pub(super) fn note_parameter_types(&mut self, description: &[u8]) {
        let (types, _) = description.get(2..).unwrap_or_default().as_chunks();
        self.are_described |= types.iter().any(|oid| u32::from_be_bytes(*oid) >= FIRST_USER_OID);
    }

    /// Takes the part of Bind after the names.
    pub(super) fn note_parameters(&mut self, bind: &[u8]) {
        if let Some((formats, rest)) = bind.split_first_chunk().filter(|_| self.is_watching()) {
            self.note_values(
                rest.get(2 * usize::from(u16::from_be_bytes(*formats))..)
                    .unwrap_or_default(),
            );
        }
    }

    /// Takes a count and that many values, as in DataRow.
    pub(super) fn note_values(&mut self, row: &[u8]) {
        let Some((count, mut rest)) = row.split_first_chunk() else {
            return;
        };
        for _ in 0..u16::from_be_bytes(*count) {
            let Some((length, more)) = rest.split_first_chunk() else {
                return;
            };
            let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or(0);
            let value;
            (value, rest) = more.split_at(length.min(more.len()));
            self.are_known |= match *value {
                [a, b, c, d] | [0, 0, 0, 0, a, b, c, d] if !value.iter().all(u8::is_ascii_graphic) => {
                    (FIRST_USER_OID..u32::MAX).contains(&u32::from_be_bytes([a, b, c, d]))
                }
                _ => has_decimal_oid(value),
            };
        }
    }

    /// The backend has answered all requests.
    pub(super) fn end_lookup(&mut self) {
        self.is_looking_up = false;
    }
}

fn has_decimal_oid(text: &[u8]) -> bool {
    text.split(|byte| !byte.is_ascii_alphanumeric())
        .filter_map(|word| str::from_utf8(word).ok()?.parse::<u32>().ok())
        .any(|number| number >= FIRST_USER_OID)
}

fn outdated() -> SqlError {
    SqlError::new(
        "57P01",
        "terminating connection because its database has moved to another group",
    )
    .detail("The session knows the OIDs of user-defined types, which are different there.")
    .hint("Connect again, and look the types up again.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survives_move(query: &[u8], value: &[u8]) -> bool {
        let mut oids = TypeOids::default();
        assert!(oids.enter(1).is_ok() && oids.note_statement(TypeUse::of(query)).is_ok());
        if oids.is_watching() {
            oids.note_values(&[&[0, 1, 0, 0, 0, u8::try_from(value.len()).unwrap()], value].concat());
        }
        oids.enter(1).is_ok() && oids.enter(2).is_ok()
    }

    #[test]
    fn only_the_oid_of_a_users_type_binds_a_client() {
        assert!(survives_move(b"SELECT 20000\0", b"20000"));
        assert!(survives_move(b"SELECT oid FROM pg_type\0", b"3802"));
        assert!(survives_move(b"SELECT typname FROM pg_type\0", b"uuid"));
        assert!(!survives_move(b"SELECT oid FROM PG_TYPE\0", b"20000"));
        assert!(!survives_move(
            b"SELECT 'a'::regtype::oid\0",
            &20_000_u32.to_be_bytes()
        ));
        assert!(!survives_move(b"SELECT format_type(20000, -1)\0", b"a"));
        assert!(!survives_move(b"SELECT $1\0\0\x01\0\x01\0\0", b""));
    }
}
