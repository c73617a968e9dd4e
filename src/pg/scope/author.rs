//! The author of a statement: the ordinary role that has written the expressions which the server may evaluate for it.
//!
//! The server folds the constants of generated columns, indexes and partition keys, and checks the domains within literals.
//! It does not say whose expression it is evaluating, so every function of the statement runs as the author. Finding that
//! role takes a search of the catalogs, which is made when the first function is called.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;

use pg_ha_model::sql::lexer::{self, Token};
use pgrx::pg_sys::Oid;

use super::owners::Views;
use super::state::State;
use super::{NOBODY, owners};
use crate::pg::session::is_superuser;

thread_local! {
    /// The author of the innermost scope that has one.
    static CURRENT: RefCell<Option<Rc<Author>>> = const { RefCell::new(None) };
}

/// Where the expressions come from.
enum Source {
    Role(Option<Oid>),
    /// These relations and their partitions.
    Tables(Vec<Oid>),
    /// The objects that this text names with their schema.
    Text(String),
}

pub(crate) struct Author {
    source: Source,
    found: OnceCell<Option<Oid>>,
    /// The functions that the query itself calls, which the source has not chosen.
    own_calls: Vec<Oid>,
    /// The author of the statement which runs this one, as the check of a new foreign key.
    outer: Option<Rc<Author>>,
}

impl Author {
    fn new(source: Source) -> Author {
        Author {
            source,
            found: OnceCell::new(),
            own_calls: Vec::new(),
            outer: None,
        }
    }

    /// For a statement whose expressions a superuser has chosen, or for which the server switches to each owner.
    pub(crate) fn none() -> Author {
        Author::new(Source::Role(None))
    }

    /// For expressions that this role has chosen. In a transaction.
    pub(crate) fn of_role(role: Oid) -> Author {
        Author::new(Source::Role(Some(role).filter(|role| !is_superuser(*role))))
    }

    /// For expressions of a role that is not known. They get the privileges of PUBLIC.
    pub(crate) fn unknown() -> Author {
        Author::new(Source::Role(Some(NOBODY)))
    }

    /// For a statement on these relations.
    pub(crate) fn of_tables(tables: Vec<Oid>) -> Author {
        Author::new(Source::Tables(tables))
    }

    /// For planning a query on these relations, which calls these functions.
    pub(crate) fn of_query(tables: Vec<Oid>, own_calls: Vec<Oid>) -> Author {
        Author {
            own_calls,
            ..Author::of_tables(tables)
        }
    }

    /// For a statement that qualifies its names, as those of a dump do, and that no ordinary role is known to have written.
    pub(crate) fn of_text(statement: &str) -> Author {
        Author::new(Source::Text(statement.to_owned()))
    }

    pub(super) fn within(self, outer: Option<Rc<Author>>) -> Author {
        Author { outer, ..self }
    }

    pub(super) fn current() -> Option<Rc<Author>> {
        State::current()
            .has_author
            .then(|| CURRENT.with_borrow(Clone::clone))?
    }

    pub(super) fn replace(author: Option<Rc<Author>>) -> Option<Rc<Author>> {
        CURRENT.replace(author)
    }

    /// The role that a function runs as. None if it is certain that only superusers have chosen the call.
    pub(super) fn role_for(&self, function: Oid) -> Option<Oid> {
        let outer = self.outer.as_ref().and_then(|outer| outer.role_for(function));
        let own = (!self.own_calls.contains(&function)).then(|| *self.found.get_or_init(|| self.find()));
        owners::single(outer.into_iter().chain(own.flatten()))
    }

    fn find(&self) -> Option<Oid> {
        match &self.source {
            Source::Role(role) => *role,
            Source::Tables(tables) => owners::of_tables(tables),
            Source::Text(text) => owners::of_names(&qualified_names(text), views_of(text)),
        }
    }
}

fn views_of(statement: &str) -> Views {
    match lexer::split_word(statement.as_bytes()).0 {
        b"CREATE" | b"ALTER" => Views::Defined,
        _ => Views::Run,
    }
}

fn qualified_names(statement: &str) -> Vec<(String, String)> {
    let tokens: Vec<Token<'_>> = lexer::tokens(statement.as_bytes(), true).collect();
    let name = |token: &Token<'_>| String::from_utf8(token.name()?).ok();
    let qualified = |three: &[Token<'_>]| match three {
        [schema, dot, object] if dot.is(".") => name(schema).zip(name(object)),
        _ => None,
    };
    tokens.windows(3).filter_map(qualified).collect()
}
