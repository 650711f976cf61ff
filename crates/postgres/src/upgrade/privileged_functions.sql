-- The expressions that Postgres evaluates for a replicated row, each with the role that has written it.
expressions (owner, tree) AS (
    SELECT typowner, conbin::text FROM pg_constraint JOIN pg_type t ON t.oid = contypid
    UNION ALL SELECT relowner, tree FROM pg_class c JOIN (
        SELECT conrelid, conbin::text FROM pg_constraint WHERE conrelid IN (SELECT oid FROM tables)
        UNION ALL SELECT indrelid, concat(indexprs, indpred) FROM pg_index WHERE indrelid IN (SELECT oid FROM tables)
        UNION ALL SELECT partrelid, partexprs::text FROM pg_partitioned_table
        UNION ALL SELECT adrelid, adbin::text FROM pg_attrdef
                    JOIN columns ON (adrelid, adnum) = (columns.oid, attnum) AND attgenerated <> ''
        UNION ALL SELECT tgrelid, concat(tgqual, ':funcid ', tgfoid) FROM pg_trigger WHERE tgenabled IN ('A', 'R')
    ) AS parts (relation, tree) ON c.oid = relation),
ordinary AS (SELECT oid FROM pg_roles WHERE NOT rolsuper)
-- Only the expressions name built-in functions, because pg_depend leaves those out.
SELECT DISTINCT p.oid::regprocedure::text
  FROM expressions, regexp_matches(tree, ':(?:op)?funcid (\d+)', 'g') AS found JOIN pg_proc p ON p.oid = found[1]::oid
 WHERE CASE WHEN proowner IN (TABLE ordinary) THEN NOT prosecdef
            -- Such a function can run a query or have an effect, and an ordinary role has chosen its arguments.
            ELSE owner IN (TABLE ordinary) AND (provolatile = 'v' OR proname ~ '_to_xml') END
 ORDER BY 1
