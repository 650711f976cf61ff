-- Each object of this database with two hashes. `form` is the same in all versions of Postgres, and is empty for some
-- kinds of objects. `details` has the rest, partly as this version prints it. `root` is the table that a part belongs to.
-- Left out: clustering, compression, statistics, the values of sequences, and the options of user mappings.
WITH excluded_schemas AS (
     SELECT oid FROM pg_namespace WHERE nspname ~ '^(pg_toast|pg_temp|information_schema$|pgcm_upgrade$)'),
     relations AS (SELECT tableoid, * FROM pg_class WHERE oid >= 16384 AND relnamespace NOT IN (TABLE excluded_schemas))
SELECT root, regexp_replace(name, optional, '\1\2', 'g') AS name, coalesce(md5(form), '') AS form,
       md5(concat_ws(' ', regexp_replace(details, optional, '\1\2', 'g'), owner::regrole,
           -- MAINTAIN is new in Postgres 17.
           ARRAY(SELECT DISTINCT concat(grantee::regrole, privilege_type, is_grantable) COLLATE "C"
                   FROM aclexplode(nullif(rights, '{}')) WHERE privilege_type <> 'MAINTAIN' ORDER BY 1),
           ARRAY(SELECT description FROM pg_description WHERE (objoid, classoid) = (id, class) ORDER BY objsubid))) AS details
  FROM (
    SELECT tableoid, oid, oid,
           CASE relkind WHEN 'S' THEN 'sequence ' WHEN 'v' THEN 'view ' WHEN 'c' THEN 'type ' ELSE 'table ' END || oid::regclass,
           concat_ws(' ', relkind, relowner::regrole, relpersistence, relreplident, relrowsecurity,
               -- Drivers remember the OIDs of types. Those of Postgres' own views change with the version.
               ARRAY(SELECT concat_ws(' ', attname, (SELECT typname FROM pg_type WHERE oid = atttypid), greatest(atttypid, 16383),
                                      atttypmod, attnotnull, atthasdef, attidentity)
                       FROM pg_attribute WHERE attrelid = r.oid AND attnum > 0 AND NOT attisdropped AND relkind <> 'S'
                      ORDER BY attname),
               (SELECT concat_ws(' ', seqtypid, seqincrement, seqmin, seqmax, seqcycle) FROM pg_sequence WHERE seqrelid = r.oid),
               ARRAY(SELECT DISTINCT (grantee::regrole || privilege_type) COLLATE "C" FROM aclexplode(nullif(relacl, '{}'))
                      WHERE grantee <> relowner AND privilege_type <> 'MAINTAIN' ORDER BY 1)),
           concat_ws(' ', relforcerowsecurity, ARRAY(SELECT one COLLATE "C" FROM unnest(reloptions) one ORDER BY 1),
               pg_get_expr(relpartbound, oid), CASE relkind WHEN 'p' THEN pg_get_partkeydef(oid) END,
               ARRAY(SELECT inhrelid::regclass FROM pg_inherits JOIN pg_class child ON child.oid = inhrelid
                      WHERE inhparent = r.oid AND child.relpersistence <> 't' ORDER BY inhrelid),
               ARRAY(SELECT inhparent::regclass FROM pg_inherits WHERE inhrelid = r.oid ORDER BY inhseqno),
               ARRAY(SELECT concat_ws(' ', attname, attcollation::regcollation, attgenerated, attstorage, attacl, attfdwoptions,
                                      nullif(attstattarget, -1),
                                      ARRAY(SELECT one FROM unnest(attoptions) one WHERE one !~ '^pg_'),
                                      (SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE (adrelid, adnum) = (attrelid, attnum)))
                       FROM pg_attribute WHERE attrelid = r.oid AND attnum > 0 AND NOT attisdropped AND relkind <> 'S'
                      ORDER BY attnum),
               (SELECT concat_ws(' ', seqstart, seqcache,
                           (SELECT min(refobjid::regclass || ' ' || refobjsubid) FROM pg_depend
                             WHERE (classid, objid, refclassid) = (r.tableoid, r.oid, r.tableoid)))
                  FROM pg_sequence WHERE seqrelid = r.oid),
               (SELECT ftoptions FROM pg_foreign_table WHERE ftrelid = r.oid),
               (SELECT count(*) FROM pg_trigger WHERE tgrelid = r.oid AND tgenabled <> 'O')),
           relowner, coalesce(relacl, acldefault(CASE relkind WHEN 'S' THEN 's' ELSE 'r' END::"char", relowner))
      FROM relations r WHERE relkind NOT IN ('i', 'I')
    UNION ALL SELECT r.tableoid, oid, indrelid, 'index ' || oid::regclass, concat_ws(' ', indrelid::regclass, indisunique, indnatts),
           concat_ws(' ', pg_get_indexdef(oid), indisreplident, indisvalid, relispartition), NULL, NULL
      FROM pg_index JOIN relations r ON oid = indexrelid WHERE indisvalid OR relkind = 'I'
    UNION ALL SELECT tableoid, oid, greatest(conrelid, contypid),
           format('constraint %I on %s', conname, CASE conrelid WHEN 0 THEN contypid::regtype::text ELSE conrelid::regclass::text END),
           CASE WHEN contype IN ('c', 'f') AND conrelid <> 0 THEN contype::text END, pg_get_constraintdef(oid), NULL, NULL
      FROM pg_constraint
     WHERE oid >= 16384 AND connamespace NOT IN (TABLE excluded_schemas) AND contype <> 'n' AND conparentid = 0 AND coninhcount = 0
    UNION ALL SELECT tableoid, oid, tgrelid, format('trigger %I on %s', tgname, tgrelid::regclass), tgfoid::regproc::text,
           concat_ws(' ', pg_get_triggerdef(oid), tgenabled), NULL, NULL
      FROM pg_trigger WHERE NOT tgisinternal AND tgparentid = 0 AND tgrelid IN (SELECT oid FROM relations)
    UNION ALL SELECT tableoid, oid, polrelid, format('policy %I on %s', polname, polrelid::regclass), polcmd::text,
           concat(polpermissive, ARRAY(SELECT one::regrole::text COLLATE "C" FROM unnest(polroles) one ORDER BY 1),
                  pg_get_expr(polqual, polrelid), ' check ', pg_get_expr(polwithcheck, polrelid)), NULL, NULL
      FROM pg_policy WHERE polrelid IN (SELECT oid FROM relations)
    UNION ALL SELECT tableoid, oid, ev_class,
           CASE rulename WHEN '_RETURN' THEN 'the query of ' ELSE format('rule %I on ', rulename) END || ev_class::regclass, NULL,
           concat_ws(' ', pg_get_ruledef(oid), ev_enabled), NULL, NULL
      FROM pg_rewrite WHERE ev_class IN (SELECT oid FROM relations)
    UNION ALL SELECT tableoid, oid, stxrelid, format('statistics %s.%I', stxnamespace::regnamespace, stxname), NULL,
           pg_get_statisticsobjdef(oid), stxowner, NULL
      FROM pg_statistic_ext WHERE stxrelid IN (SELECT oid FROM relations)
    UNION ALL SELECT tableoid, oid, oid, CASE typtype WHEN 'c' THEN 'the rights on ' ELSE '' END || 'type ' || oid::regtype,
           (SELECT t.oid || array_agg(enumlabel ORDER BY enumsortorder)::text FROM pg_enum WHERE enumtypid = t.oid),
           concat_ws(' ', typtype, format_type(typbasetype, typtypmod), typnotnull, typstorage, pg_get_expr(typdefaultbin, 0),
                     typinput, typoutput, typreceive, typsend, typanalyze),
           typowner, coalesce(typacl, acldefault('T', typowner))
      FROM pg_type t
     WHERE oid >= 16384 AND typnamespace NOT IN (TABLE excluded_schemas) AND (typcategory <> 'A' OR typtype = 'd')
       AND typtype <> 'm' AND (typrelid = 0 OR typacl IS NOT NULL OR typrelid IN (SELECT oid FROM relations WHERE relkind = 'c'))
    UNION ALL SELECT tableoid, oid, oid, 'function ' || oid::regprocedure,
           CASE WHEN NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (p.tableoid, p.oid, 'e')) THEN prosrc END,
           CASE prokind WHEN 'a' THEN (SELECT concat_ws(' ', aggtransfn, aggfinalfn, aggcombinefn, aggtranstype::regtype, agginitval)
                                         FROM pg_aggregate WHERE aggfnoid = p.oid)
                        ELSE pg_get_functiondef(oid) END,
           proowner, coalesce(proacl, acldefault('f', proowner))
      FROM pg_proc p WHERE oid >= 16384 AND pronamespace NOT IN (TABLE excluded_schemas)
       AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (p.tableoid, p.oid, 'i'))
    UNION ALL SELECT tableoid, oid, oid, 'schema ' || oid::regnamespace, NULL, '', nspowner, coalesce(nspacl, acldefault('n', nspowner))
      FROM pg_namespace WHERE oid NOT IN (TABLE excluded_schemas)
    UNION ALL SELECT tableoid, oid, oid, 'extension ' || extname, extversion,
           concat_ws(' ', extnamespace::regnamespace, (SELECT count(*) FROM pg_depend WHERE (refclassid, refobjid, deptype) = (e.tableoid, e.oid, 'e'))),
           NULL, NULL
      FROM pg_extension e
    UNION ALL SELECT tableoid, oid, oid, 'default privileges ' || (pg_identify_object(tableoid, oid, 0)).identity, NULL, '', NULL, defaclacl
      FROM pg_default_acl
    UNION ALL SELECT tableoid, oid, oid, format('event trigger %I', evtname), NULL,
           concat_ws(' ', evtevent, evtfoid::regproc, evtenabled, evttags), evtowner, NULL
      FROM pg_event_trigger WHERE evtname !~ '^pgcm_upgrade_'
    UNION ALL SELECT tableoid, oid, oid, format('publication %I', pubname), NULL,
           concat(puballtables, pubinsert, pubupdate, pubdelete, pubtruncate, pubviaroot), pubowner, NULL
      FROM pg_publication WHERE pubname <> 'pgcm_upgrade'
    UNION ALL SELECT tableoid, oid, oid, format('server %I', srvname), NULL, concat(srvoptions), srvowner, srvacl FROM pg_foreign_server
    UNION ALL SELECT 0::oid, 0::oid, 0::oid, 'the rights on the objects of Postgres itself', NULL,
           ARRAY(SELECT concat(oid::regclass, relacl) COLLATE "C" FROM pg_class WHERE oid < 16384 AND relacl IS NOT NULL
                 UNION ALL SELECT concat(oid::regprocedure, proacl) FROM pg_proc WHERE oid < 16384 AND proacl IS NOT NULL
                 ORDER BY 1)::text, NULL, NULL
    -- All other kinds, such as operators, casts and text search, count by their name and by what they refer to.
    UNION ALL SELECT classid, objid, 0::oid, it.type || ' ' || it.identity, NULL,
           ARRAY(SELECT (pg_identify_object(refclassid, refobjid, refobjsubid)).identity COLLATE "C" FROM pg_depend d
                  WHERE (d.classid, d.objid) = (others.classid, others.objid) ORDER BY 1)::text, NULL, NULL
      FROM (SELECT DISTINCT classid, objid FROM pg_depend WHERE objid >= 16384 AND classid <> ALL ('{pg_amop, pg_amproc, pg_attrdef,
                pg_class, pg_constraint, pg_default_acl, pg_event_trigger, pg_extension, pg_foreign_server, pg_namespace, pg_policy,
                pg_proc, pg_rewrite, pg_statistic_ext, pg_trigger, pg_type}'::regclass[])) AS others,
           pg_identify_object(classid, objid, 0) AS it
     WHERE it.identity !~ '\mpg_temp'
  ) AS objects (class, id, root, name, form, details, owner, rights),
    -- Which quotes and schemas Postgres prints depends on the keywords of its version. Literals stay as they are.
    (VALUES ('(''[^'']*'')|"?pg_catalog"?\.|"([a-z_][a-z0-9_]*)"')) AS patterns (optional)
