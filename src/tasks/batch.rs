//! Batches queued items, so that work with a fixed cost is done once for the whole batch.
//!
//! A read index costs a round of messages and a log entry costs an fsync, regardless of how many requests
//! they serve. The task that does this work therefore drains its queue. It first yields once, so that other
//! ready tasks can add their items; otherwise it would wake on the first item and leave theirs for the next
//! round. A single item never waits for more to arrive.

use tokio::sync::mpsc;

/// Waits until `batch` has an item, and then adds queued items, up to `max` in total. Returns false once the
/// queue is closed and empty.
pub(crate) async fn gather<T>(queue: &mut mpsc::Receiver<T>, batch: &mut Vec<T>, max: usize) -> bool {
    if batch.is_empty() && queue.recv_many(batch, max).await == 0 {
        return false;
    }
    tokio::task::yield_now().await;
    while batch.len() < max
        && let Ok(item) = queue.try_recv()
    {
        batch.push(item);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    async fn batch_includes_items_from_ready_tasks() {
        let (items, mut queue) = mpsc::channel(8);
        let mut batch = Vec::new();
        items.send(1).await.unwrap();
        tokio::spawn(async move { items.send(2).await });
        assert!(gather(&mut queue, &mut batch, 8).await);
        assert_eq!(batch, [1, 2]);
        batch.clear();
        assert!(!gather(&mut queue, &mut batch, 8).await, "closed and empty");
    }

    #[test]
    async fn batch_respects_limit_and_keeps_leftover_items() {
        let (items, mut queue) = mpsc::channel(8);
        for item in 1..=5 {
            items.send(item).await.unwrap();
        }
        let mut batch = Vec::new();
        assert!(gather(&mut queue, &mut batch, 3).await);
        assert_eq!(batch, [1, 2, 3]);
        batch.drain(..2);
        assert!(gather(&mut queue, &mut batch, 2).await);
        assert_eq!(batch, [3, 4]);
        drop(items);
        assert!(gather(&mut queue, &mut batch, 9).await);
        assert_eq!(batch, [3, 4, 5]);
        assert!(
            gather(&mut queue, &mut batch, 9).await,
            "a closed queue still returns its remaining items"
        );
    }
}
