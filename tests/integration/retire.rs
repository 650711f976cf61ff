//! One of several PgBouncer processes ends.

use std::time::Duration;

use pgcm::pgbouncer::retire::Retirement;
use pgcm_system::log::discard;
use pgcm_testing::ends;

use crate::support::{
    NEVER, free_port,
    pgbouncer::start_pgbouncer,
    postgres::{connect, start_postgres, value},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_holds_clients_ends_only_after_they_were_resumed() {
    let postgres = start_postgres().await;
    let other = start_pgbouncer(free_port(), postgres.port, "").await;
    for database in ["", "app"] {
        let own = start_pgbouncer(free_port(), postgres.port, "").await;
        let client = connect(own.port, "app").await.unwrap();
        own.command(&format!("PAUSE {database}")).await;
        let retirement = Retirement {
            own: own.console(),
            others: vec![other.console()],
            file: own.file.clone(),
            limit: NEVER,
            log: discard(),
        };
        let resumes = async {
            // Waiting for something not to happen: the shutdown must not begin.
            tokio::time::sleep(Duration::from_secs(1)).await;
            own.command(&format!("RESUME {database}")).await;
        };
        let asks = async move { value(&client, "SELECT 1").await };
        let all = async { tokio::join!(retirement.run(), asks, resumes) };
        let (retired, answer, ()) = ends("the client has left", all).await;
        assert_eq!((retired.is_ok(), answer.as_str()), (true, "1"));
    }
}
