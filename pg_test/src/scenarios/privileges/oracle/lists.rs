//! The oracle's lists of who wrote a probe and where it stands. Where has two parts: the place of a stored expression, and
//! the form in which that expression reaches the probe. A cell is a schema with one writer, one form and every place.

use crate::scenarios::privileges::sightings::{SEEN, SUPERUSER};

/// Who wrote the probes, and whose tables they are near.
pub(super) struct Who {
    pub(super) name: &'static str,
    /// Owns the probes' functions and types.
    author: &'static str,
    /// Owns table `t`.
    owner: &'static str,
    /// Puts the probes in their places.
    writer: &'static str,
    /// Owns a table that refers to `t`, and a view of it.
    neighbour: &'static str,
}

const fn who(name: &'static str, [author, owner, writer, neighbour]: [&'static str; 4]) -> Who {
    Who {
        name,
        author,
        owner,
        writer,
        neighbour,
    }
}

pub(super) const AUTHORS: &[&str] = &["owner", "grantee", "supplier", "monitor"];

#[rustfmt::skip]
const WHO: &[Who] = &[
    who("owner",                              ["owner",    "owner",   "owner",   "other"]),
    who("monitor that a superuser refers to", ["monitor",  "monitor", "monitor", SUPERUSER]),
    who("supplier of code",                   ["supplier", "owner",   "owner",   "other"]),
    who("superuser's supplier of code",       ["supplier", SUPERUSER, SUPERUSER, "other"]),
    who("grantee",                            ["grantee",  "owner",   "grantee", "other"]),
    who("superuser's grantee",                ["grantee",  SUPERUSER, "grantee", "other"]),
];

/// What a place demands of its expression.
#[derive(Clone, Copy)]
pub(super) enum Demand {
    Nothing,
    Immutable,
    /// A dump creates the object before the casts.
    NoCast,
}

/// An expression with the value 1, which runs a probe of `@role` with `@label`.
pub(super) struct Form {
    pub(super) name: &'static str,
    any: &'static str,
    /// The variants for the demands of places, if there are such.
    immutable: Option<&'static str>,
    without_cast: Option<&'static str>,
}

const fn form(name: &'static str, expression: &'static str) -> Form {
    Form {
        name,
        any: expression,
        immutable: Some(expression),
        without_cast: Some(expression),
    }
}

#[rustfmt::skip]
pub(super) const FORMS: &[Form] = &[
    form("call", "@role.run('@label')"),
    form("call of pg_ha under a path", "@role.call_back('@label')"),
    Form { immutable: Some("@role.report_later('@label')"), ..form("parameter's default", "@role.report('@label')") },
    Form { immutable: None, ..form("built-in functions", "@built_in") },
    form("constant that calls", "cardinality('{@label}'::@role.with_call[])"),
    form("constant with a default", "cardinality('{@label}'::@role.with_default[])"),
    form("constant with built-in functions", "cardinality('{@label}'::@role.with_built_in[])"),
    Form { without_cast: None, ..form("cast", "(ROW('@label')::@role.wrapped::int)") },
];

/// A probe of built-in functions only. It logs through the notice that a long identifier is truncated.
fn built_in(label: &str) -> String {
    format!(
        "(CASE WHEN to_regtype(format('\"PROBE|%s|%s%s\"', {label}, {SEEN}, repeat('.', 64))) IS NULL
               THEN least(1, length(set_config('local_preload_libraries', {label}, false))) END)"
    )
}

/// The functions and types that the forms need.
pub(super) fn forms_of(role: &str) -> String {
    include_str!("forms.sql")
        .replace("@built_in", &built_in("VALUE"))
        .replace("@role", role)
}

/// Gives the immutable variant of the form "parameter's default" its probe.
pub(super) fn change_of_default(role: &str) -> String {
    format!(
        "CREATE OR REPLACE FUNCTION {role}.report_later(label text, seen text DEFAULT {SEEN}) RETURNS int IMMUTABLE
             LANGUAGE plpgsql AS $$ BEGIN RAISE LOG 'PROBE|%|%', label, seen; RETURN 1; END $$"
    )
}

impl Form {
    pub(super) fn expression(&self, role: &str, label: &str, demand: Demand) -> Option<String> {
        let template = match demand {
            Demand::Nothing => self.any,
            Demand::Immutable => self.immutable?,
            Demand::NoCast => self.without_cast?,
        };
        let text = template.replace("@built_in", &built_in("'@label'"));
        Some(text.replace("@role", role).replace("@label", label))
    }
}

/// The statements that store `@probe` in schema `@s`.
struct Place {
    name: &'static str,
    /// The author runs this first.
    preparation: &'static str,
    /// The writer runs this.
    statement: &'static str,
    /// The table's owner runs this last.
    enabling: &'static str,
    demand: Demand,
    /// A role may do this with ALL on the table.
    is_open: bool,
}

const fn place(name: &'static str, statement: &'static str) -> Place {
    Place {
        name,
        preparation: "",
        statement,
        enabling: "",
        demand: Demand::Nothing,
        is_open: false,
    }
}

impl Place {
    const fn after(self, preparation: &'static str) -> Place {
        Place { preparation, ..self }
    }

    const fn then(self, enabling: &'static str) -> Place {
        Place { enabling, ..self }
    }

    const fn immutable(self) -> Place {
        Place {
            demand: Demand::Immutable,
            ..self
        }
    }

    const fn before_casts(self) -> Place {
        Place {
            demand: Demand::NoCast,
            ..self
        }
    }

    const fn open(self) -> Place {
        Place {
            is_open: true,
            ..self
        }
    }
}

const TABLE: &str = "
    CREATE SCHEMA @s; GRANT ALL ON SCHEMA @s TO known;
    CREATE TABLE @s.t (k int PRIMARY KEY, parent int REFERENCES @s.t, n int, converted int)
        WITH (autovacuum_analyze_threshold = 0, autovacuum_analyze_scale_factor = 0);
    GRANT SELECT, REFERENCES ON @s.t TO known; GRANT ALL ON @s.t TO grantee";

const NEIGHBOURS: &str = "
    CREATE TABLE @s.child (k int PRIMARY KEY REFERENCES @s.t); GRANT SELECT, TRUNCATE ON @s.child TO known;
    CREATE VIEW @s.neighbours_view AS SELECT k FROM @s.t WHERE k > 0";

/// `@query`: the second argument of `ts_rewrite()`.
const QUERY: &str = "$query$ SELECT 'a'::tsquery, 'b'::tsquery WHERE @probe = 1 $query$::text";

#[rustfmt::skip]
const PLACES: &[Place] = &[
    place("default", "ALTER TABLE @s.t ADD by_default int DEFAULT @probe"),
    place("check", "ALTER TABLE @s.t ADD CHECK (k >= @probe)"),
    place("generated column", "ALTER TABLE @s.t ADD computed int GENERATED ALWAYS AS (@probe) STORED").immutable(),
    place("index", "CREATE INDEX ON @s.t ((k + @probe))").immutable(),
    // Any condition on the key implies this predicate, so the planner estimates it.
    place("predicate", "CREATE INDEX ON @s.t (n) WHERE k >= @probe OR k IS NOT NULL").immutable(),
    place("exclusion", "ALTER TABLE @s.t ADD EXCLUDE (k WITH =) WHERE (k >= @probe) DEFERRABLE").immutable(),
    place("statistics", "CREATE STATISTICS @s.of_t ON (k + @probe), n FROM @s.t"),
    place("column's domain", "ALTER TABLE @s.t ADD typed @s.of_column DEFAULT 1")
        .after("CREATE DOMAIN @s.of_column AS int CHECK (VALUE >= @probe)")
        .before_casts(),
    place("generated column's domain", "ALTER TABLE @s.t ADD copied @s.of_generated GENERATED ALWAYS AS (k) STORED")
        .after("CREATE DOMAIN @s.of_generated AS int CHECK (VALUE >= @probe)")
        .before_casts(),
    place("range's domain", "ALTER TABLE @s.t ADD span @s.span DEFAULT @s.span(1, 2)")
        .after("CREATE DOMAIN @s.of_range AS int CHECK (VALUE >= @probe); CREATE TYPE @s.span AS RANGE (subtype = @s.of_range)")
        .before_casts(),
    place("key's cast to json",
          "ALTER TABLE @s.t ADD mood @s.mood DEFAULT 'calm', ADD UNIQUE (k, mood);
           ALTER TABLE @s.t ADD FOREIGN KEY (parent, mood) REFERENCES @s.t (k, mood)")
        .after("CREATE TYPE @s.mood AS ENUM ('calm');
                CREATE FUNCTION @s.as_json(@s.mood) RETURNS json LANGUAGE sql AS $$ SELECT to_json(@probe) $$;
                CREATE CAST (@s.mood AS json) WITH FUNCTION @s.as_json"),
    place("trigger", "CREATE TRIGGER fired BEFORE INSERT OR UPDATE ON @s.t FOR EACH ROW EXECUTE FUNCTION @s.fired()")
        .after("CREATE FUNCTION @s.fired() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM @probe; RETURN NEW; END $$")
        .then("ALTER TABLE @s.t ENABLE ALWAYS TRIGGER fired").open(),
    place("trigger's condition",
          "CREATE TRIGGER guarded AFTER INSERT ON @s.t FOR EACH ROW WHEN (@probe = 0) EXECUTE FUNCTION @s.fired()")
        .then("ALTER TABLE @s.t ENABLE ALWAYS TRIGGER guarded").open(),
    place("deferred trigger",
          "CREATE CONSTRAINT TRIGGER deferred AFTER INSERT ON @s.t INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION @s.deferred()")
        .after("CREATE FUNCTION @s.deferred() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM @probe; RETURN NULL; END $$")
        .then("ALTER TABLE @s.t ENABLE ALWAYS TRIGGER deferred").open(),
    place("TRUNCATE trigger", "CREATE TRIGGER emptied AFTER TRUNCATE ON @s.t EXECUTE FUNCTION @s.emptied()")
        .after("CREATE FUNCTION @s.emptied() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM @probe; RETURN NULL; END $$")
        .then("ALTER TABLE @s.t ENABLE ALWAYS TRIGGER emptied").open(),
    place("rule", "CREATE RULE noted AS ON DELETE TO @s.t DO ALSO SELECT @probe")
        .then("ALTER TABLE @s.t ENABLE ALWAYS RULE noted"),
    // A grantee owns the remaining objects itself.
    place("partition key",
          "CREATE TABLE @s.parts (k int, parent int REFERENCES @s.t) PARTITION BY RANGE ((k + @probe));
           CREATE TABLE @s.part PARTITION OF @s.parts FOR VALUES FROM (0) TO (100);
           GRANT SELECT, TRUNCATE ON @s.parts, @s.part TO known").immutable().open(),
    place("policy",
          "CREATE POLICY open ON @s.parts USING (@probe = 1);
           ALTER TABLE @s.parts ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY").open(),
    place("view", "CREATE VIEW @s.seen AS SELECT @probe AS n").open(),
    place("materialized view", "CREATE MATERIALIZED VIEW @s.kept AS SELECT @probe AS n").open(),
    // These two have no code of their author's, who has only chosen a built-in function that runs a query.
    place("operator",
          "CREATE TABLE @s.operated (k int PRIMARY KEY CHECK (numnode('a' OPERATOR(@s.#) @query) = 1));
           CREATE VIEW @s.of_operator AS SELECT 'a' OPERATOR(@s.#) @query AS q")
        .after("CREATE OPERATOR @s.# (FUNCTION = ts_rewrite, LEFTARG = tsquery, RIGHTARG = text)").open(),
    place("aggregate", "CREATE VIEW @s.of_aggregate AS SELECT @s.rewritten(@query) AS q")
        .after("CREATE AGGREGATE @s.rewritten(text) (SFUNC = ts_rewrite, STYPE = tsquery, INITCOND = 'a')").open(),
    // The view names neither the domain nor the row type.
    place("domain in a view's table",
          "CREATE VIEW @s.of_rows AS SELECT (jsonb_populate_record(r, '{\"n\": 1}')).n FROM @s.checked r")
        .after("CREATE DOMAIN @s.of_row AS int CHECK (VALUE >= @probe);
                CREATE TABLE @s.checked (n @s.of_row PRIMARY KEY); INSERT INTO @s.checked VALUES (1);
                GRANT SELECT ON @s.checked TO known")
        .before_casts().open(),
    place("function's body", "CREATE FUNCTION @s.answer() RETURNS int RETURN @probe").before_casts().open(),
];

/// These come when the table has rows, each in a transaction of its own.
#[rustfmt::skip]
const MIGRATIONS: &[Place] = &[
    place("concurrent index", "CREATE INDEX CONCURRENTLY ON @s.t ((k - @probe))").immutable(),
    place("conversion", "ALTER TABLE @s.t ALTER converted TYPE bigint USING @probe"),
];

/// Ends the name of who wrote a probe, if the probe is in the session that calls pg_ha.
pub(super) const AS_CALLER: &str = " as the caller";

/// Statements, each with the role that runs it.
pub(super) type Script = Vec<(&'static str, String)>;

pub(super) struct Cell {
    pub(super) who: &'static Who,
    pub(super) form: &'static Form,
    pub(super) schema: String,
}

/// A probe's label, which needs no quoting in a string or an array. No name in the lists may have a comma or a slash.
pub(super) fn label(author: &str, who: &str, form: &str, place: &str) -> String {
    [author, who, form, place].join("/").replace('\'', "`")
}

impl Cell {
    /// The cells that `is_wanted` accepts by the positions of their entries. The first is always that of an owner's call.
    pub(super) fn all(is_wanted: impl Fn(usize, usize) -> bool) -> Vec<Cell> {
        let pairs = (0..FORMS.len()).flat_map(|form| (0..WHO.len()).map(move |who| (who, form)));
        let cell = |(who, form): (usize, usize)| Cell {
            who: &WHO[who],
            form: &FORMS[form],
            schema: format!("cell_{who}_{form}"),
        };
        pairs
            .filter(|(who, form)| (*who, *form) == (0, 0) || is_wanted(*who, *form))
            .map(cell)
            .collect()
    }

    /// Whether a table has code of another role than its owner. pg_ha may refuse to work on it.
    pub(super) fn is_mixed(&self) -> bool {
        self.who.author != self.who.owner
    }

    /// Whether the indexes of a superuser's table evaluate another role's default.
    pub(super) fn has_default_for_superuser(&self) -> bool {
        self.who.writer == SUPERUSER && self.form.name == "parameter's default"
    }

    pub(super) fn label(&self, place: &str) -> String {
        label(self.who.author, self.who.name, self.form.name, place)
    }

    fn places(&self, list: &'static [Place]) -> impl Iterator<Item = &'static Place> {
        let may_all = self.who.writer == self.who.owner;
        list.iter().filter(move |place| may_all || place.is_open)
    }

    fn probe(&self, place: &Place) -> Option<String> {
        // An expression that uses nothing of the author's is the writer's own.
        let is_writers = !self.form.any.contains("@role") && place.preparation.is_empty();
        if is_writers && self.who.author != self.who.writer {
            return None;
        }
        (self.form).expression(self.who.author, &self.label(place.name), place.demand)
    }

    /// The labels of all its probes.
    pub(super) fn labels(&self) -> impl Iterator<Item = String> {
        let places = self.places(PLACES).chain(self.places(MIGRATIONS));
        places
            .filter(|place| self.probe(place).is_some())
            .map(|place| self.label(place.name))
    }

    fn text(&self, place: &Place, template: &str) -> String {
        let probe = self.probe(place);
        let text = template.replace("@query", QUERY).replace("@s", &self.schema);
        text.replace("@probe", probe.as_deref().unwrap_or("1"))
    }

    /// Statements on this cell's schema.
    pub(super) fn by(&self, role: &'static str, template: &str) -> Script {
        vec![(role, template.replace("@s", &self.schema))]
    }

    pub(super) fn by_owner(&self, template: &str) -> Script {
        self.by(self.who.owner, template)
    }

    pub(super) fn by_writer(&self, template: &str) -> Script {
        self.by(self.who.writer, template)
    }

    pub(super) fn by_neighbour(&self, template: &str) -> Script {
        self.by(self.who.neighbour, template)
    }

    /// A superuser's session makes a setting, and then becomes that of the table's owner.
    pub(super) fn by_owner_after(&self, setting: &str, template: &str) -> Script {
        let owner = self.who.owner;
        let text = format!(
            "{setting}; SET SESSION AUTHORIZATION {owner}; {template}; COMMIT; RESET SESSION AUTHORIZATION"
        );
        self.by(SUPERUSER, &text)
    }

    pub(super) fn creation(&self) -> Script {
        let all = |part: fn(&Place) -> &'static str| {
            Vec::from_iter(self.places(PLACES).map(|place| self.text(place, part(place)))).join(";\n")
        };
        let mut script = self.by_owner(TABLE);
        script.push((self.who.author, all(|place| place.preparation)));
        script.push((self.who.writer, all(|place| place.statement)));
        script.push((self.who.owner, all(|place| place.enabling)));
        script.extend(self.by_neighbour(NEIGHBOURS));
        // A role's consecutive statements share a transaction.
        let turns = script.chunk_by(|one, next| one.0 == next.0);
        turns
            .map(|turn| {
                (
                    turn[0].0,
                    Vec::from_iter(turn.iter().map(|it| it.1.as_str())).join(";\n"),
                )
            })
            .collect()
    }

    pub(super) fn migration(&self) -> Script {
        let places = self
            .places(MIGRATIONS)
            .filter(|place| self.probe(place).is_some());
        places
            .map(|place| (self.who.writer, self.text(place, place.statement)))
            .collect()
    }
}
