//! Kubernetes' consistent list from cache: the client reads the current revision from any member,
//! then waits for its watch to reach that revision. The progress notification must arrive without
//! being requested, and after the events that it covers.

use std::time::Duration;

use checker::wire;
use mainstay_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;

use super::{Held, calm, must, play};
use crate::run::Options;
use crate::runtime::time::within;
use crate::world::endpoint::Requests;

const LIMIT: Duration = Duration::from_secs(1);

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, 31), options, async |scene| {
        scene.start_all().await?;
        scene.settle().await;
        let mut client = scene.world.endpoint("apiserver");
        for watched in scene.names.clone() {
            let (send, requests) = Requests::new();
            let create = pb::WatchCreateRequest {
                key: "/pods/".into(),
                range_end: "/pods0".into(),
                progress_notify: true,
                ..Default::default()
            };
            let _ = send.send(pb::WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            });
            let Ok(mut replies) = client.watch(&watched).watch(requests).await else {
                return must(false, "the member rejects a watch");
            };
            must(
                within(LIMIT, replies.get_mut().message()).await.is_some(),
                "the watch was not created",
            )?;
            for read in scene.names.clone() {
                must(
                    scene.put(&watched, "/pods/a").await && scene.put(&read, "/leases/a").await,
                    "a put failed",
                )?;
                let get = pb::RangeRequest { key: "/pods".into(), limit: 1, ..Default::default() };
                let Ok(got) = client.kv(&read).range(get).await else {
                    return must(false, "a read failed");
                };
                let current = wire::header(got.get_ref().header.as_ref()).revision;
                let mut events = 0;
                loop {
                    let Some(Ok(Some(reply))) = within(LIMIT, replies.get_mut().message()).await
                    else {
                        return must(
                            false,
                            format!(
                                "{watched} does not report r{current}, which {read} has returned"
                            ),
                        );
                    };
                    events += reply.events.len();
                    if reply.events.is_empty()
                        && wire::header(reply.header.as_ref()).revision >= current
                    {
                        break;
                    }
                }
                must(events == 1, format!("the report of r{current} came after {events} events"))?;
            }
        }
        Ok(())
    })
}
