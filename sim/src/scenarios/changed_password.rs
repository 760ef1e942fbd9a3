//! After a password change, the serving threads see the new user table before the driver has
//! finished processing the entry. The user's old token must already be rejected in that gap.

use std::time::Duration;

use mainstay_proto::etcdserverpb as pb;
use tonic::{Code, Status};

use super::{Held, calm, must, play};
use crate::run::Options;
use crate::runtime::time::sleep;
use crate::runtime::trace::lock;
use crate::world::endpoint::Endpoint;

/// The worker takes this long to apply an entry, and as long again to hand it back to the driver.
const STEP: Duration = Duration::from_secs(1);

const USER: &str = "root";

pub(super) fn run(options: &Options) -> Held {
    play(calm(1, 32), options, async |scene| {
        crate::runtime::buggify::want("events_are_published_late");
        scene.start_all().await?;
        scene.unrecorded = true;
        let mut client = scene.world.endpoint("operator");
        let mut unfinished = 0;
        let played = async {
            require_password(&mut client).await?;
            for _ in 0..10 {
                lock(&scene.world.slots[0].machine).computing = (STEP, STEP);
                let change = pb::AuthUserChangePasswordRequest {
                    name: USER.into(),
                    password: USER.into(),
                    ..Default::default()
                };
                let mut auth = client.auth("m1");
                let change =
                    crate::runtime::spawn(async move { auth.user_change_password(change).await });
                // One step to hash the password, one to apply the entry, and half of the hand-back.
                sleep(STEP * 5 / 2).await;
                let get =
                    pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
                match client.kv("m1").range(get).await {
                    Err(status) if status.code() == Code::Unauthenticated => {}
                    other => return Err(Status::unknown(format!("the old token got {other:?}"))),
                }
                unfinished += usize::from(!change.is_finished());
                change.await.expect("the task is never aborted")?;
                lock(&scene.world.slots[0].machine).computing = (Duration::ZERO, Duration::ZERO);
                authenticate(&mut client).await?;
            }
            client.auth("m1").auth_disable(pb::AuthDisableRequest {}).await.map(drop)
        };
        let played = played.await;
        must(played.is_ok(), format!("{played:?}"))?;
        must(unfinished > 0, "no request was ahead of the driver")
    })
}

/// Creates the root user, enables authentication, and logs in.
async fn require_password(client: &mut Endpoint) -> Result<(), Status> {
    let mut auth = client.auth("m1");
    let name = USER.into();
    let password = USER.into();
    auth.user_add(pb::AuthUserAddRequest { name, password, ..Default::default() }).await?;
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: USER.into(), role: "root".into() })
        .await?;
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    authenticate(client).await
}

async fn authenticate(client: &mut Endpoint) -> Result<(), Status> {
    let request = pb::AuthenticateRequest { name: USER.into(), password: USER.into() };
    let token = client.auth("m1").authenticate(request).await?.into_inner().token;
    client.root_token().set(&token);
    Ok(())
}
