//! Groups of watchers that each have a connection, and that check every event.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use http::Method;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use pontoon::pb::etcdserverpb::{RangeRequest, WatchCreateRequest};
use pontoon::pb::mvccpb::Event;
use pontoon::pb::mvccpb::event::EventType;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::try_join;

use super::watch_connection::WatchConnection;
use crate::overload::connection::Dialer;
use crate::overload::dataset::Dataset;
use crate::overload::list::json_range;

/// The number of watchers that connect at a time. With more, TLS handshakes time out on a busy machine.
const CONCURRENT_DIALS: usize = 25;

/// Watchers that each expect one event for each key of a dataset, in order.
pub struct Watchers(JoinSet<Result<()>>);

impl Watchers {
    pub async fn of_puts(dialer: &Dialer, data: &Dataset, count: usize) -> Result<Watchers> {
        Watchers::open(dialer, data, count, watch_of(data), assert_put).await
    }

    pub async fn of_deletes(
        dialer: &Dialer,
        data: &Dataset,
        over_grpc: usize,
        over_http: usize,
        fragment: bool,
    ) -> Result<Watchers> {
        let request = WatchCreateRequest {
            prev_kv: true,
            fragment,
            ..watch_of(data)
        };
        let mut watchers = Watchers::open(dialer, data, over_grpc, request, assert_delete).await?;
        for _ in 0..over_http {
            let watch = HttpWatch::open(dialer, data, fragment).await?;
            watchers.0.spawn(watch.receive_deletes(data.clone()));
        }
        Ok(watchers)
    }

    /// Returns when all watches are created. If the client has its own address, so does each watcher.
    async fn open(
        dialer: &Dialer,
        data: &Dataset,
        count: usize,
        request: WatchCreateRequest,
        assert_event: fn(&Dataset, usize, &Event),
    ) -> Result<Watchers> {
        let open = |number: usize| {
            let mut dialer = dialer.clone();
            dialer.source = dialer
                .source
                .map(|first| Ipv4Addr::from(first.to_bits() + number as u32));
            let request = request.clone();
            async move { WatchConnection::open(&dialer, request).await }
        };
        let mut opened = stream::iter(0..count)
            .map(open)
            .buffer_unordered(CONCURRENT_DIALS);
        let mut tasks = JoinSet::new();
        while let Some(mut watch) = opened
            .try_next()
            .await
            .with_context(|| format!("after {} watchers", tasks.len()))?
        {
            let data = data.clone();
            tasks.spawn(async move {
                let mut received = 0;
                while received < data.keys {
                    for event in watch.next().await?.events {
                        assert_event(&data, received, &event);
                        received += 1;
                    }
                }
                assert_eq!(received, data.keys);
                Ok(())
            });
        }
        Ok(Watchers(tasks))
    }

    /// Puts the keys one by one, and waits until all watchers have received them.
    pub async fn receive_puts(self, dialer: &Dialer, data: &Dataset) -> Result<()> {
        let put = async {
            let mut kv = dialer.connect().await?.kv();
            for number in 0..data.keys {
                kv.put(data.put(number)).await.context("put")?;
            }
            Ok(())
        };
        try_join!(put, self.finish())?;
        Ok(())
    }

    /// Waits until all watchers have received their events.
    pub async fn finish(mut self) -> Result<()> {
        while let Some(result) = self.0.join_next().await {
            result
                .expect("a watcher received a wrong event")
                .context("watcher")?;
        }
        Ok(())
    }
}

fn watch_of(data: &Dataset) -> WatchCreateRequest {
    let RangeRequest { key, range_end, .. } = data.all();
    WatchCreateRequest {
        key,
        range_end,
        ..WatchCreateRequest::default()
    }
}

fn assert_put(data: &Dataset, number: usize, event: &Event) {
    assert_eq!(event.r#type(), EventType::Put);
    data.assert_pair(number, event.kv.as_ref().unwrap());
}

fn assert_delete(data: &Dataset, number: usize, event: &Event) {
    assert_eq!(event.r#type(), EventType::Delete);
    assert_eq!(event.kv.as_ref().unwrap().key, data.key(number));
    data.assert_pair(number, event.prev_kv.as_ref().unwrap());
}

/// A watch with `prev_kv` through the JSON gateway.
struct HttpWatch {
    body: Incoming,
    unread: String,
}

impl HttpWatch {
    async fn open(dialer: &Dialer, data: &Dataset, fragment: bool) -> Result<HttpWatch> {
        let mut create = json_range(&data.all());
        create["prev_kv"] = true.into();
        create["fragment"] = fragment.into();
        let request = json!({"create_request": create}).to_string();
        let mut watch = HttpWatch {
            body: dialer.request(Method::POST, "/v3/watch", request).await?,
            unread: String::new(),
        };
        assert_eq!(watch.next().await?["created"], true);
        Ok(watch)
    }

    async fn receive_deletes(mut self, data: Dataset) -> Result<()> {
        let mut received = 0;
        while received < data.keys {
            for event in self.next().await?["events"].as_array().unwrap() {
                assert_eq!(event["type"], "DELETE");
                data.assert_json_pair(received, &event["prev_kv"]);
                received += 1;
            }
        }
        assert_eq!(received, data.keys);
        Ok(())
    }

    async fn next(&mut self) -> Result<Value> {
        let mut line = String::new();
        loop {
            if let Some((end, rest)) = self.unread.split_once('\n') {
                line += end;
                self.unread = rest.to_string();
                break;
            }
            line += &self.unread;
            let frame = self.body.frame().await.context("the response ended")??;
            self.unread = String::from_utf8(frame.into_data().unwrap_or_default().into()).unwrap();
        }
        let mut response: Value = line.parse().expect("the line is not JSON");
        let result = response["result"].take();
        ensure!(
            result.is_object() && result["canceled"] != true,
            "the watch ended: {line}"
        );
        Ok(result)
    }
}
