//! The columns of a row in their order, for `columns!`. Only an `Option` may be null.

use pgrx::datum::{Interval, TimestampWithTimeZone};
use pgrx::pg_sys::Oid;
use pgrx::{FromDatum, IntoDatum, JsonB};

use super::{Error, Row};

/// A type of SQL's.
pub(crate) trait Value: FromDatum + IntoDatum + 'static {}

impl Value for bool {}
impl Value for i16 {}
impl Value for i32 {}
impl Value for i64 {}
impl Value for f64 {}
impl Value for Oid {}
impl Value for String {}
impl Value for JsonB {}
impl Value for Interval {}
impl Value for TimestampWithTimeZone {}
impl<T> Value for Vec<T> where Vec<T>: FromDatum + IntoDatum + 'static {}

/// A [`Value`], or an `Option` of one.
pub(crate) trait Column: Sized {
    fn read(row: &Row<'_>, number: usize) -> Result<Self, Error>;
}

impl<T: Value> Column for T {
    fn read(row: &Row<'_>, number: usize) -> Result<T, Error> {
        row.get(number)
    }
}

impl<T: Value> Column for Option<T> {
    fn read(row: &Row<'_>, number: usize) -> Result<Option<T>, Error> {
        row.maybe(number)
    }
}

/// The columns that are left.
pub(crate) struct Columns<'a, 'r> {
    row: &'a Row<'r>,
    taken: usize,
}

impl<'r> Row<'r> {
    pub(crate) fn columns(&self) -> Columns<'_, 'r> {
        Columns { row: self, taken: 0 }
    }
}

impl Columns<'_, '_> {
    pub(crate) fn take<T: Column>(&mut self) -> Result<T, Error> {
        self.taken += 1;
        T::read(self.row, self.taken)
    }
}
