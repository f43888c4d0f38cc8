//! Checks that no controller manager is running.
//!
//! A running one would create its own ServiceAccount, ReplicaSets and pods as soon as their owners are back. They
//! would take the names of the objects that are restored next. The active controller manager renews a Lease, and a
//! standby takes that over soon after it expires. Its recorded time is ignored, because that is from another
//! machine's clock. Without leader election, there is nothing to check.

use std::time::Duration;

use bytes::Bytes;
use pontoon_client::Client;
use tokio::time::Instant;

use crate::commands::history::key_span;
use crate::commands::history::pairs::Pairs;
use crate::kubernetes::{Object, keys};
use crate::terminal::error::CommandError;
use crate::terminal::output;

pub const MUST_BE_STOPPED: &str = "kube-controller-manager must be stopped on every control plane node while a \
                                   namespace is restored. The API servers can keep running.";

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn check_stopped(client: &Client, prefix: &str) -> Result<(), CommandError> {
    let key = Bytes::from(keys::controller_manager(prefix));
    let read = async || Pairs::at(client, &key_span(&key, &key), 0).await?.next().await;
    let Some(lease) = read().await? else { return Ok(()) };
    let object = Object::read(&lease.key, &lease.value).ok().flatten();
    let duration = object.and_then(|object| u32::try_from(object.lease_seconds?).ok());
    // By default, a Lease lasts 15 s, and a standby tries to take it at least every 4.4 s.
    let Some(seconds) = duration.map(|duration| u64::from(duration) * 3 / 2) else {
        return Ok(());
    };
    output::error_line(format!(
        "Waiting {seconds} s to confirm that no controller manager renews its Lease."
    ));
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        if read()
            .await?
            .is_some_and(|now| now.mod_revision != lease.mod_revision)
        {
            return Err(CommandError::other(
                "a controller manager is running, so nothing was written; stop it on every control plane node",
            ));
        }
    }
    Ok(())
}
