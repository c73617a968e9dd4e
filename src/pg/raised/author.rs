//! The author of a statement: the role that has written the expressions which the server may evaluate for it.

use pgrx::pg_sys::{self, Oid};

use crate::pg::error::{Report, or_raise};
use crate::pg::function::Function;
use crate::pg::run_as::NOBODY;
use crate::pg::session::is_superuser;
use crate::pg::utility::as_extension_owner;
use crate::pg::{bgworker, relation, server, spi};

/// A function runs as the author whichever expression calls it. So the role that writes the statement must be trusted
/// with the author's rights.
#[derive(Clone, Copy, Default)]
pub(crate) struct Author {
    /// The owner of the object that the statement creates.
    pub(super) role: Option<Oid>,
    /// The owners of these relations and of their partitions count too. No query of ours has more than two.
    pub(super) relations: [Option<Oid>; 2],
    /// The planner folds only the immutable functions of stored expressions. Any other comes from the query itself.
    pub(super) is_planning: bool,
}

impl Author {
    /// For planning a query that a less trusted role has written. Functions get the privileges of PUBLIC.
    pub(crate) const UNKNOWN: Author = Author {
        role: Some(NOBODY),
        relations: [None, None],
        is_planning: true,
    };

    /// For a statement that creates an object of this owner.
    pub(crate) fn of_object(role: Option<Oid>) -> Author {
        Author {
            role,
            ..Author::default()
        }
    }

    /// For planning a query on these relations of users.
    pub(crate) fn of_query(relations: &[Oid]) -> Author {
        let first = relations.first().copied();
        let second = relations.iter().copied().find(|other| Some(*other) != first);
        match relations.iter().all(|it| [first, second].contains(&Some(*it))) {
            true => Author {
                role: None,
                relations: [first, second],
                is_planning: true,
            },
            false => Author::UNKNOWN,
        }
    }

    /// The role that a function runs as: the one ordinary role among the authors. Without one it is the function's owner.
    /// With several, each could call another's function, so it is none of them.
    pub(super) fn role_for(self, function: Function) -> Oid {
        let roots = self.relations.into_iter().flatten();
        let family = roots.flat_map(|root| relation::inheritors(root, pg_sys::NoLock as i32));
        let mut ordinary: Vec<Oid> = family.filter_map(relation::owner).chain(self.role).collect();
        ordinary.retain(|role| !is_superuser(*role));
        if ordinary.is_empty()
            && is_superuser(function.owner)
            && !self.is_planning
            && !server::runs_extension_script()
        {
            ordinary = domain_owners(function.oid);
        }
        match ordinary.first() {
            None => function.owner,
            Some(first) if ordinary.iter().all(|role| role == first) => *first,
            Some(_) => NOBODY,
        }
    }
}

/// The ordinary roles that call a function in the check of a domain. A superuser's object may have a constant of such a
/// type. `pg_depend` leaves built-in functions out, so this searches the stored expressions.
fn domain_owners(function: Oid) -> Vec<Oid> {
    let sql = "SELECT typowner FROM pg_constraint JOIN pg_type t ON t.oid = contypid JOIN pg_authid r ON r.oid = typowner \
                WHERE NOT rolsuper AND conbin::text ~ ('funcid ' || $1 || ' ')";
    let read = || spi::read(sql, &[function.into()], |row| row.get(1)).map_err(Report::from);
    or_raise(bgworker::with_latest_snapshot(|| as_extension_owner(read)))
}
