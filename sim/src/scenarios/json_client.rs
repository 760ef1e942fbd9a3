//! A client of the JSON gateway, such as Patroni, leaves a member only after a failed connection, a
//! timeout or the code Unavailable. A member that rejoins must respond with that code until it
//! serves.

use std::time::Duration;

use super::{Held, calm, must, play};
use crate::run::Options;
use crate::runtime::time::sleep;
use crate::world::Phase;

/// Requests, each with the beginning of its error.
const CALLS: [(&str, &str, &str); 3] = [
    ("/v3/kv/range", r#"{"key":"aw=="}"#, r#"{"code":14,"#),
    ("/v3beta/cluster/member/list", "{}", r#"{"code":14,"#),
    ("/v3/lease/keepalive", r#"{"ID":"1"}"#, r#"{"error":{"code":14,"grpc_code":14,"#),
];

pub(super) fn run(options: &Options) -> Held {
    play(calm(3, 51), options, async |scene| {
        scene.start_all().await?;
        scene.settle().await;
        let i = scene.at("m3");
        let client = scene.world.endpoint("json-client");
        scene.world.wipe(i).await;
        scene.world.start(i).await;
        let mut rejected = 0;
        for (path, request, error) in CALLS.iter().cycle().take(300) {
            if scene.world.phase(i) == Phase::Serving {
                break;
            }
            if let Ok((status, body)) = client.post("m3", path, request).await
                && status != 200
            {
                must(status == 503 && body.starts_with(error), format!("{path}: {status} {body}"))?;
                rejected += 1;
            }
            sleep(Duration::from_millis(200)).await;
        }
        must(rejected >= CALLS.len(), "the member has not responded during its repair")?;
        scene.all_serve(Duration::from_secs(60)).await
    })
}
