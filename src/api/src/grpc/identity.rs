//! `mainstay.internal.Identity`: the member's report, and the orders of `mainstayctl recover`.
//!
//! The service is on the peer port because a password can't be checked without a quorum. A caller
//! needs the same certificate as a member.

use std::sync::Arc;

use mainstay_identity::{Holds, Order};
use mainstay_member::common::Repairs;
use mainstay_member::frontend::LocalMember;
use mainstay_member::maintenance::identity::report;
use mainstay_proto::internal as wire;
use mainstay_proto::internal::identity_server::Identity;
use tonic::{Request, Response, Status};
use tracing::warn;

/// The gRPC service.
pub struct IdentityApi {
    pub repairs: Arc<Repairs>,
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
        Ok(Response::new(self.local.as_ref().map_or_else(|| self.repairs.report(), report).into()))
    }

    async fn order(
        &self,
        request: Request<wire::OrderRequest>,
    ) -> Result<Response<wire::OrderResponse>, Status> {
        // NB: Any peer certificate will do, because the halves of a split cluster do not know each
        // other's names.
        let (_, extensions, wire::OrderRequest { process, order }) = request.into_parts();
        let own = self.repairs.report();
        let order =
            Order::from(order.ok_or_else(|| Status::invalid_argument("there is no order"))?);
        if process != own.process || own.holds == Holds::Unknown {
            return Err(Status::aborted("the member has restarted since its report"));
        }
        // Only a member that the same recovery has stopped may become the only voter.
        if let Order::Lead { origin, .. } = order {
            let follows =
                matches!(own.order, Some(Order::Follow { origin: it, .. }) if it == origin);
            if self.local.is_some() || !follows {
                return Err(Status::aborted("this recovery has not stopped the member"));
            }
        }
        warn!(?order, "got an order from `mainstayctl recover`");
        let details =
            |it| super::audit::caller(it, &extensions).text("action", &format!("{order:?}"));
        self.repairs.audit.note("Recover", details);
        let stored = self.repairs.set_order(order).await;
        stored.map_err(|error| Status::internal(format!("the order cannot be stored: {error}")))?;
        Ok(Response::new(wire::OrderResponse {}))
    }
}
