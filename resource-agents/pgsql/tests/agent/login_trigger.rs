//! A trigger that runs at each login (Postgres 17).

use super::{
    cluster::{Cluster, version},
    logins::takes_over_without_logins,
};

#[test]
fn a_login_trigger_that_writes_keeps_no_standby_from_taking_over() {
    assert!(version() >= 17, "the module `login_trigger` needs Postgres 17");
    let cluster = Cluster::pair();
    cluster.sql(
        "pg01",
        "create table logins (at timestamptz);
         create function note_login() returns event_trigger language plpgsql as
             $$ begin insert into public.logins values (now()); end $$;
         create event trigger note_login on login execute function note_login()",
    );
    takes_over_without_logins(&cluster);
}
