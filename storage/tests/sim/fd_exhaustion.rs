//! Tests file descriptor exhaustion, which makes opening files fail temporarily.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use reactor::sim::{Fault, FaultOp, Options, Simulation};
use storage::LogConfig;
use storage::types::Offset;

use crate::commit_log_growth::{append, open_with};

/// `EMFILE`.
const TOO_MANY_OPEN_FILES: i32 = 24;

#[test]
fn emfile_is_not_treated_as_corruption() {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let (is_open, has_failed, is_over) =
        (Rc::new(Cell::new(false)), Rc::new(Cell::new(false)), Rc::new(Cell::new(false)));
    let (is_open_tx, has_failed_rx, is_over_tx) = (is_open.clone(), has_failed.clone(), is_over.clone());
    simulation.start(machine, move || async move {
        let (store, logs) = open_with(1, LogConfig::default()).await;
        for _ in 0..3 {
            append(&store, &logs[0], 5_000).await;
        }
        store.close().await.expect("disk should be healthy");
        let (_store, logs) = open_with(1, LogConfig::default()).await;
        is_open_tx.set(true);
        while !has_failed_rx.get() {
            reactor::sleep(Duration::from_millis(1)).await;
        }
        let next = logs[0].next_readable(Offset(0)).await;
        assert!(next.as_ref().is_err_and(storage::StorageError::is_resource_exhausted), "{next:?}");
        is_over_tx.set(true);
    });
    let until = |flag: &Cell<bool>| {
        let deadline = reactor::now() + Duration::from_secs(60);
        assert!(simulation.run_until(deadline, || flag.get()), "timed out waiting for the condition");
    };
    until(&is_open);
    let path = "/topic-1".to_owned();
    simulation.fail(
        machine,
        Fault { on: FaultOp::Open, path, errno: TOO_MANY_OPEN_FILES, after: 0, times: u64::MAX },
    );
    has_failed.set(true);
    until(&is_over);
}
