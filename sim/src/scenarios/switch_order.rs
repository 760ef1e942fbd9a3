//! What the scenarios for both directions of a switch share: root's order, and restarts.

use std::time::Duration;

use mainstay_identity::switch::{Attempt, Login, ORDER_PATH, Reply, Request, Wish};
use mainstay_runtime::Address;

use super::Scene;
use crate::runtime::time::within;
use crate::world::endpoint::CLIENT_PORT;
use crate::world::{End, Phase};

/// The default of `--switch-port-offset`.
const PORT_OFFSET: u16 = 113;

/// Orders a switch from each member, as the command does. Returns `None` if one of them does not
/// take the order.
pub(super) async fn give(scene: &Scene, is_back: bool) -> Option<Attempt> {
    let port = if is_back { CLIENT_PORT } else { CLIENT_PORT + PORT_OFFSET };
    let runtime = scene.world.endpoint("root").runtime().clone();
    let line = format!("POST {ORDER_PATH}");
    let mut attempt = None;
    for name in &scene.names {
        let wish = attempt.map_or(Wish::Begin, Wish::Join);
        let body =
            serde_json::to_vec(&Request { wish, is_back, login: Login::Certificate }).ok()?;
        let address = Address::tcp(name, port);
        let sent = mainstay_net::request(&runtime, &address, None, &line, "", &body);
        let (_, reply) = within(Duration::from_secs(10), sent).await?.ok()?;
        attempt = serde_json::from_slice::<Reply>(&reply).ok()?.ok()?;
    }
    attempt
}

/// Starts the process in slot `i`, unless it runs.
pub(super) async fn restart(scene: &Scene, i: usize) {
    if !matches!(scene.world.phase(i), Phase::Starting | Phase::Serving) {
        scene.world.kill(i).await;
        scene.world.start(i).await;
    }
}

/// Restarts the processes that would execute themselves again.
pub(super) async fn execute_again(scene: &Scene) {
    for i in 0..scene.names.len() {
        if matches!(scene.world.phase(i), Phase::Ended(End::Repair(_))) {
            restart(scene, i).await;
        }
    }
}
