//! The setup step that installs the SQL functions `message_id`, `enqueue` and `send`, for triggers and for services in
//! other languages.
//!
//! The function bodies are templates for PostgreSQL's `format`, because only the server knows which schemas the tables
//! are in. The installed functions use qualified names, and so work with any `search_path`.

use std::fmt::Write as _;

use inbox_core::MessageId;

use super::setup::{Step, block};
use crate::pending::sql::Loader;
use crate::schema::catalog::schema_of;
use crate::schema::{Names, literal, regclass};

/// Increment this when a function changes, so that `setup` replaces the installed functions.
const VERSION: u32 = 2;

/// The argument types of version 1, which had no priority. `{payload}` is `bytea` or `text`.
const OLD_ARGUMENTS: &str = "text, text, text, {payload}, text, jsonb, interval";

/// A regex for hex-encoded UTF-8 that contains only whitespace, as Rust defines it. Matching bytes makes the result
/// independent of the locale.
const BLANK: &str = "'^(0[9a-d]|20|c285|c2a0|e19a80|e2808[0-9a]|e280a[89f]|e2819f|e38080)*$'";

/// A regex for hex-encoded UTF-8 that contains a control character.
const HAS_CONTROL: &str = "'^(..)*([01].|7f|c2[89].)'";

pub(crate) fn install_functions(names: &Names) -> Step {
    let in_schema = |table: &str, name: &str| format!("{}::text || {}", schema_of(table), literal(&format!(".{name}")));
    let function = |suffix| in_schema(&names.pending, &names.bare_sibling(suffix));
    let records = in_schema(&names.table, &names.bare_table());
    let pending = function("pending");
    let message_id = function("message_id");
    let enqueue = function("enqueue");
    let send = function("send");
    let create = |name: &str, signature: &str, body: &str| {
        let head = format!("({signature} LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS ");
        format!(
            "EXECUTE 'CREATE OR REPLACE FUNCTION ' || {name} || {head}\n|| quote_literal(format({body},\n\
             {records},\n{pending},\n{message_id},\n{enqueue},\n{send}));\n",
            head = literal(&head),
            body = literal(&body.replace("{blank}", BLANK)),
        )
    };
    let mut statements = create(&message_id, "id text) RETURNS uuid STABLE", &message_id_body());
    for (suffix, body, for_text) in [("enqueue", enqueue_body(), "%4$s"), ("send", SEND.into(), "%5$s")] {
        let name = function(suffix);
        for (payload, body) in [("bytea", body), ("text", WITH_TEXT.replace("{function}", for_text))] {
            statements += &create(&name, &signature(payload), &body);
            statements += &supersede(&name, payload, &names.bare_sibling(&format!("{suffix}_v1")));
        }
    }
    // Release 0.2.0 reinstalls the functions unless it finds both comments, which needs the privileges of their owner.
    let comments = [
        (format!("{message_id} || '(text)'"), 1),
        (
            format!("{enqueue} || '({}, text)'", OLD_ARGUMENTS.replace("{payload}", "bytea")),
            VERSION,
        ),
    ];
    let mut are_outdated = Vec::new();
    for (signature, version) in comments {
        let comment = format!("'inbox-pattern functions {version} for ' || {records} || ' and ' || {pending}");
        are_outdated.push(format!(
            "obj_description(to_regprocedure({signature}), 'pg_proc') IS DISTINCT FROM {comment}"
        ));
        let _ = writeln!(
            statements,
            "EXECUTE 'COMMENT ON FUNCTION ' || {signature} || ' IS ' || quote_literal({comment});"
        );
    }
    Step {
        name: "installing the SQL functions",
        is_needed: format!(
            "{} IS NOT NULL AND ({})",
            regclass(&names.pending),
            are_outdated.join("\nOR ")
        ),
        chunk: None,
        statements: block(statements.trim_end()),
    }
}

/// Returns PL/pgSQL that copies the owner, privileges, `SECURITY DEFINER` and `SET` options of a version 1 function to
/// its successor, if that old function exists. A call without a priority would match both, so we then rename the old
/// one to `retired`. Dropping it is impossible if one of the application's views or functions depends on it.
///
/// A setting that lists identifiers needs one literal for each, or the server would read the list as a single name.
fn supersede(name: &str, payload: &str, retired: &str) -> String {
    let arguments = OLD_ARGUMENTS.replace("{payload}", payload);
    format!(
        "\
DECLARE
    former regprocedure := to_regprocedure({name} || '({arguments})');
    successor regprocedure := to_regprocedure({name} || '({arguments}, text)');
    command text;
BEGIN
    IF former IS NOT NULL THEN
        EXECUTE format('ALTER FUNCTION %s OWNER TO %s', successor, (SELECT proowner::regrole FROM pg_proc WHERE oid = former));
        FOR command IN
            SELECT format(CASE WHEN oid = successor THEN 'REVOKE ALL ON FUNCTION %s FROM %s'
                    WHEN is_grantable THEN 'GRANT EXECUTE ON FUNCTION %s TO %s WITH GRANT OPTION'
                    ELSE 'GRANT EXECUTE ON FUNCTION %s TO %s' END,
                successor, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
            FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
            WHERE oid IN (former, successor) ORDER BY oid = former
        LOOP
            EXECUTE command;
        END LOOP;
        IF (SELECT prosecdef FROM pg_proc WHERE oid = former) THEN
            EXECUTE format('ALTER FUNCTION %s SECURITY DEFINER', successor);
        END IF;
        FOR command IN
            SELECT format('ALTER FUNCTION %s SET %I TO %s', successor, option_name, coalesce(list, quote_literal(option_value)))
            FROM pg_options_to_table((SELECT proconfig FROM pg_proc WHERE oid = former)), LATERAL (
                SELECT string_agg(quote_literal(coalesce(replace(item[1], '\"\"', '\"'), lower(item[2]))), ', ') AS list
                FROM regexp_matches(option_value, '\"((?:[^\"]|\"\")*)\"|([^, ]+)', 'g') AS item
                WHERE option_name IN ('search_path', 'temp_tablespaces')) AS items
        LOOP
            EXECUTE command;
        END LOOP;
        EXECUTE format('ALTER FUNCTION %s RENAME TO %s', former, {retired});
    END IF;
END;
",
        retired = literal(retired),
    )
}

fn signature(payload: &str) -> String {
    format!(
        "consumer_group text, id text, subject text, payload {payload}, ordering_key text DEFAULT NULL, \
         headers jsonb DEFAULT NULL, delay interval DEFAULT NULL, priority text DEFAULT NULL) RETURNS boolean"
    )
}

/// The SQL equivalent of [`MessageId::new`].
fn message_id_body() -> String {
    format!(
        r#"
DECLARE
    bytes bytea := convert_to(id, 'UTF8');
    crypto regnamespace;
BEGIN
    IF id IS NULL OR encode(bytes, 'hex') ~ {{blank}}
        OR id COLLATE "C" ~ '^(0{{32}}|(urn:uuid:)?0{{8}}(-0{{4}}){{3}}-0{{12}}|[{{]0{{8}}(-0{{4}}){{3}}-0{{12}}[}}])$' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'inbox: the message id is missing, blank or the nil UUID';
    END IF;
    IF id COLLATE "C" ~ '^[0-9a-fA-F]{{8}}(-[0-9a-fA-F]{{4}}){{3}}-[0-9a-fA-F]{{12}}$' THEN
        RETURN id::uuid;
    END IF;
    SELECT extnamespace INTO crypto FROM pg_extension WHERE extname = 'pgcrypto';
    IF NOT FOUND THEN
        RAISE feature_not_supported USING MESSAGE = 'inbox: a message id that is no UUID needs the extension pgcrypto',
            HINT = 'Run CREATE EXTENSION pgcrypto, or use a UUID as the id.';
    END IF;
    EXECUTE 'SELECT ' || crypto::text || '.digest($1, ''sha1'')' INTO bytes USING uuid_send('{namespace}') || bytes;
    bytes := set_byte(set_byte(bytes, 6, get_byte(bytes, 6) & 15 | 80), 8, get_byte(bytes, 8) & 63 | 128);
    RETURN encode(substr(bytes, 1, 16), 'hex')::uuid;
END
"#,
        namespace = MessageId::NAMESPACE
    )
}

/// The PL/pgSQL equivalent of the statements in `pending/sql/insert.sql`. It inserts a record of the message id, and
/// then the message. An error rolls back both.
///
/// If the record already exists, the message is a duplicate. A failover could still lose that record if it hasn't
/// reached the synchronous standbys, so the function locks it. The row lock is written to the WAL, which makes the
/// caller's commit wait for the standbys.
fn enqueue_body() -> String {
    let or_replace = Loader::fragment("or_replace_unless_leased", "");
    format!(
        "
#variable_conflict use_column
DECLARE
    the_id uuid := %3$s(id);
    the_group text COLLATE \"C\" := consumer_group;
    the_key text := ordering_key;
    the_headers text;
BEGIN
    IF (octet_length(convert_to(the_group, 'UTF8')) BETWEEN 1 AND 255) IS NOT TRUE
        OR encode(convert_to(the_group, 'UTF8'), 'hex') ~ {HAS_CONTROL} THEN
        RAISE invalid_parameter_value USING MESSAGE = 'inbox: a consumer group has 1 to 255 bytes, and no control character';
    ELSIF subject IS NULL OR payload IS NULL THEN
        RAISE null_value_not_allowed USING MESSAGE = 'inbox: the subject or the payload is NULL; pass an empty one instead';
    ELSIF delay NOT BETWEEN interval '0' AND interval '100 years' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'inbox: the delay is negative, or longer than 100 years';
    ELSIF priority NOT IN ('high', 'normal', 'low') THEN
        RAISE invalid_parameter_value USING MESSAGE = 'inbox: the priority must be high, normal or low';
    ELSIF jsonb_typeof(headers) <> 'object' OR jsonb_path_exists(headers, 'strict $.* ? (@.type() != \"string\")', silent => true) THEN
        RAISE invalid_parameter_value USING MESSAGE = 'inbox: the headers must be a JSON object whose values are strings';
    END IF;
    SELECT coalesce(jsonb_agg(jsonb_build_array(key, value)), '[]') INTO the_headers FROM jsonb_each(headers);
    IF octet_length(payload) > {max_size} THEN
        RAISE program_limit_exceeded USING MESSAGE = 'inbox: the payload has more than {max_size} bytes';
    END IF;
    IF octet_length(convert_to(the_key, 'UTF8')) > 2000 THEN
        the_key := left(the_key, 100) || '#' || encode(sha256(convert_to(the_key, 'UTF8')), 'hex');
    END IF;

    FOR attempt IN 1..3 LOOP
        INSERT INTO %1$s (event_id, consumer_group) VALUES (the_id, the_group) ON CONFLICT (event_id, consumer_group) DO NOTHING;
        IF FOUND THEN
            INSERT INTO %2$s AS p (consumer_group, event_id, state, attempts, token, message_id, subject, headers, payload,
                available_at, ordering_key, lane, is_enqueued)
            VALUES (the_group, the_id, 'waiting', 0, 0, $2, $3, the_headers, $4,
                clock_timestamp() + coalesce($7, interval '0'), the_key, coalesce(nullif($8, 'normal'), ''), true)
            {or_replace};
            IF FOUND THEN
                RETURN true;
            END IF;
            RAISE serialization_failure USING MESSAGE = 'inbox: a consumer holds a lease on a message with this id; try again';
        END IF;
        PERFORM FROM %1$s WHERE event_id = the_id AND consumer_group = the_group FOR KEY SHARE;
        IF FOUND THEN
            RETURN false;
        END IF;
    END LOOP;
    RAISE object_not_in_prerequisite_state USING MESSAGE = 'inbox: the record of the message was not stored, and cannot be read',
        HINT = 'Check whether a trigger or row security hides records from this role.';
END
",
        max_size = crate::pending::MAX_PAYLOAD_BYTES,
    )
}

/// The PL/pgSQL equivalent of `Outbox::send`.
const SEND: &str = "
DECLARE
    outbox text := nullif(consumer_group, '') || '-outbox';
BEGIN
    IF subject IS NULL OR encode(convert_to(subject, 'UTF8'), 'hex') ~ {blank} THEN
        RAISE invalid_parameter_value USING MESSAGE = 'inbox: cannot send a message without a subject';
    END IF;
    IF octet_length(convert_to(id, 'UTF8')) > 255 THEN
        id := %3$s(id);
    END IF;
    IF jsonb_typeof(headers) = 'object' THEN
        SELECT jsonb_object_agg(key, value) INTO headers FROM jsonb_each(headers)
        WHERE lower(key COLLATE \"C\") NOT IN ('inbox-outbox', 'inbox-reread')
            AND (lower(key COLLATE \"C\") <> 'inbox-key' OR ordering_key IS NULL);
    END IF;
    headers := coalesce(headers, '{}') || jsonb_strip_nulls(jsonb_build_object('Inbox-Outbox', outbox, 'Inbox-Key', ordering_key));
    RETURN %4$s(outbox, id, subject, payload, ordering_key, headers, delay, priority);
END
";

const WITH_TEXT: &str = "
BEGIN
    RETURN {function}(consumer_group, id, subject, convert_to(payload, 'UTF8'), ordering_key, headers, delay, priority);
END
";
