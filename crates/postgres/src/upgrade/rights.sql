-- One hash of the rights on all lasting objects. The event of a GRANT names no object, and printing every definition would
-- lock other tables. Postgres 17 has added MAINTAIN to ALL, so it does not count next to an older cluster.
SELECT md5(string_agg(concat_ws(' ', id, part, grantee, privilege_type, is_grantable), ','
                      ORDER BY id, part, grantee, privilege_type COLLATE "C", is_grantable))
  FROM (SELECT oid, 0, coalesce(relacl, acldefault(CASE relkind WHEN 'S' THEN 's' ELSE 'r' END::"char", relowner)) FROM pg_class
         WHERE relpersistence <> 't' AND relkind NOT IN ('i', 'I', 't') AND relname !~ '^pg_temp_'
        UNION ALL SELECT attrelid, attnum, attacl FROM pg_attribute JOIN pg_class ON oid = attrelid
                   WHERE attacl IS NOT NULL AND relpersistence <> 't'
        UNION ALL SELECT oid, -1, coalesce(proacl, acldefault('f', proowner)) FROM pg_proc
                   WHERE (oid >= 16384 OR proacl IS NOT NULL) AND pronamespace::regnamespace::text !~ '^"?pg_temp'
        UNION ALL SELECT oid, -2, coalesce(typacl, acldefault('T', typowner)) FROM pg_type
                   WHERE (oid >= 16384 OR typacl IS NOT NULL) AND typnamespace::regnamespace::text !~ '^"?pg_(temp|toast)'
        UNION ALL SELECT oid, -3, coalesce(nspacl, acldefault('n', nspowner)) FROM pg_namespace WHERE nspname !~ '^pg_(temp|toast)'
        UNION ALL SELECT oid, -4, coalesce(nullif(defaclacl, '{}'), acldefault('r', defaclrole)) FROM pg_default_acl
       ) AS objects (id, part, rights), aclexplode(nullif(rights, '{}'))
 WHERE privilege_type <> 'MAINTAIN' OR (SELECT min(version) >= 17 FROM pgcm_upgrade.baseline) IS NOT false
