//! Measures throughput and latency between two parties. Run with
//! `--run-ignored only --no-capture measure_throughput`.

use std::time::{Duration, Instant};

use crate::support::Party;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement, not a check"]
async fn measure_throughput() {
    let a = Party::start("PartyA");
    let b = Party::start("PartyB");
    a.add_peer(&b);
    a.send(&b.name, vec![0]);
    a.wait_until_settled(&b.name).await;
    for (size, count) in [(1024, 50_000), (16 * 1024, 10_000), (10_485_760, 20)] {
        for _ in 0..count {
            a.queue.put(&b.name, vec![7; size]);
        }
        let started = Instant::now();
        a.handle.notify(&b.name);
        while a.queue.remaining(&b.name) > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let seconds = started.elapsed().as_secs_f64();
        let rate = count as f64 / seconds;
        let volume = (count * size) as f64 / seconds / 1e6;
        println!("{count} messages of {size} bytes: {rate:.0} messages/s, {volume:.0} MB/s");
    }
    let mut longest = Duration::ZERO;
    let started = Instant::now();
    for _ in 0..1000 {
        let sent = Instant::now();
        a.send(&b.name, vec![7; 1024]);
        while a.queue.remaining(&b.name) > 0 {
            tokio::task::yield_now().await;
        }
        longest = longest.max(sent.elapsed());
    }
    println!("sequential sends: mean {:?}, maximum {longest:?}", started.elapsed() / 1000);
}
