//! Models, checkers and clients that are shared with the integration tests.

#[path = "../../tests/support/history.rs"]
pub mod history;
#[path = "../../tests/support/linearize.rs"]
pub mod linearize;
#[path = "../../tests/support/locks.rs"]
pub mod locks;
#[path = "../../tests/support/model.rs"]
pub mod model;
#[path = "../../tests/support/observer.rs"]
pub mod observer;
#[path = "../../tests/support/order.rs"]
pub mod order;
#[path = "../../tests/support/process.rs"]
pub mod process;
#[path = "../../tests/support/rpc.rs"]
pub mod rpc;
#[path = "../../tests/support/watcher.rs"]
pub mod watcher;
#[path = "../../tests/support/workload.rs"]
pub mod workload;
