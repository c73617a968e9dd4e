//! Failures that show a lost row or a divergence. The runner does not repeat them: no later pass makes up for one.

/// The start of such a failure's message. It is text and not a type, so that it survives the waits and threads that
/// quote an error in their own.
pub(crate) const MARK: &str = "[wrong rows] ";

/// Like `bail!`, for a row that is lost, doubled or different.
macro_rules! bail_rows {
    ($($message:tt)+) => {
        anyhow::bail!("{}{}", $crate::harness::wrong_rows::MARK, format!($($message)+))
    };
}

/// Like `ensure!`, for a check that no row is lost, doubled or different.
macro_rules! ensure_rows {
    ($condition:expr $(,)?) => {
        ensure_rows!($condition, "{}", stringify!($condition))
    };
    ($condition:expr, $($message:tt)+) => {
        anyhow::ensure!($condition, "{}{}", $crate::harness::wrong_rows::MARK, format!($($message)+))
    };
}

/// The mark for an unexpected result of this query: [`MARK`] if it reads a table of the scenario's own.
pub(crate) fn mark_for(query: &str) -> &'static str {
    let query = query.to_lowercase();
    let words: Vec<&str> = query.split(|c: char| c.is_whitespace() || c == '(').collect();
    let mut words = words.into_iter().filter(|word| !word.is_empty()).peekable();
    while let Some(word) = words.next() {
        let is_own = |name: &&str| {
            let others = [
                "ha.",
                "pg_",
                "information_schema.",
                "select",
                "values",
                "unnest",
                "generate_series",
            ];
            !others.iter().any(|start| name.starts_with(start))
        };
        if ["from", "join", "table"].contains(&word) && words.peek().is_some_and(is_own) {
            return MARK;
        }
    }
    ""
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_queries_of_a_scenarios_tables_are_marked() {
        for query in [
            "SELECT count(*) FROM orders",
            "TABLE t",
            "SELECT (SELECT 1 FROM ha.status), (SELECT max(id)\nfrom pgbench_history)",
            "SELECT 1 FROM pg_class c JOIN public.t ON true",
        ] {
            assert_eq!(mark_for(query), MARK, "{query}");
        }
        for query in [
            "SELECT pg_is_in_recovery()",
            "SELECT state FROM ha.status JOIN pg_stat_replication ON true",
            "SELECT count(*) FROM (SELECT FROM ha.doctor()) d",
        ] {
            assert_eq!(mark_for(query), "", "{query}");
        }
    }
}
