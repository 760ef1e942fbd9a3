//! A client reads a write that has been applied but not yet published to watchers, then creates a
//! watch and requests progress. Neither response may have an older revision than the read, and the
//! write must not arrive as an event. The applied index in `Status` must include the write too.

use std::time::Duration;

use checker::wire;
use mainstay_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;

use super::{Act, Held, calm, must, play};
use crate::run::Options;
use crate::runtime::time::{sleep, within};
use crate::runtime::trace::lock;
use crate::world::endpoint::{Endpoint, Requests};

/// The worker takes this long to apply an entry, and as long again to publish its events.
const STEP: Duration = Duration::from_secs(1);

pub(super) fn run(options: &Options) -> Held {
    play(calm(1, 31), options, async |scene| {
        crate::runtime::buggify::want("entry_is_offloaded");
        crate::runtime::buggify::want("events_are_published_late");
        scene.start_all().await?;
        scene.unrecorded = true;
        lock(&scene.world.slots[0].machine).computing = (STEP, STEP);
        let mut client = scene.world.endpoint("reader");
        let mut unpublished = 0;
        for revision in 2..30 {
            let before =
                scene.admin.status("m1").await.map_or(u64::MAX, |it| it.raft_applied_index);
            let mut writer = scene.admin.clone();
            let put = crate::runtime::spawn(async move { writer.put("m1", "k", "v").await });
            sleep(STEP * 3 / 2).await;
            let get =
                pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
            let read = client.kv("m1").range(get).await.ok();
            let header = read.and_then(|read| read.into_inner().header);
            if header.is_some_and(|header| header.revision == revision) && !put.is_finished() {
                unpublished += 1;
                let applied = scene.admin.status("m1").await.map_or(0, |it| it.raft_applied_index);
                must(applied > before, format!("the applied index {applied} lacks r{revision}"))?;
                watch_after(&mut client, revision).await?;
            }
            must(put.await.expect("the task is never aborted").is_ok(), "a put failed")?;
        }
        lock(&scene.world.slots[0].machine).computing = (Duration::ZERO, Duration::ZERO);
        must(unpublished > 0, "no read was ahead of the events")
    })
}

async fn watch_after(client: &mut Endpoint, read: i64) -> Act {
    let (send, requests) = Requests::new();
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let progress = pb::WatchProgressRequest {};
    for request in [RequestUnion::CreateRequest(create), RequestUnion::ProgressRequest(progress)] {
        let _ = send.send(pb::WatchRequest { request_union: Some(request) });
    }
    let Ok(mut replies) = client.watch("m1").watch(requests).await else {
        return must(false, "the member rejects a watch");
    };
    for what in ["confirmation", "progress notice"] {
        let Some(Ok(Some(reply))) = within(STEP, replies.get_mut().message()).await else {
            return must(false, format!("the watch got no {what}"));
        };
        let is_right =
            wire::header(reply.header.as_ref()).revision == read && reply.events.is_empty();
        must(is_right, format!("after a read of r{read}, the {what} is {reply:?}"))?;
    }
    Ok(())
}
