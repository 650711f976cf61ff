-- Replication carries no DDL, so the guard refuses it. Temporary objects stay allowed.
CREATE SCHEMA pgcm_upgrade;
CREATE TABLE pgcm_upgrade.marker (id int PRIMARY KEY, token text NOT NULL);
INSERT INTO pgcm_upgrade.marker VALUES (1, '');
-- pg_dump reads every table, also if it is not run by a superuser.
GRANT USAGE ON SCHEMA pgcm_upgrade TO PUBLIC;
GRANT SELECT ON pgcm_upgrade.marker TO PUBLIC;

CREATE FUNCTION pgcm_upgrade.guard() RETURNS event_trigger LANGUAGE plpgsql SET search_path = pg_catalog AS $$
DECLARE
    is_lasting boolean;
BEGIN
    CASE tg_event
    WHEN 'ddl_command_start' THEN
        -- These commit in several steps. A refusal at their end would leave an invalid index, or half a partition.
        is_lasting := current_query() ~* '\m(index\s+concurrently|detach\s+partition)\M';
    WHEN 'sql_drop' THEN
        is_lasting := bool_or(original AND NOT is_temporary) FROM pg_event_trigger_dropped_objects();
    ELSE
        is_lasting := bool_or(coalesce(schema_name, object_identity, '') !~ '\mpg_temp') FROM pg_event_trigger_ddl_commands();
    END CASE;
    IF is_lasting AND tg_tag NOT IN ('REFRESH MATERIALIZED VIEW', 'REINDEX')
       AND current_setting('pgcm.allow_ddl', true) IS DISTINCT FROM 'on' THEN
        RAISE object_not_in_prerequisite_state USING
            MESSAGE = format('%s is not allowed during a major upgrade', tg_tag),
            HINT = 'Run it after `pgcm upgrade finish` or `pgcm upgrade abort`.';
    END IF;
END $$;

CREATE EVENT TRIGGER pgcm_upgrade_start ON ddl_command_start EXECUTE FUNCTION pgcm_upgrade.guard();
CREATE EVENT TRIGGER pgcm_upgrade_drop ON sql_drop EXECUTE FUNCTION pgcm_upgrade.guard();
CREATE EVENT TRIGGER pgcm_upgrade_end ON ddl_command_end EXECUTE FUNCTION pgcm_upgrade.guard();
ALTER EVENT TRIGGER pgcm_upgrade_start ENABLE ALWAYS;
ALTER EVENT TRIGGER pgcm_upgrade_drop ENABLE ALWAYS;
ALTER EVENT TRIGGER pgcm_upgrade_end ENABLE ALWAYS;
