-- The tables that are published, with the replica identity that they have in the upgrade, and their columns.
-- A table without an identity gets its smallest unique index that Postgres accepts, or else the whole row.
WITH present AS (
     SELECT oid, relreplident AS before, (SELECT indexrelid FROM pg_index
              WHERE indrelid = c.oid AND indisvalid AND indimmediate
                AND CASE relreplident WHEN 'i' THEN indisreplident WHEN 'n' THEN false ELSE indisprimary END) AS own
       FROM pg_class c
      WHERE relkind = 'r' AND relpersistence = 'p' AND oid >= 16384
        AND relnamespace NOT IN (SELECT oid FROM pg_namespace WHERE nspname IN ('information_schema', 'pgcm_upgrade'))),
     tables AS (
     SELECT oid, before, is_keyless, indexrelid AS index, indkey[:indnkeyatts - 1] AS key,
            CASE WHEN NOT is_keyless THEN before WHEN indexrelid IS NULL THEN 'f' ELSE 'i' END AS relreplident
       FROM (SELECT *, own IS NULL AND before <> 'f' AS is_keyless FROM present) t
       LEFT JOIN LATERAL (
            SELECT * FROM pg_index i
             WHERE indrelid = t.oid AND (indexrelid = own OR (
                   is_keyless AND indisunique AND indisvalid AND indimmediate AND indpred IS NULL AND indexprs IS NULL
                   AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = t.oid AND attnum = ANY(indkey[:indnkeyatts - 1])
                                      AND (NOT attnotnull OR attgenerated <> ''))))
             ORDER BY indnkeyatts, indexrelid LIMIT 1) AS chosen ON true),
     columns AS (
     SELECT t.*, attnum, atttypid, attgenerated, format('%s.%I', t.oid::regclass, attname) AS name
       FROM tables t JOIN pg_attribute ON attrelid = t.oid AND attnum > 0 AND NOT attisdropped)
