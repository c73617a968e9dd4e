use proptest::prelude::*;

use super::{Extension, Subscriber};

fn subscriber(roles: &[String]) -> Subscriber {
    Subscriber {
        roles: roles.to_vec(),
        ..Subscriber::default()
    }
}

/// The text of all parts.
fn adapt(script: &str, roles: &[String]) -> String {
    let parts = super::adapt(script, &subscriber(roles));
    parts.into_iter().map(|part| part.text).collect()
}

#[test]
fn grantors_and_owners_of_extensions_run_their_own_statements() {
    let here = Subscriber {
        superusers: vec!["root".to_owned()],
        extensions: vec![Extension {
            name: "\"uuid-ossp\"".to_owned(),
            owner: "bob".to_owned(),
            version: Some("'1.0'".to_owned()),
        }],
        ..subscriber(&["bob", "root"].map(str::to_owned))
    };
    let script = "CREATE EXTENSION IF NOT EXISTS \"uuid-ossp\" WITH SCHEMA public;\n\
                  SET SESSION AUTHORIZATION bob;\nGRANT ALL ON FUNCTION \"S\".f(t.u) TO root;\nRESET SESSION AUTHORIZATION;\n\
                  SET SESSION AUTHORIZATION carol;\nGRANT ALL ON s.t TO bob;\nRESET SESSION AUTHORIZATION;\
                  ALTER EVENT TRIGGER e OWNER TO root;";
    let mut parts = super::adapt(script, &here);
    parts.retain(|part| !part.text.trim().is_empty());
    let found: Vec<_> = parts
        .iter()
        .map(|part| (part.role.as_deref(), part.text.trim()))
        .collect();
    assert_eq!(
        found,
        [
            (
                Some("bob"),
                "CREATE EXTENSION IF NOT EXISTS \"uuid-ossp\" WITH SCHEMA public VERSION '1.0';"
            ),
            (Some("bob"), "GRANT ALL ON FUNCTION \"S\".f(t.u) TO root;"),
            (
                None,
                "GRANT ALL ON s.t TO bob;\nALTER EVENT TRIGGER e OWNER TO root;"
            ),
        ]
    );
    assert_eq!(parts[1].schemas(), ["\"S\"", "t"]);
}

#[test]
fn each_object_has_its_owner_and_settings_stand_alone() {
    let script = "--\n-- Name: a; Type: TABLE; Schema: s; Owner: bob\n--\nCREATE TABLE s.a (); ALTER TABLE s.a OWNER TO bob;\n\
                  SET default_tablespace = '';\n\
                  --\n-- Name: i; Type: INDEX; Schema: s; Owner: bob\n--\nCREATE INDEX i ON s.a ((1));\n\
                  --\n-- Name: b; Type: VIEW; Schema: s; Owner: carol\n--\n\
                  CREATE VIEW s.b AS SELECT '\n-- Name: b; Type: VIEW; Schema: s; Owner: bob\n'; ALTER VIEW s.b OWNER TO carol;";
    let parts = super::adapt(script, &subscriber(&["bob".to_owned()]));
    let found: Vec<_> = parts
        .iter()
        .map(|part| {
            (
                part.owner.as_deref().filter(|_| !part.is_setting),
                part.is_setting,
                part.commands().len(),
            )
        })
        .collect();
    assert_eq!(
        found,
        [
            (Some("bob"), false, 2),
            (None, true, 1),
            (Some("bob"), false, 1),
            (None, false, 1)
        ]
    );
}

/// The lines that are left, for scripts of one statement a line.
fn left(script: &str) -> Vec<String> {
    let roles = ["\"Bob\"", "bob", "\"a\"\"\n TO b\""].map(str::to_owned);
    let adapted = adapt(script, &roles);
    adapted
        .lines()
        .filter(|line| !line.is_empty())
        .map(str::to_owned)
        .collect()
}

#[test]
fn a_list_of_varchar_values_keeps_its_form() {
    let array = "(ARRAY['a'::character varying, 'b'::character varying])";
    let index =
        |cast: &str| format!("CREATE INDEX i ON t USING btree (n) WHERE ((s)::text = ANY ({array}{cast}));");
    assert_eq!(left(&index("::text[]")), [index("::character varying[]::text[]")]);
    let comment = format!("COMMENT ON TABLE t IS $${array}::text[]$$;");
    assert_eq!(left(&comment), [comment]);
}

#[test]
fn the_internal_column_option_is_left_out() {
    let script = "ALTER TABLE ONLY public.a ALTER COLUMN b SET (pg_attver=23);\n\
                  ALTER TABLE ONLY public.a ALTER COLUMN c SET (n_distinct=-0.5, pg_attver=23);\n\
                  ALTER TABLE ONLY public.a ALTER COLUMN d SET (n_distinct=5);";
    assert_eq!(
        left(script),
        [
            "ALTER TABLE ONLY public.a ALTER COLUMN c SET (n_distinct=-0.5);",
            "ALTER TABLE ONLY public.a ALTER COLUMN d SET (n_distinct=5);"
        ]
    );
}

#[test]
fn owners_that_exist_stay_owners() {
    let script = "ALTER TABLE public.a OWNER TO \"Bob\";\n\
                  ALTER FUNCTION f(integer) OWNER TO carol;\n\
                  ALTER TABLE \"two\nlines\" OWNER TO carol;\n\
                  ALTER EVENT TRIGGER e OWNER TO bob;\n\
                  ALTER SCHEMA s OWNER TO \"a\"\"\n TO b\";";
    assert_eq!(
        left(script),
        [
            "ALTER TABLE public.a OWNER TO \"Bob\";",
            "ALTER SCHEMA s OWNER TO \"a\"\"",
            " TO b\";"
        ]
    );
}

#[test]
fn privileges_of_roles_that_exist_stay() {
    let script = "REVOKE ALL ON FUNCTION public.f() FROM PUBLIC;\n\
                  GRANT ALL ON FUNCTION public.f() TO bob WITH GRANT OPTION;\n\
                  GRANT SELECT(a) ON TABLE public.t TO carol;\n\
                  SET SESSION AUTHORIZATION bob;\n\
                  GRANT ALL ON FUNCTION public.f() TO \"Bob\";\n\
                  RESET SESSION AUTHORIZATION;\n\
                  ALTER DEFAULT PRIVILEGES FOR ROLE bob IN SCHEMA s GRANT SELECT ON TABLES TO PUBLIC;\n\
                  ALTER DEFAULT PRIVILEGES FOR ROLE carol REVOKE ALL ON FUNCTIONS FROM PUBLIC;";
    assert_eq!(
        left(script),
        [
            "REVOKE ALL ON FUNCTION public.f() FROM PUBLIC;",
            "GRANT ALL ON FUNCTION public.f() TO bob WITH GRANT OPTION;",
            "GRANT ALL ON FUNCTION public.f() TO \"Bob\";",
            "ALTER DEFAULT PRIVILEGES FOR ROLE bob IN SCHEMA s GRANT SELECT ON TABLES TO PUBLIC;"
        ]
    );
}

#[test]
fn a_script_becomes_part_of_a_transaction() {
    let script = "\\restrict abc\nSET statement_timeout = 0;\nSET row_security = off;\n\
                  SELECT pg_catalog.set_config('search_path', '', false);\n\
                  CREATE EXTENSION IF NOT EXISTS pg_ha WITH SCHEMA public;\n\
                  SECURITY LABEL FOR pg_ha ON TABLE public.t IS 'local';\
                  COMMENT ON EXTENSION pg_ha IS 'two\nlines';\n\\unrestrict abc";
    assert_eq!(left(script), ["SET LOCAL row_security = off;"]);
}

#[test]
fn users_text_stays_as_it_is() {
    let script = "CREATE TABLE t (v text, g text GENERATED ALWAYS AS (replace(v, '\r\n', ' ')) STORED);
ALTER TABLE ONLY t ALTER COLUMN v SET DEFAULT 'handed OWNER TO nobody'::text;
CREATE FUNCTION g() RETURNS void BEGIN ATOMIC
SELECT 1; UPDATE t
SET lock_timeout = 0;
END;
CREATE FUNCTION f() AS $_$
\\restrict x
$$;
SET row_security = off;
$_$;
CREATE VIEW \"a';
SET row_security = off;
\" AS SELECT E'\\';
SET row_security = off;
', '\\' AS c$$, $1;
/* a /* b */
SET row_security = off;
*/ -- it's
";
    assert_eq!(
        adapt(
            &format!("{script}SET lock_timeout = 0;SET row_security = off;"),
            &[]
        ),
        format!("{script}SET LOCAL row_security = off;")
    );
}

/// Text that is made of what the lexer and the edits look for.
fn hostile() -> impl Strategy<Value = String> {
    let pieces = [
        "'",
        "\"",
        "\\",
        "$",
        "$$",
        ";",
        "\n",
        "\r\n",
        "--",
        "/*",
        "*/",
        "E",
        "ö",
        " OWNER TO x;",
        "SET a = 1;",
        "GRANT ALL ON t TO x;",
    ];
    prop::collection::vec(prop::sample::select(pieces.to_vec()), 0..12).prop_map(|pieces| pieces.concat())
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn quoted_text_is_never_edited(name in hostile(), value in hostile(), body in hostile()) {
        let kept = format!(
            "ALTER TABLE \"{}\" ALTER c SET DEFAULT '{}' || E'{}';\nCREATE FUNCTION f() AS $_X${body}$_X$;\n",
            name.replace('"', "\"\""),
            value.replace('\'', "''"),
            value.replace('\\', "\\\\").replace('\'', "\\'"),
        );
        prop_assert_eq!(adapt(&format!("{kept}SET a = 1;"), &[]), format!("{kept}SET LOCAL a = 1;"));
    }

    #[test]
    fn any_text_is_accepted_and_nothing_but_settings_is_added(script in hostile()) {
        prop_assert!(adapt(&script, &[]).replace(" LOCAL", "").len() <= script.len());
    }
}
