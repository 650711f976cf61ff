-- Replication carries no DDL, so the guard refuses it, unless it changes nothing or only temporary objects.
CREATE SCHEMA pgcm_upgrade;
CREATE TABLE pgcm_upgrade.marker (id int PRIMARY KEY, token text NOT NULL);
INSERT INTO pgcm_upgrade.marker VALUES (1, '');
-- The rows of definitions.sql, as each major version gave them when its cluster entered the upgrade. The guard has rows
-- of its own, which follow the changes that a superuser makes with pgcm.allow_ddl.
CREATE TABLE pgcm_upgrade.baseline (version int, is_of_guard boolean, root oid, name text, form text, details text);
ALTER TABLE pgcm_upgrade.baseline REPLICA IDENTITY FULL;
-- The tables whose replica identity pgcm has changed, with `relreplident` before and after that.
CREATE TABLE pgcm_upgrade.identities (relation regclass PRIMARY KEY, before "char", after "char");
-- pg_dump reads every table, also if it is not run by a superuser. The guard has the rights of the caller.
GRANT USAGE ON SCHEMA pgcm_upgrade TO PUBLIC;
GRANT SELECT ON ALL TABLES IN SCHEMA pgcm_upgrade TO PUBLIC;

CREATE FUNCTION pgcm_upgrade.guard() RETURNS event_trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    part CONSTANT text := '(?:"(?:[^"]|"")+"|[^\s"(.,;]+)';
    dotted CONSTANT text := format('(%1$s(?:\s*\.\s*%1$s)*)', part);
    own_version CONSTANT int := current_setting('server_version_num')::int / 10000;
    is_refused boolean;
    named text[];
    roots oid[];
BEGIN
    IF tg_tag IN ('REFRESH MATERIALIZED VIEW', 'REINDEX') THEN
        RETURN;
    ELSIF current_setting('pgcm.allow_ddl', true) = 'on' THEN
        -- pgcm's own sessions are replicas, and record the baseline themselves. The DDL may have dropped it.
        IF tg_event = 'ddl_command_end' AND current_setting('is_superuser')::bool
           AND current_setting('session_replication_role') <> 'replica' AND to_regproc('pgcm_upgrade.definitions') IS NOT NULL
           AND to_regclass('pgcm_upgrade.baseline') IS NOT NULL THEN
            DECLARE
                own_timeout CONSTANT text := current_setting('lock_timeout');
            BEGIN
                -- The statement still has its locks, so it must not wait long for those of other tables.
                PERFORM set_config('lock_timeout', '100ms', true);
                WITH now AS MATERIALIZED (SELECT * FROM pgcm_upgrade.definitions(NULL)
                                           WHERE EXISTS (SELECT FROM pgcm_upgrade.baseline WHERE version = own_version)),
                     outdated AS (DELETE FROM pgcm_upgrade.baseline b WHERE version = own_version AND is_of_guard
                                     AND NOT EXISTS (SELECT FROM now WHERE (now.root, now.name, now.form, now.details) = (b.root, b.name, b.form, b.details)))
                INSERT INTO pgcm_upgrade.baseline SELECT own_version, true, * FROM (
                    TABLE now EXCEPT SELECT root, name, form, details FROM pgcm_upgrade.baseline WHERE version = own_version AND is_of_guard) AS changed;
                PERFORM set_config('lock_timeout', own_timeout, true);
            EXCEPTION WHEN lock_not_available THEN
                RAISE WARNING 'another table is locked, so pgcm''s guard against DDL does not know of this change yet'
                    USING HINT = 'Run any other DDL with pgcm.allow_ddl, such as a GRANT that changes nothing.';
            END;
        END IF;
        RETURN;
    END IF;
    CASE
    -- These commit in several steps. A refusal at their end would leave an invalid index, or half a partition.
    WHEN tg_event = 'ddl_command_start' AND tg_tag = 'CREATE INDEX' AND current_query() ~* '\mindex\s+concurrently\M' THEN
        named := regexp_match(current_query(), format('concurrently\s+if\s+not\s+exists\s+(%s)\s+on\s+(?:only\s+)?%s', part, dotted), 'i');
        -- The caller's search_path is hidden here, so each table that could be meant must have the index.
        is_refused := bool_and(EXISTS (SELECT FROM pg_class i WHERE i.relnamespace = t.relnamespace
                                          AND i.relname = (parse_ident(named[1]))[1]::name)) IS NOT true
            FROM parse_ident(named[2]) AS path, pg_class t JOIN pg_namespace n ON n.oid = t.relnamespace
           WHERE t.relname = path[cardinality(path)]::name AND coalesce(nspname = path[cardinality(path) - 1]::name, true);
    WHEN tg_event = 'ddl_command_start' AND tg_tag = 'DROP INDEX' AND current_query() ~* '\mindex\s+concurrently\M' THEN
        named := regexp_match(current_query(), format('concurrently\s+if\s+exists\s+%s', dotted), 'i');
        is_refused := named IS NULL OR EXISTS (
            SELECT FROM parse_ident(named[1]) AS path, pg_class i JOIN pg_namespace n ON n.oid = i.relnamespace
             WHERE i.relname = path[cardinality(path)]::name AND coalesce(nspname = path[cardinality(path) - 1]::name, true));
    WHEN tg_event = 'ddl_command_start' THEN
        is_refused := tg_tag = 'ALTER TABLE' AND current_query() ~* '\mdetach\s+partition\M';
    WHEN tg_event = 'sql_drop' THEN
        is_refused := bool_or(original AND NOT is_temporary) FROM pg_event_trigger_dropped_objects();
    -- The definition may stay the same, while `USING` changes all rows past replication.
    WHEN tg_event = 'table_rewrite' THEN
        is_refused := relpersistence <> 't' FROM pg_class WHERE oid = pg_event_trigger_table_rewrite_oid();
    ELSE
        -- definitions.sql has all properties of these kinds but a few of storage. Only their roots are compared, so no other table is locked.
        SELECT bool_or(root IS NULL OR command_tag = 'SECURITY LABEL'), array_agg(root) INTO is_refused, roots
          FROM pg_event_trigger_ddl_commands(), LATERAL (SELECT CASE
               WHEN classid IS NULL THEN (SELECT 1::oid WHERE object_type ~* '^(table|sequence|function|procedure|routine|schema|type|domain)s?$')
               WHEN classid = ANY('{pg_extension, pg_namespace, pg_proc, pg_type}'::regclass[]) THEN objid
               WHEN classid = 'pg_class'::regclass THEN coalesce((SELECT indrelid FROM pg_index WHERE indexrelid = objid), objid)
               WHEN classid = 'pg_constraint'::regclass THEN (SELECT greatest(conrelid, contypid) FROM pg_constraint WHERE oid = objid)
               WHEN classid = 'pg_policy'::regclass THEN (SELECT polrelid FROM pg_policy WHERE oid = objid)
               WHEN classid = 'pg_rewrite'::regclass THEN (SELECT ev_class FROM pg_rewrite WHERE oid = objid)
               WHEN classid = 'pg_trigger'::regclass THEN (SELECT tgrelid FROM pg_trigger WHERE oid = objid) END) AS found (root)
         WHERE coalesce(schema_name, object_identity, '') !~ '\mpg_temp';
        IF NOT is_refused THEN
            -- ALTER TABLE also changes partitions and children.
            WITH RECURSIVE family (id) AS (SELECT unnest(roots) UNION SELECT inhrelid FROM pg_inherits JOIN family ON inhparent = id)
            SELECT array_agg(id) INTO roots FROM family;
            WITH now AS MATERIALIZED (SELECT name, form, details FROM pgcm_upgrade.definitions(roots)),
                 before AS (SELECT name, form, details FROM pgcm_upgrade.baseline
                             WHERE version = own_version AND is_of_guard AND root = ANY(roots))
            SELECT NOT EXISTS (TABLE now) OR EXISTS ((TABLE now EXCEPT TABLE before) UNION ALL (TABLE before EXCEPT TABLE now))
              INTO is_refused;
        END IF;
    END CASE;
    IF is_refused THEN
        RAISE object_not_in_prerequisite_state USING
            MESSAGE = format('%s is not allowed during a major upgrade', tg_tag),
            HINT = 'Run it after `pgcm upgrade finish` or `pgcm upgrade abort`.';
    END IF;
END $$;

CREATE EVENT TRIGGER pgcm_upgrade_start ON ddl_command_start EXECUTE FUNCTION pgcm_upgrade.guard();
CREATE EVENT TRIGGER pgcm_upgrade_drop ON sql_drop EXECUTE FUNCTION pgcm_upgrade.guard();
CREATE EVENT TRIGGER pgcm_upgrade_rewrite ON table_rewrite EXECUTE FUNCTION pgcm_upgrade.guard();
CREATE EVENT TRIGGER pgcm_upgrade_end ON ddl_command_end EXECUTE FUNCTION pgcm_upgrade.guard();
ALTER EVENT TRIGGER pgcm_upgrade_start ENABLE ALWAYS;
ALTER EVENT TRIGGER pgcm_upgrade_drop ENABLE ALWAYS;
ALTER EVENT TRIGGER pgcm_upgrade_rewrite ENABLE ALWAYS;
ALTER EVENT TRIGGER pgcm_upgrade_end ENABLE ALWAYS;
