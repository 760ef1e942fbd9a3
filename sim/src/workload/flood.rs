//! A client that sends bursts of concurrent requests, which must not harm the members or other
//! clients.
//!
//! Half of the requests are reads. The rest are `ignore_value` puts on a missing key, which go
//! through the log like any write but fail when they are applied. Since they change nothing, they
//! stay out of the history.

use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;

use super::ClientContext;
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::endpoint::Endpoint;

/// No other client uses this key.
const KEY: &str = "flood";

pub struct Flood {
    pub endpoint: Endpoint,
    pub rng: Rng,
    pub shared: ClientContext,
    /// The number of concurrent requests in a burst.
    pub requests: u64,
}

impl Flood {
    pub async fn run(mut self) {
        while !self.shared.stopped() {
            let pause = self.rng.between(200, 3_000);
            sleep(Duration::from_millis(pause)).await;
            let names = lock(&self.shared.members).clone();
            if names.is_empty() {
                continue;
            }
            let member = self.rng.pick(&names).clone();
            let calls: Vec<_> = (0..self.requests)
                .map(|number| {
                    let mut kv = self.endpoint.kv(&member);
                    crate::runtime::spawn(async move {
                        // We ignore the outcome: an overloaded member may reject requests.
                        if number % 2 == 0 {
                            let get = pb::RangeRequest { key: KEY.into(), ..Default::default() };
                            drop(within(Duration::from_secs(5), kv.range(get)).await);
                        } else {
                            let put = pb::PutRequest {
                                key: KEY.into(),
                                ignore_value: true,
                                ..Default::default()
                            };
                            drop(within(Duration::from_secs(5), kv.put(put)).await);
                        }
                    })
                })
                .collect();
            for call in calls {
                // These tasks are never aborted.
                let _ = call.await;
            }
        }
    }
}
