//! A client that sends many requests at once, again and again. Other clients and the members
//! themselves must not suffer from that.
//!
//! Half of the requests are reads. The others are writes that every member rejects when it applies
//! them, because their key does not exist. So they cost as much as other writes, but they change
//! nothing, and nothing is recorded.

use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;

use super::ClientContext;
use crate::runtime::rng::Rng;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::endpoint::Endpoint;

/// No other client uses this key.
const KEY: &str = "flood";

/// The client.
pub struct Flood {
    /// Its machine.
    pub endpoint: Endpoint,
    /// Its random numbers.
    pub rng: Rng,
    /// What it shares with other clients.
    pub shared: ClientContext,
    /// How many requests it sends at once.
    pub requests: u64,
}

impl Flood {
    /// Runs until told to stop.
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
                        // The outcome does not matter. The member may also reject some of the
                        // requests.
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
                // Nobody ends these tasks.
                let _ = call.await;
            }
        }
    }
}
