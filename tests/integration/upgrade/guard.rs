//! Which statements the guard against DDL lets through, in both versions of Postgres.

use pgcm_postgres::upgrade::{definitions::Definitions, link};
use pgcm_testing::ends;
use tokio_postgres::Client;

use super::server::{Server, versions};

const SCHEMA: &str = r#"
    CREATE ROLE app LOGIN; CREATE ROLE other; ALTER DATABASE postgres OWNER TO app;
    CREATE FOREIGN DATA WRAPPER wrapper; CREATE SERVER far FOREIGN DATA WRAPPER wrapper; ALTER SERVER far OWNER TO app;
    SET ROLE app; CREATE SCHEMA more; CREATE SEQUENCE ticket;
    CREATE TYPE mood AS ENUM ('low'); CREATE TYPE pair AS (a int); CREATE DOMAIN email AS text;
    CREATE TABLE job (id serial PRIMARY KEY, state text NOT NULL DEFAULT 'new', n int CHECK (n > 0), z int, at timestamptz DEFAULT '2030-01-01');
    CREATE INDEX job_state ON job (state); CREATE INDEX "Odd ""x" ON job (n); GRANT SELECT ON job TO other;
    COMMENT ON TABLE job IS 'jobs'; CREATE POLICY own ON job USING (n > 0); ALTER TABLE job ENABLE ROW LEVEL SECURITY;
    CREATE VIEW big AS SELECT id FROM job WHERE n > 1; CREATE FUNCTION one() RETURNS int LANGUAGE sql AS 'SELECT 1';
    CREATE TRIGGER same BEFORE UPDATE ON job FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
    CREATE TABLE parted (id int PRIMARY KEY, d int DEFAULT 1) PARTITION BY RANGE (id);
    CREATE TABLE part PARTITION OF parted FOR VALUES FROM (0) TO (10); ALTER TABLE part ALTER d SET DEFAULT 2;
    CREATE VIEW flags AS SELECT '{"on": "true"}'::jsonb; ALTER TABLE part ADD CHECK (d > 0); ALTER TABLE parted ADD m mood DEFAULT 'low';
    CREATE FUNCTION trap(mood) RETURNS json LANGUAGE sql AS 'SELECT to_json(1 / 0)'; CREATE CAST (mood AS json) WITH FUNCTION trap;
    CREATE TEXT SEARCH CONFIGURATION words (COPY = english); ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO other"#;

/// One statement in each line.
const IDLE: &str = r#"CLUSTER job USING job_pkey; CREATE TEMP TABLE child () INHERITS (job)
    CREATE SCHEMA IF NOT EXISTS public
    CREATE EXTENSION IF NOT EXISTS plpgsql
    CREATE INDEX IF NOT EXISTS job_state ON job (state)
    CREATE INDEX CONCURRENTLY IF NOT EXISTS JOB_state ON "public"."job" (state)
    /* from a framework */ create unique index concurrently if not exists "Odd ""x" on only public . job(n);
    DROP INDEX CONCURRENTLY IF EXISTS gone
    DROP TABLE IF EXISTS gone
    ALTER TABLE job ADD COLUMN IF NOT EXISTS state text, DROP COLUMN IF EXISTS gone, DROP CONSTRAINT IF EXISTS gone
    ALTER TABLE job ALTER state SET NOT NULL, ALTER state SET DEFAULT 'new', ALTER z TYPE int, ENABLE ROW LEVEL SECURITY
    ALTER TABLE job ALTER state TYPE text, OWNER TO app
    CREATE OR REPLACE FUNCTION one() RETURNS int LANGUAGE sql AS 'SELECT 1'
    CREATE OR REPLACE VIEW big AS SELECT id FROM job WHERE n > 1
    ALTER POLICY own ON job USING (n > 0)
    ALTER TYPE mood ADD VALUE IF NOT EXISTS 'low'
    GRANT SELECT ON job TO other; REVOKE INSERT ON job FROM other; GRANT USAGE ON SCHEMA public TO PUBLIC
    ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO other
    COMMENT ON TABLE job IS 'jobs'
    ALTER SEQUENCE job_id_seq OWNED BY job.id RESTART
    SET TimeZone = 'Asia/Tokyo'; SET DateStyle = German; ALTER TABLE job ADD COLUMN IF NOT EXISTS z int
    CREATE TEMP TABLE mine (id serial PRIMARY KEY, a int); GRANT SELECT ON mine TO PUBLIC; ALTER TABLE mine ALTER a TYPE text
    CREATE FUNCTION pg_temp.f() RETURNS int LANGUAGE sql AS 'SELECT 1'; CREATE TEMP VIEW v AS TABLE mine; DROP TABLE mine CASCADE"#;

const LASTING: &str = r#"CREATE TABLE late (a int)
    CREATE INDEX ON ONLY parted (d)
    CREATE OR REPLACE VIEW flags AS SELECT '{"on": true}'::jsonb
    ALTER SCHEMA more RENAME TO less
    ALTER TYPE pair RENAME TO couple
    CREATE TABLE rest PARTITION OF parted DEFAULT
    ALTER TABLE job ADD COLUMN IF NOT EXISTS other text
    ALTER TABLE job ALTER z TYPE int USING z + 1
    ALTER TABLE job ALTER state SET DEFAULT 'old'
    ALTER TABLE job ALTER state DROP NOT NULL
    ALTER TABLE job RENAME TO task
    ALTER TABLE job RENAME n TO m
    ALTER TABLE job RENAME CONSTRAINT job_n_check TO positive
    ALTER TABLE job SET SCHEMA more
    ALTER TABLE job SET (fillfactor = 50)
    ALTER TABLE job DISABLE TRIGGER same
    ALTER TABLE job FORCE ROW LEVEL SECURITY
    ALTER TABLE job REPLICA IDENTITY FULL
    ALTER TABLE job ADD UNIQUE (n)
    ALTER TABLE parted ALTER d SET DEFAULT 1
    ALTER TABLE parted DETACH PARTITION part
    ALTER INDEX job_state RENAME TO other
    CREATE INDEX CONCURRENTLY IF NOT EXISTS other ON job (state)
    DROP INDEX CONCURRENTLY IF EXISTS job_state
    CREATE OR REPLACE FUNCTION one() RETURNS int LANGUAGE sql AS 'SELECT 2'
    ALTER FUNCTION one STRICT
    CREATE OR REPLACE VIEW big AS SELECT id FROM job WHERE n > 2
    ALTER POLICY own ON job TO other
    ALTER TRIGGER same ON job RENAME TO other
    ALTER TYPE mood ADD VALUE 'high'
    ALTER TYPE pair ADD ATTRIBUTE b int
    ALTER DOMAIN email ADD CHECK (VALUE <> '')
    ALTER SEQUENCE ticket OWNED BY job.id
    GRANT SELECT (n) ON job TO other
    GRANT USAGE ON SCHEMA more TO other
    GRANT USAGE ON FOREIGN SERVER far TO other
    REVOKE DELETE ON job FROM app
    REVOKE EXECUTE ON FUNCTION one FROM PUBLIC
    REVOKE USAGE ON TYPE mood FROM PUBLIC
    ALTER DEFAULT PRIVILEGES GRANT INSERT ON TABLES TO other
    COMMENT ON COLUMN job.id IS 'new'
    CREATE USER MAPPING FOR app SERVER far
    ALTER TEXT SEARCH CONFIGURATION words DROP MAPPING FOR word
    CREATE EXTENSION citext"#;

#[tokio::test(flavor = "multi_thread")]
async fn only_statements_that_change_no_lasting_object_pass() {
    for version in <[u32; 2]>::from(versions()) {
        let mut server = Server::new(version, None).await;
        server.initdb();
        server.configure("postgresql.auto.conf", "fsync = off\n");
        server.start().await;
        server.sql("postgres", SCHEMA).await;
        let sql = server.session("postgres").await;
        link::guard(&sql).await.unwrap();
        let app = server.connect("app", "postgres").await.unwrap();
        for statement in IDLE.lines() {
            app.batch_execute(statement).await.expect(statement);
        }
        app.batch_execute("DROP TABLE child").await.unwrap();
        for statement in LASTING.lines() {
            let error = app.batch_execute(statement).await.expect_err(statement);
            let message = error.as_db_error().unwrap().message();
            assert!(
                message.ends_with("during a major upgrade"),
                "{version}, {statement}: {message}"
            );
        }
        assert!(!Definitions::of(&sql, true).await.unwrap().have_changed());
        assert_eq!(server.sql("postgres", "SELECT bool_and(indisvalid) FROM pg_index").await, "t");
        follows_a_fix(&server, &app).await;

        // It prints no definition of another table, for which it would need a lock.
        let other = server.connect("app", "postgres").await.unwrap();
        other.batch_execute("BEGIN; LOCK parted").await.unwrap();
        let idle = "ALTER TABLE job ADD COLUMN IF NOT EXISTS z int; ALTER POLICY own ON job USING (n > 0); GRANT SELECT ON job TO other";
        ends("idle DDL", app.batch_execute(idle)).await.unwrap();
    }
}

/// After a superuser has changed a function, its new text is idle DDL, and its old text a change.
async fn follows_a_fix(server: &Server, app: &Client) {
    let text = |n: u32| {
        format!("CREATE OR REPLACE FUNCTION one() RETURNS int LANGUAGE sql AS 'SELECT {n}'")
    };
    server
        .sql(
            "postgres",
            &format!("SET pgcm.allow_ddl = on; {}; GRANT SELECT ON big TO other", text(2)),
        )
        .await;
    app.batch_execute(&format!("{}; GRANT SELECT ON big TO other", text(2))).await.unwrap();
    app.batch_execute(&text(1)).await.unwrap_err();
    assert!(Definitions::of(&server.session("postgres").await, true).await.unwrap().have_changed());
}
