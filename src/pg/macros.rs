//! The macros that all modules have without an import.

/// A [`Report`](super::error::Report) with this SQLSTATE. The message is a format with its arguments, or any text.
macro_rules! report {
    ($code:ident, $format:literal $($arguments:tt)*) => {
        report!($code, format!($format $($arguments)*))
    };
    ($code:ident, $message:expr $(,)?) => {
        $crate::pg::error::Report::new(pgrx::PgSqlErrorCode::$code, $message)
    };
}

/// Reads a query's columns in their order: into a tuple of these types, as in
/// `columns!(Oid, Option<String>)`, or into these fields of a struct, as in `columns!(Table: oid, name)`.
macro_rules! columns {
    ($name:ident: $($field:ident),+ $(,)?) => {
        |row: &$crate::pg::spi::Row<'_>| {
            let mut columns = row.columns();
            Ok($name { $($field: columns.take()?),+ })
        }
    };
    ($($type:ty),+ $(,)?) => {
        |row: &$crate::pg::spi::Row<'_>| {
            let mut columns = row.columns();
            Ok(($(columns.take::<$type>()?),+))
        }
    };
}
