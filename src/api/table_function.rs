//! The declaration of a SQL function that returns a table.

/// An entry point that returns one row for each item of `for`. `yield` has the columns, in the order of the SQL
/// declaration, each with its type and value.
macro_rules! table_function {
    (fn $function:ident($($argument:ident: $argument_type:ty),* $(,)?) {
        $(let $for_all:pat = $once:expr;)*
        for $item:pat in $items:expr;
        $(let $for_row:pat = $each_time:expr;)*
        yield { $($column:ident: $type:ty = $value:expr,)+ }
    }) => {
        #[pgrx::pg_extern(sql = false)]
        fn $function(
            $($argument: $argument_type),*
        ) -> pgrx::iter::TableIterator<'static, ($(pgrx::name!($column, $type),)+)> {
            $(let $for_all = $once;)*
            pgrx::iter::TableIterator::new(IntoIterator::into_iter($items).map(move |$item| {
                $(let $for_row = $each_time;)*
                ($($value,)+)
            }))
        }
    };
}
