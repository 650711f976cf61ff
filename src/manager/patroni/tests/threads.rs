//! What pgcm costs a Patroni whose store is down.

use std::sync::atomic::AtomicUsize;

use tokio::sync::Semaphore;

use super::*;

#[tokio::test]
async fn no_request_is_sent_while_patroni_still_works_on_an_earlier_one() {
    let (begun, store) = (Arc::new(AtomicUsize::new(0)), Arc::new(Semaphore::new(0)));
    let (counted, awaited) = (Arc::clone(&begun), Arc::clone(&store));
    let answers = Router::new().fallback(move || async move {
        counted.fetch_add(1, Ordering::Relaxed);
        drop(awaited.acquire().await);
        r#"{"members": []}"#
    });
    let section =
        Patroni { request_timeout: Span(Duration::from_millis(100)), ..settings(answers).await };
    let api = Arc::new(Api::new(&section).expect("no files"));
    let manager = manager(&api, Path::new(""));
    let is_asked = async || manager.observe().await.is_err() && begun.load(Ordering::Relaxed) > 0;
    eventually("Patroni is asked", is_asked).await;
    for _ in 0..3 {
        let (seen, (health, _), (checked, _), woken) =
            tokio::join!(manager.observe(), manager.health(), manager.obstacles(None), api.wake());
        assert!(seen.is_err() && health.is_none() && checked.is_none() && woken.is_err());
    }
    assert_eq!(begun.load(Ordering::Relaxed), 1);
    store.add_permits(1);
    eventually("it answers again", || manager.observe()).await;
}
