-- The end of the last partition of each table that is partitioned by the range of one column, and has such an end.
-- A table that is itself such a partition is left out, because its parent goes on.
bounds AS (
    SELECT partrelid, partdefid <> 0 AS has_default, atttypid::regtype::text ~ '^(date|timestamp)' AS is_time,
           substring(pg_get_expr(c.relpartbound, c.oid) FROM ' TO \(''?([^'']+)''?\)$') AS upper
      FROM pg_partitioned_table
      JOIN pg_attribute ON (attrelid, attnum) = (partrelid, partattrs[0])
      JOIN pg_class parent ON parent.oid = partrelid
      JOIN pg_inherits ON inhparent = partrelid JOIN pg_class c ON c.oid = inhrelid AND c.oid <> partdefid
     WHERE partstrat = 'r' AND partnatts = 1 AND parent.relpersistence = 'p'
       AND atttypid = ANY('{date, timestamp, timestamptz, int2, int4, int8}'::regtype[])
       AND coalesce(pg_get_expr(parent.relpartbound, parent.oid), '') !~ '^FOR VALUES FROM'),
ends AS (
    SELECT partrelid::regclass AS parent, has_default,
           max(CASE WHEN is_time AND upper <> 'MAXVALUE' THEN upper::timestamptz END) AS until,
           max(CASE WHEN NOT is_time AND upper <> 'MAXVALUE' THEN upper::int8 END) AS below
      FROM bounds GROUP BY 1, 2 HAVING NOT bool_or(upper IN ('MAXVALUE', 'infinity')))
