//! `mainstay.admin.Upgrade`: the format levels of the members, the end of an upgrade, and fences.

use mainstay_command::FenceChange;
use mainstay_member::frontend::MemberLevels;
use mainstay_proto::admin as pb;
use mainstay_proto::admin::upgrade_server::Upgrade;
use tonic::{Request, Response, Status};

use super::{Api, ServedBy, fail};

#[tonic::async_trait]
impl Upgrade for Api {
    async fn upgrade_status(
        &self,
        request: Request<pb::UpgradeStatusRequest>,
    ) -> Result<Response<pb::UpgradeStatusResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Anyone).await?;
        let status = self.handle.upgrade_status(&caller).await.map_err(fail)?;
        let members = status.members.into_iter().map(to_wire).collect();
        Ok(Response::new(pb::UpgradeStatusResponse { cluster_level: status.level.get(), members }))
    }

    async fn change_fence(
        &self,
        request: Request<FenceChange>,
    ) -> Result<Response<pb::ChangeFenceResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let fence =
            self.admin(&caller).await?.change_fence(request.into_inner()).await.map_err(fail)?;
        Ok(Response::new(pb::ChangeFenceResponse { fence }))
    }

    async fn finalize_upgrade(
        &self,
        request: Request<pb::FinalizeUpgradeRequest>,
    ) -> Result<Response<pb::FinalizeUpgradeResponse>, Status> {
        let caller = self.admit(&request, ServedBy::Voter).await?;
        let levels = self.admin(&caller).await?.finalize_upgrade().await.map_err(fail)?;
        Ok(Response::new(pb::FinalizeUpgradeResponse {
            previous_level: levels.before.get(),
            cluster_level: levels.after.get(),
        }))
    }
}

fn to_wire(MemberLevels { id, name, release, levels }: MemberLevels) -> pb::MemberLevels {
    let member = pb::MemberLevels {
        id: id.0,
        name,
        release: release.unwrap_or_default(),
        ..Default::default()
    };
    match levels {
        Ok(levels) => pb::MemberLevels {
            supported_level: levels.supported.get(),
            store_level: levels.store.get(),
            ..member
        },
        Err(error) => pb::MemberLevels { error, ..member },
    }
}
