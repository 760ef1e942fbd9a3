//! `mainstay.internal.Identity`: the member's report, and the orders of `mainstayctl recover`.
//!
//! The service is on the peer port because a password can't be checked without a quorum. A caller
//! needs the same certificate as a member.

use std::sync::Arc;

use mainstay_audit::Audit;
use mainstay_identity::{Instruction, Scope};
use mainstay_member::frontend::LocalMember;
use mainstay_proto::internal as wire;
use mainstay_proto::internal::identity_server::Identity;
use mainstay_repair_state::{Disobedience, Repairs};
use tonic::{Request, Response, Status};
use tracing::warn;

/// The gRPC service.
pub(crate) struct IdentityApi {
    pub repairs: Arc<Repairs>,
    pub audit: Audit,
    /// `None` while the member starts or waits.
    pub local: Option<LocalMember>,
}

#[tonic::async_trait]
impl Identity for IdentityApi {
    async fn report(
        &self,
        request: Request<wire::ReportRequest>,
    ) -> Result<Response<wire::MemberReport>, Status> {
        self.repairs.note_caller(request.into_inner().caller_urls);
        let report = match &self.local {
            Some(local) => local.report(),
            None => self.repairs.report(None),
        };
        Ok(Response::new(report.into()))
    }

    async fn order(
        &self,
        request: Request<wire::OrderRequest>,
    ) -> Result<Response<wire::OrderResponse>, Status> {
        // NB: Any peer certificate will do, because the halves of a split cluster do not know each
        // other's names.
        let (_, extensions, request) = request.into_parts();
        let Some(instruction) = Instruction::from_wire(&request) else {
            return Err(Status::invalid_argument("there is no order"));
        };
        let own = self.repairs.report(None);
        if request.process != own.process || !own.holds.is_known() {
            return Err(Status::aborted("the member has restarted since its report"));
        }

        let order = match instruction {
            Instruction::Store(order) => format!("{order:?}"),
            Instruction::Cancel(_) => "Cancel".to_owned(),
        };
        warn!(order, "got an order from `mainstayctl recover`");
        let details = |it| mainstay_audit::caller(it, &extensions).text("action", &order);
        self.audit.note("Recover", details);
        let is_running = self.local.is_some();
        match self.repairs.obey(Scope::from(&request), instruction, is_running).await {
            Ok(()) => Ok(Response::new(wire::OrderResponse {})),
            Err(Disobedience::Refused(reason)) => Err(Status::failed_precondition(reason)),
            Err(Disobedience::NotStored(error)) => {
                Err(Status::internal(format!("the order cannot be stored: {error}")))
            }
        }
    }
}
