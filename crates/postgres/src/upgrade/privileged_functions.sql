-- The expressions that Postgres evaluates for a replicated row, each with the role that has written it.
expressions (owner, tree) AS (
    SELECT typowner, conbin::text FROM pg_constraint JOIN pg_type t ON t.oid = contypid
    UNION ALL SELECT typowner, concat(typdefaultbin, ' :funcid ', rngsubdiff::oid)
                FROM pg_type t LEFT JOIN pg_range ON rngtypid = t.oid WHERE t.oid >= 16384
    UNION ALL SELECT relowner, tree FROM pg_class c JOIN (
        SELECT conrelid, conbin::text FROM pg_constraint WHERE conrelid IN (SELECT oid FROM tables)
        UNION ALL SELECT indrelid, concat(indexprs, indpred) FROM pg_index WHERE indrelid IN (SELECT oid FROM tables)
        UNION ALL SELECT partrelid, partexprs::text FROM pg_partitioned_table
        -- A default counts once its column is dropped in the other cluster.
        UNION ALL SELECT adrelid, adbin::text FROM pg_attrdef WHERE adrelid IN (SELECT oid FROM tables)
        UNION ALL SELECT tgrelid, concat(tgqual, ':funcid ', tgfoid) FROM pg_trigger WHERE tgenabled IN ('A', 'R')
    ) AS parts (relation, tree) ON c.oid = relation),
ordinary AS (SELECT oid FROM pg_roles WHERE NOT rolsuper)
-- Only the expressions name built-in functions, because pg_depend leaves those out.
SELECT DISTINCT p.oid::regprocedure::text
  FROM expressions, regexp_matches(tree, ':(?:op)?funcid (\d+)', 'g') AS found JOIN pg_proc p ON p.oid = found[1]::oid
 -- SECURITY DEFINER is no exception, because such a function can take that away from itself.
 WHERE proowner IN (TABLE ordinary)
    -- These can run a query or have an effect, and an ordinary role has chosen their arguments.
    OR (owner IN (TABLE ordinary) AND prolang IN (SELECT oid FROM pg_language WHERE lanname IN ('c', 'internal'))
        AND (provolatile = 'v' OR proname ~ '_to_xml')
        AND proname !~ '^(nextval|clock_timestamp|timeofday|random.*|gen_(random|salt).*|uuid.*)$')
 ORDER BY 1
