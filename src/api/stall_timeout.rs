//! Aborts a response stream whose client has stopped reading.
//!
//! The connection does not poll such a stream, so the stream cannot time out by itself, and would hold its
//! resources indefinitely. A task therefore owns the source, and forwards one message at a time.

use std::pin::pin;
use std::time::Duration;

use futures::{Stream, StreamExt};
use pontoon_proto::message;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

/// How long a reader that makes no progress may hold back garbage collection.
pub const MAX_STALL: Duration = Duration::from_secs(60);

/// Returns the task that reads `source`, which the caller must spawn, and the stream for the client.
pub fn with_stall_timeout<T>(
    source: impl Stream<Item = Result<T, Status>>,
    max_stall: Duration,
) -> (impl Future<Output = ()>, impl Stream<Item = Result<T, Status>>) {
    // `None` marks the regular end.
    let (sender, receiver) = mpsc::channel(1);
    let task = async move {
        let mut source = pin!(source);
        // An error means that the client has disconnected or stalled.
        while let Ok(Ok(permit)) = timeout(max_stall, sender.reserve()).await {
            let message = tokio::select! {
                message = source.next() => message,
                // The source may hold memory while it waits for its turn.
                () = sender.closed() => return,
            };
            let has_more = matches!(message, Some(Ok(_)));
            permit.send(message);
            if !has_more {
                return;
            }
        }
    };
    let seconds = max_stall.as_secs();
    let stalled = move || message::client_not_reading(seconds);
    let messages = futures::stream::try_unfold(receiver, move |mut receiver| async move {
        let message = receiver.recv().await.ok_or_else(stalled)?.transpose()?;
        Ok(message.map(|message| (message, receiver)))
    });
    (task, messages)
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use tokio::time::sleep;
    use tonic::Code;

    use super::*;

    /// Reads the messages, with a pause after each.
    async fn read(source: Vec<Result<u8, Status>>, pause: Duration) -> Vec<Result<u8, Code>> {
        let (task, messages) = with_stall_timeout(stream::iter(source), MAX_STALL);
        tokio::spawn(task);
        let messages = messages.then(|message| async move {
            sleep(pause).await;
            message.map_err(|status| status.code())
        });
        messages.collect().await
    }

    #[test(start_paused)]
    async fn stalled_client_stream_is_aborted() {
        let received = read(vec![Ok(1); 9], MAX_STALL * 2).await;
        assert_eq!(received, [Ok(1), Ok(1), Err(Code::Aborted)]);
    }

    #[test(start_paused)]
    async fn slow_client_receives_every_message() {
        assert_eq!(read(vec![Ok(1); 9], MAX_STALL / 2).await, [Ok(1); 9]);
    }

    #[test(start_paused)]
    async fn first_error_ends_the_stream() {
        let source = vec![Ok(1), Err(Status::new(Code::DataLoss, String::new())), Ok(2)];
        assert_eq!(read(source, Duration::ZERO).await, [Ok(1), Err(Code::DataLoss)]);
    }
}
